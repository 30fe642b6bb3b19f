//! Resumes the parked session of a program that has returned after its lease.

use alloc::vec::Vec;

use allhands_common::id::SessionId;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::recovery::RecoveryToClient;

use super::{ClientEntry, Clients};
use crate::dispatch::attempts::Attempts;
use crate::dispatch::timers::{Timer, Timers};
use crate::{Action, Command, State};

impl Clients {
    /// Whether a third of a client's lease has passed since its last message.
    pub(in crate::dispatch) fn is_silent(
        &self,
        now: Instant,
        state: &State,
        session: &SessionId,
    ) -> bool {
        self.by_session
            .get(session)
            .is_some_and(|it| it.last_seen + self.lease_of(state, session) / 3 <= now)
    }

    /// Handles any message of a parked session. The client repeats it after attaching again.
    pub(super) fn on_parked_message(
        &mut self,
        session: SessionId,
        message: &FromClient,
        out: &mut Vec<Action>,
    ) {
        match message {
            FromClient::Detach => out.push(Action::Propose(Command::CloseSession { session })),
            _ => _ = self.returned_sessions.insert(session),
        }
    }

    /// Proposes to resume the returned sessions. That waits until workers have dropped a session's
    /// cancelled attempts, so that no task is in two attempts.
    pub(in crate::dispatch) fn resume_returned(
        &mut self,
        attempts: &Attempts,
        state: &State,
        out: &mut Vec<Action>,
    ) {
        self.returned_sessions.retain(|&session| {
            let Some((job, _)) = state.parked_job(session) else { return false };
            let must_wait = attempts.all().values().any(|attempt| attempt.job == job);
            if !must_wait {
                out.push(Action::Propose(Command::ResumeSession { session }));
            }
            must_wait
        });
    }

    pub(in crate::dispatch) fn on_session_resumed(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        state: &State,
        session: SessionId,
        out: &mut Vec<Action>,
    ) {
        timers.set(now + self.lease_of(state, &session), Timer::SessionLease(session));
        self.by_session.entry(session).or_insert_with(|| ClientEntry::unattached(now));
        out.push(Action::SendToClient {
            session,
            message: ToClient::Recovery(RecoveryToClient::Reattach),
        });
    }
}
