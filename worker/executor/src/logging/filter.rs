//! Learns which events, spans and records the program wants, so that tasks skip the others.
//!
//! A filter cannot be read. So the first use of each callsite in this process asks the program, and
//! waits for the answer. `tracing` then caches that in the callsite. `log` has no callsites, so its
//! questions are about a target and a level.

use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use allhands_calls::event::Callsite;
use allhands_calls::event::filter::{Inquiry, Kind};
use allhands_common::hash_map::HashMap;
use allhands_common::id::ExecutorId;
use allhands_common::log_level::Level;
use allhands_common::net::random;
use allhands_common::wire::log_filter::{FilterAnswer, FilterQuestion};
use allhands_os::sync::{Mutex, MutexGuard};
use tracing::Metadata;
use tracing::subscriber::Interest;
use tracing_core::callsite::{self, Identifier};

use super::subscriber::describe;
use crate::tasks;

/// Without an answer by then, the callsite counts as wanted, and the program drops what it does not
/// want.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Targets can be made at run time. Further ones count as wanted.
const TARGETS_MAX: usize = 1024;

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct State {
    /// Whether each callsite is wanted. It is `None` until that is decided.
    callsites: HashMap<Identifier, Option<bool>>,
    /// The same for each level of the targets of `log`.
    targets: HashMap<String, [Option<bool>; 5]>,
    /// The open questions, by their tokens.
    questions: HashMap<u64, (Subject, Sender<()>)>,
    /// Whether an answer is overdue. Until one comes, nobody waits for another.
    is_overdue: bool,
}

#[derive(Clone)]
enum Subject {
    Callsite(Identifier),
    Target(String, Level),
}

impl State {
    fn answer_for(&mut self, subject: Subject) -> &mut Option<bool> {
        match subject {
            Subject::Callsite(id) => self.callsites.entry(id).or_default(),
            Subject::Target(name, level) => {
                &mut self.targets.entry(name).or_default()[level as usize]
            }
        }
    }
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock()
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
    let kind = if metadata.is_span() { Kind::Span } else { Kind::Event };
    ask(Subject::Callsite(id), &Inquiry { callsite: describe(metadata), kind })
}

/// Whether the program wants the records of `log` with this target and level. Asks it if necessary.
pub(super) fn is_target_wanted(target: &str, level: Level) -> bool {
    let state = state();
    match state.targets.get(target).map(|levels| levels[level as usize]) {
        Some(Some(is_wanted)) => return is_wanted,
        None if state.targets.len() >= TARGETS_MAX => return true,
        Some(None) | None => drop(state),
    }
    let inquiry = Inquiry { callsite: Callsite::of_target(target, level), kind: Kind::Record };
    ask(Subject::Target(target.into(), level), &inquiry)
}

fn ask(subject: Subject, inquiry: &Inquiry) -> bool {
    let Ok(token) = random::bytes().map(u64::from_le_bytes) else { return true };
    let (sender, answered) = channel();
    state().questions.insert(token, (subject.clone(), sender));
    let executor = ExecutorId(0);
    let question = inquiry.encode().map(|callsite| FilterQuestion { executor, token, callsite });
    if !question.is_some_and(tasks::ask_program) {
        state().questions.remove(&token);
    } else if !state().is_overdue && answered.recv_timeout(ANSWER_TIMEOUT).is_err() {
        state().is_overdue = true;
    }
    *state().answer_for(subject).get_or_insert(true)
}

pub(crate) fn receive_answer(answer: FilterAnswer) {
    let mut state = state();
    let Some((subject, asker)) = state.questions.remove(&answer.token) else { return };
    *state.answer_for(subject) = Some(answer.is_wanted);
    state.is_overdue = false;
    drop(state);
    // Whoever has asked may have stopped waiting.
    _ = asker.send(());
    callsite::rebuild_interest_cache();
}
