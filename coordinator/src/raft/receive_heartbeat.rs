//! Answers the leader's heartbeats without waiting for the disk.
//!
//! openraft answers a heartbeat only when all earlier appends are synced, so one slow sync on two followers would end the leader's
//! lease. The leader takes the answer as proof that no later leader is known here, and never counts it towards a commit. That needs
//! no disk.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{Instant, sleep};

use super::machine::Machine;
use super::network::APPEND_DEADLINE;
use super::types::TypeConfig;

type Raft = openraft::Raft<TypeConfig, Machine>;

/// How long openraft's own answer is awaited: several syncs of a cloud disk.
const PATIENCE: Duration = Duration::from_millis(20);

/// Answers heartbeats for a disk that is slow, but not for one that hangs: a leader that cannot commit must step down.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    synced_at: Mutex<Option<Instant>>,
}

impl Heartbeats {
    /// Notes that the disk has completed an append, or had none to complete.
    pub(crate) fn note_synced(&self) {
        *self.synced_at() = Some(Instant::now());
    }

    pub(crate) async fn answer(
        &self,
        raft: &Raft,
        heartbeat: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
        let (vote, previous) = (heartbeat.vote, heartbeat.prev_log_id);
        let may_skip_disk = heartbeat.entries.is_empty()
            && self.synced_at().is_some_and(|at| at.elapsed() < APPEND_DEADLINE);
        let is_accepted = async {
            sleep(PATIENCE).await;
            // openraft takes its requests in order, so it has handled the heartbeat by then.
            raft.with_raft_state(move |state| {
                *state.vote_ref() == vote
                    && previous.is_none_or(|id| state.log_ids.get(id.index) == Some(id))
            })
            .await
        };
        tokio::select! {
            biased;
            answer = raft.append_entries(heartbeat) => {
                if matches!(answer, Ok(Ok(_))) {
                    self.note_synced();
                }
                answer
            }
            Ok(true) = is_accepted, if may_skip_disk => Ok(Ok(previous)),
        }
    }

    fn synced_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.synced_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
