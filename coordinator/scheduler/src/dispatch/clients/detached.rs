//! Detached jobs: clients that attach to them, and their expiry.

use alloc::vec::Vec;

use allhands_common::id::{BatchId, JobId, RequestId, SessionId};
use allhands_common::limit::READ_BATCHES_MAX;
use allhands_common::time::Instant;
use allhands_common::wire::client::{JobBatch, ToClient};

use super::Clients;
use crate::dispatch::timers::Timers;
use crate::dispatch::{Dispatcher, Timer};
use crate::state::Batch;
use crate::{Action, Command, State};

/// Batches per message. Each has a name of about 60 bytes, and a message's header may have 6 MiB.
const BATCHES_PER_MESSAGE: usize = 4096;

/// Names are truncated to this many bytes.
const NAME_BYTES_MAX: usize = 256;

impl Timers {
    /// Sets the expiry timers of a closed session's detached jobs.
    pub(in crate::dispatch) fn schedule_job_expiries(&mut self, state: &State, session: SessionId) {
        let theirs = state.jobs.iter().filter(|(_, job)| job.session == session);
        for (job, _) in theirs {
            self.schedule_job_expiry(state, *job);
        }
    }

    /// Sets the expiry timer of a detached job, if it has an expiry time and no client is attached.
    pub(in crate::dispatch) fn schedule_job_expiry(&mut self, state: &State, id: JobId) {
        let Some(job) = state.jobs.get(&id).filter(|job| !state.is_attached(job)) else { return };
        if let Some(at) = job.detached.as_ref().and_then(|detached| detached.expires_at()) {
            self.set_at_cluster_time(at, Timer::JobExpiry(id));
        }
    }

    /// Proposes to remove a detached job if it has expired.
    pub(in crate::dispatch) fn check_job_expiry(
        &self,
        now: Instant,
        state: &State,
        id: JobId,
        out: &mut Vec<Action>,
    ) {
        let Some(job) = state.jobs.get(&id).filter(|job| !state.is_attached(job)) else { return };
        let expires = job.detached.as_ref().and_then(|detached| detached.expires_at());
        if expires.is_some_and(|at| at <= self.cluster_time(now)) {
            out.push(Action::Propose(Command::ExpireJob { job: id }));
        }
    }
}

impl Clients {
    /// Sends the list of a job's batches to a client that has attached to it.
    pub(in crate::dispatch) fn on_job_attached(
        &mut self,
        state: &State,
        session: SessionId,
        request: RequestId,
        job: JobId,
        out: &mut Vec<Action>,
    ) {
        let Some(job_state) = state.jobs.get(&job) else { return };
        let roots =
            state.batches_of(job).filter(|(_, batch)| batch.depth() == 0 && !batch.is_rerun());
        let mut roots: Vec<(BatchId, &Batch)> = roots.map(|(id, batch)| (*id, batch)).collect();
        roots.sort_by_key(|(id, batch)| (batch.opened_at, batch.sequence, *id));
        let named = |(id, batch): &(BatchId, &Batch)| {
            let name = &batch.spec.name;
            let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].into();
            let functions = batch.spec.functions.iter();
            let mut types =
                functions.map(|function| (&*function.return_type_name, function.return_type_hash));
            let returns = types.next().filter(|first| types.all(|other| other == *first));
            // The outcome of a recurring task is the value wrapped in its return type, so reporting
            // that type would mislead.
            let returns = returns.filter(|_| batch.spec.policy.repeat_until.is_none());
            let (returns, shape_hash) = returns.unwrap_or_default();
            let return_type = returns[..returns.floor_char_boundary(NAME_BYTES_MAX)].into();
            JobBatch { batch: *id, name, return_type, shape_hash, tasks: batch.task_count }
        };
        let mut parts = roots.chunks(BATCHES_PER_MESSAGE).peekable();
        loop {
            let batches = parts.next().into_iter().flatten().map(named).collect();
            let name = job_state.name.clone();
            let has_more = parts.peek().is_some();
            self.send(
                session,
                ToClient::JobAttached { request, job, name, batches, has_more },
                out,
            );
            if !has_more {
                break;
            }
        }
    }

    /// Starts delivering batches of a job to the client that has attached to it.
    pub(super) fn start_delivery(
        &mut self,
        state: &State,
        session: SessionId,
        batches: Vec<(BatchId, u32)>,
        out: &mut Vec<Action>,
    ) {
        let theirs = |id: &BatchId| {
            let batch = state.batches.get(id).filter(|batch| batch.depth() == 0);
            batch.and_then(|batch| state.job_of(batch)).is_some_and(|job| job.session == session)
        };
        for (id, from) in batches.into_iter().take(READ_BATCHES_MAX).filter(|(id, _)| theirs(id)) {
            self.redeliver(state, id, from, out);
        }
    }
}

impl Dispatcher {
    /// Sends a client the summary of its own job. Ignores other jobs.
    pub(super) fn send_job_summary(
        &mut self,
        state: &State,
        session: SessionId,
        id: JobId,
        out: &mut Vec<Action>,
    ) {
        if state.jobs.get(&id).is_some_and(|job| job.session == session)
            && let Some(view) = self.job_view(state, id)
        {
            self.clients.send(session, ToClient::JobProgress(view.summary), out);
        }
    }
}
