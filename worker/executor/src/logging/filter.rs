//! Learns which events and spans the program's subscriber wants, so that tasks skip the others.
//!
//! A subscriber's filter cannot be read. So the first use of each callsite in this process asks the
//! program, and waits for the answer. `tracing` then caches that in the callsite.

use std::sync::mpsc::{Sender, channel};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allhands_calls::event::Inquiry;
use allhands_common::hash_map::HashMap;
use allhands_common::id::ExecutorId;
use allhands_common::net::random;
use allhands_common::wire::log_filter::{FilterAnswer, FilterQuestion};
use tracing::Metadata;
use tracing::subscriber::Interest;
use tracing_core::callsite::{self, Identifier};

use super::subscriber::describe;
use crate::tasks;

/// Without an answer by then, the callsite counts as wanted, and the program drops what it does not
/// want.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct State {
    /// Whether each callsite is wanted. It is `None` until that is decided.
    callsites: HashMap<Identifier, Option<bool>>,
    /// The open questions, by their tokens.
    questions: HashMap<u64, (Identifier, Sender<()>)>,
    /// Whether an answer is overdue. Until one comes, nobody waits for another.
    is_overdue: bool,
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What is known of a callsite. This does not ask, because a task may have its own subscriber.
pub(super) fn register(metadata: &Metadata<'_>) -> Interest {
    match state().callsites.entry(metadata.callsite()).or_default() {
        Some(true) => Interest::always(),
        Some(false) => Interest::never(),
        None => Interest::sometimes(),
    }
}

/// Whether the program wants a callsite. Asks it if necessary.
pub(super) fn is_wanted(metadata: &Metadata<'_>) -> bool {
    let id = metadata.callsite();
    // Metadata that is made at run time has no registered callsite, by which to keep an answer.
    if let Some(is_wanted) = state().callsites.get(&id).map_or(Some(true), |known| *known) {
        return is_wanted;
    }
    let Ok(token) = random::bytes().map(u64::from_le_bytes) else { return true };
    let (sender, answered) = channel();
    state().questions.insert(token, (id.clone(), sender));
    let inquiry = Inquiry { callsite: describe(metadata), is_span: metadata.is_span() };
    let executor = ExecutorId(0);
    let question = inquiry.encode().map(|callsite| FilterQuestion { executor, token, callsite });
    if !question.is_some_and(tasks::ask_program) {
        state().questions.remove(&token);
    } else if !state().is_overdue && answered.recv_timeout(ANSWER_TIMEOUT).is_err() {
        state().is_overdue = true;
    }
    *state().callsites.entry(id).or_default().get_or_insert(true)
}

pub(crate) fn receive_answer(answer: FilterAnswer) {
    let mut state = state();
    let Some((id, asker)) = state.questions.remove(&answer.token) else { return };
    state.callsites.insert(id, Some(answer.is_wanted));
    state.is_overdue = false;
    drop(state);
    // Whoever has asked may have stopped waiting.
    _ = asker.send(());
    callsite::rebuild_interest_cache();
}
