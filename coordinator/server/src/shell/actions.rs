//! Carries out the dispatcher's actions: the only place from which the loop has side effects.

use allhands_common::chain::chain;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::failure::{Cause, Failed};
use allhands_common::frame::DISCARD_VERSION;
use allhands_common::hex;
use allhands_common::id::{BatchId, JobId, SegmentId, SessionId, TaskId, WorkerId};
use allhands_common::limit::ENTRY_BYTES_MAX;
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::admin::WorkerLoss;
use allhands_common::wire::client::{CommittedTasks, ToClient};
use allhands_common::wire::worker::{Order, ToWorker};
use allhands_scheduler::{Action, Command, OutcomeLocation, OutcomeSegment};
use bytes::Bytes;

use crate::cache::ORDER_RECORD_BYTES_MAX;
use crate::cache::wall_clock_ms;
use crate::shell::Shell;
use crate::shell::proposals::{OversizedCommand, Urgency};

impl Shell {
    pub(crate) fn run_action(&mut self, action: Action) {
        match action {
            Action::Propose(command) => self.propose_for_dispatcher(command),

            // Messages to workers.
            Action::Welcome { worker } => self.welcome_worker(worker),
            Action::Order { worker, message_number, orders } => {
                self.send_orders(worker, message_number, orders);
            }
            Action::SendHolders { worker, blob, holders } => {
                self.links.send_to_worker(worker, ToWorker::Holders { blob, holders });
            }
            Action::SourceChanged { worker, blob, path } => {
                self.links.send_to_worker(worker, ToWorker::SourceChanged { blob, path });
            }
            Action::BlobLost { worker, blob } => {
                self.links.send_to_worker(worker, ToWorker::BlobLost(blob));
            }
            Action::WantValues { worker, ids } => {
                self.links.send_to_worker(worker, ToWorker::WantValues(ids));
            }
            Action::ServeOnly { worker, owner } => {
                self.links.send_to_worker(worker, ToWorker::ServeOnly(owner));
            }
            Action::WantInventory { worker } => {
                self.links.send_to_worker(worker, ToWorker::WantInventory);
            }
            Action::MayLeave { worker } => {
                if self.state.features().resident_values {
                    self.links.send_to_worker(worker, ToWorker::MayLeave);
                }
            }

            // Messages to clients.
            Action::SendToClient { session, message } => {
                // The client may read outcomes after the last `JobAttached`, and must know by then
                // which files they may write.
                if let ToClient::JobAttached { job, has_more: false, .. } = message {
                    self.send_job_outputs(session, job);
                }
                self.links.send_to_session(session, message);
            }
            Action::DeliverOutcomes { session, batch, sequence, outcome, is_last } => {
                let message = self.outcomes_message(batch, sequence, outcome, is_last);
                self.links.send_to_session(session, message);
            }
            Action::SendAwaited { session, awaited } => {
                self.send_awaited_outcomes(session, awaited)
            }

            // Data that passes through this coordinator.
            Action::Relay { to, blob, from, clients } => self.relay_blob(to, blob, from, clients),
            Action::Rescue { blob, from } => self.rescue_blob(blob, from),
            Action::ServeRescued { to, blob } => self.serve_rescued(to, blob),
            Action::SendValue { to, id, segment } => self.send_stored_value(to, id, segment),

            // The result cache.
            Action::LookUpInCache { batch, range } => self.queue_cache_lookup(batch, range),
            Action::ShareOutcome { source, recipients } => self.share_outcome(source, recipients),
            Action::FinishWithArgument { task, is_cached } => {
                self.finish_with_argument(task, is_cached);
            }
        }
    }

    /// Queues a command of the dispatcher for the log.
    fn propose_for_dispatcher(&mut self, mut command: Command) {
        // The dispatcher can neither log, nor write the history, nor read the wall clock.
        match &mut command {
            Command::LeaveWorker { worker } | Command::LoseWorker { worker, .. } => {
                self.log_worker_departure(*worker)
            }
            Command::CloseSession { session } | Command::ParkSession { session } => {
                self.record_exit(*session);
            }
            Command::OpenJob { .. } => self.correct_clock_drift(),
            Command::Finish { at_ms, .. } => *at_ms = wall_clock_ms(),
            _ => {}
        }

        let urgency = self.urgency(&command);
        if let Err(oversized) = self.proposals.push(self.now(), command, urgency) {
            self.refuse_oversized(oversized);
        }
    }

    /// Confirms a worker's registration.
    fn welcome_worker(&mut self, worker: WorkerId) {
        let Some(term) = self.term() else { return };
        self.links.send_to_worker(worker, ToWorker::Registered { term });

        // Workers hear of these when they change, which this one may have missed.
        let revoked: Vec<_> = self.state.trust.revoked().collect();
        if !revoked.is_empty() {
            self.links.send_to_worker(worker, ToWorker::Revoked(revoked));
        }
        self.send_grants(worker, self.state.grants());
        self.links.send_jobs([worker], self.state.jobs.keys());

        self.enable_worker_features(worker);
    }

    fn send_orders(&mut self, worker: WorkerId, number: u64, mut orders: Vec<Order>) {
        let Some(term) = self.term() else { return };

        if self.links.worker_link(worker).is_some_and(|link| link.version < DISCARD_VERSION) {
            orders.retain(|order| !matches!(order, Order::Discard { .. }));
        }

        for order in &mut orders {
            self.attach_segment_bytes(order);
        }
        self.links.send_to_worker(worker, ToWorker::Orders { term, number, orders });
    }

    /// The message that delivers an outcome segment. If that cannot be read, the client is told so,
    /// since it would otherwise wait for ever.
    fn outcomes_message(
        &self,
        batch: BatchId,
        sequence: u32,
        outcome: OutcomeSegment,
        is_last: bool,
    ) -> ToClient {
        match self.outcome_bytes(outcome) {
            Ok(bytes) => {
                let range = outcome.tasks;
                ToClient::Outcomes { batch, sequence, range, segment: bytes.into(), is_last }
            }
            Err(reason) => ToClient::SegmentUnreadable { batch, segment: outcome.segment, reason },
        }
    }

    fn send_awaited_outcomes(&mut self, session: SessionId, awaited: Vec<Awaited>) {
        // A client may name any task, but gets only the outcomes of its owner's jobs.
        let session_state = self.state.sessions.get(&session);
        let owner = session_state.map(|session_state| session_state.owner.as_str());

        let replies = awaited.into_iter().map(|awaited| self.read_awaited_outcome(awaited, owner));
        let message = ToClient::AwaitedOutcomes(replies.collect());
        self.links.send_to_session(session, message);
    }

    fn urgency(&mut self, command: &Command) -> Urgency {
        let expected_hits = &mut self.cache.expected_hits;
        let is_kept = |batch| self.state.batches.get(batch).map(|batch| batch.keeps_outcomes);
        let is_running = |batch| self.dispatcher.as_ref().is_some_and(|it| it.is_running(batch));
        let is_backed_up =
            |batch| self.dispatcher.as_ref().is_some_and(|it| it.is_backed_up(batch));
        match command {
            Command::Acknowledge(_) | Command::DropValues { .. } => Urgency::Unawaited,
            // The client will probably get cache hits before the commit.
            Command::OpenBatch { batch, .. } if expected_hits.remove(&(*batch, 0)) => {
                Urgency::Unawaited
            }
            Command::Append { batch, first, .. } if expected_hits.remove(&(*batch, *first)) => {
                Urgency::Unawaited
            }
            Command::OpenBatch { sealed: false, keeps_outcomes: false, .. } => Urgency::Partial,
            Command::Append { batch, .. } if is_kept(batch).is_none() => Urgency::Partial,
            Command::Finish { batch, .. } if is_kept(batch) == Some(false) && is_running(batch) => {
                Urgency::Partial
            }
            Command::Append { batch, .. } | Command::Finish { batch, .. }
                if is_kept(batch) == Some(true) && is_backed_up(batch) =>
            {
                Urgency::Streamed
            }
            _ => Urgency::Awaited,
        }
    }

    /// Tells a client that attaches to `job` where the tasks of that job may write.
    fn send_job_outputs(&self, session: SessionId, job: JobId) {
        let batches = self.state.batches_of(job).map(|(_, batch)| batch);
        let lists = batches.map(|batch| &batch.spec.options.surroundings.files.outputs);
        let output_paths: SortedSet<_> = lists.filter(|paths| !paths.is_empty()).collect();
        if !output_paths.is_empty() {
            let outputs = ToClient::JobOutputs(
                output_paths.into_iter().map(|paths| hex::encode_paths(paths)).collect(),
            );
            self.links.send_to_session(session, outputs);
        }
    }

    /// Logs that a worker is lost, or has left as it was told to.
    fn log_worker_departure(&self, id: WorkerId) {
        let name = self.state.workers.get(&id).map_or("", |worker| &worker.name);
        let loss =
            self.dispatcher.as_ref().and_then(|dispatcher| dispatcher.loss_of(self.now(), id));
        match loss {
            Some(WorkerLoss { silent: true, .. }) => tracing::warn!(
                "worker {name} is lost: it is connected but not responding; reassigning its tasks"
            ),
            Some(_) => tracing::warn!(
                "worker {name} is lost: it disconnected and has not reconnected; reassigning its tasks"
            ),
            None => tracing::info!("worker {name} has left"),
        }
    }

    /// Refuses a command that is too large for a log entry, and tells its sender.
    fn refuse_oversized(&mut self, OversizedCommand { command, encoded_bytes }: OversizedCommand) {
        let reason = |what: &str, advice: &str| {
            format!(
                "{what} take {encoded_bytes} bytes, more than the limit of {ENTRY_BYTES_MAX}: {advice}"
            )
        };
        match *command {
            Command::OpenBatch { session, batch, .. } => {
                let reason = reason(
                    "the values, options and environment variables that all its tasks share",
                    "put large values into files, or pass fewer environment variables",
                );
                let message = ToClient::Refused { batch: Some(batch), request: None, reason };
                self.links.send_to_session(session, message);
            }
            Command::Append { batch, .. } => {
                let reason = reason(
                    "the task arguments sent in one message",
                    "put large values into files, and pass their paths",
                );
                let batch_state = self.state.batches.get(&batch);
                let job = batch_state.and_then(|batch_state| self.state.job_of(batch_state));
                let (Some(batch_state), Some(job)) = (batch_state, job) else {
                    // The batch is still being opened. A `Stop` command informs its client, and is
                    // small enough for an entry.
                    let stop =
                        Command::Stop { batch, remaining_failure: cancellation_failure(reason) };
                    _ = self.proposals.push(self.now(), stop, Urgency::Awaited);
                    return;
                };
                // Tells the client that the batch exists, so that it can cancel it.
                let appended = CommittedTasks {
                    batch,
                    tasks: batch_state.task_count,
                    sealed: batch_state.sealed,
                };
                self.links.send_to_session(job.session, ToClient::Appended(vec![appended]));
                let message = ToClient::Refused { batch: Some(batch), request: None, reason };
                self.links.send_to_session(job.session, message);
            }
            Command::OpenJob { session, request, .. } => {
                let reason = reason("the names of the job and the program", "use shorter names");
                let message = ToClient::Refused { batch: None, request: Some(request), reason };
                self.links.send_to_session(session, message);
            }
            Command::Finish { batch, attempt, worker, range, .. } => {
                let cause = Cause::Program {
                    message: reason(
                        "the task results sent in one message",
                        "put large values into files, and return their paths",
                    ),
                };
                let worker = Some(worker);
                let attempt = Some(attempt);
                let failed = Failed { cause, worker, attempt, tries: 1 };
                let fail = Command::Fail { batch, range, failed };
                // This command is small, so it cannot be refused for its size.
                _ = self.proposals.push(self.now(), fail, Urgency::Awaited);
            }
            other => {
                let command: String = format!("{other:?}").chars().take(200).collect();
                tracing::error!(%command, bytes = encoded_bytes, "a state change is too large for the Raft log (this is a bug in allhands); dropping it");
            }
        }
    }

    /// Fills an order with the bytes of the segments that it refers to.
    fn attach_segment_bytes(&mut self, order: &mut Order) {
        match order {
            Order::Run(run) => {
                let mut first = run.range.start;
                let mut room_bytes = ORDER_RECORD_BYTES_MAX;
                for (segment, rows) in self.argument_rows(run.batch, run.range) {
                    match self.read_segment_slice(segment, rows) {
                        Ok(bytes) => {
                            let checks = &mut self.cache.checks;
                            let bytes = checks.attach(run.batch, first, bytes, &mut room_bytes);
                            run.segments.push(bytes.into());
                        }
                        Err(error) => {
                            tracing::error!(%segment, error, "cannot read task arguments");
                            // An invalid segment makes the worker refuse the range.
                            run.segments.push(Bytes::new().into());
                        }
                    }
                    first += rows.len();
                }

                let batch = self.state.batches.get(&run.batch);
                let job = batch.and_then(|batch| self.state.job_of(batch));
                let owner = job.map(|job| job.owner.as_str());
                for reply in &mut run.input_outcomes {
                    *reply = self.read_awaited_outcome(reply.awaited, owner);
                }
            }
            Order::AwaitedOutcome { owner, reply } => {
                *reply = self.read_awaited_outcome(reply.awaited, owner.as_deref());
            }
            Order::Batch(shared) => {
                let batch = self.state.batches.get(&shared.batch);
                let context = batch.and_then(|batch| batch.progress()).and_then(|p| p.context);
                if let Some(segment) = context {
                    match self.segments.read(segment) {
                        Ok(bytes) => shared.context = bytes.into(),
                        Err(error) => {
                            tracing::error!(
                                error = chain(&error),
                                "cannot read the context data shared by a batch of tasks"
                            );
                        }
                    }
                }
            }
            Order::Retract { .. }
            | Order::Cancel { .. }
            | Order::Committed { .. }
            | Order::SubmitAcknowledged { .. }
            | Order::Forget { .. }
            | Order::Keep { .. }
            | Order::Release { .. }
            | Order::NotReady { .. }
            | Order::Spread { .. }
            | Order::Discard { .. }
            | Order::Fetched { .. } => {}
        }
    }

    /// The awaited outcomes, or an error outcome if they are not available.
    fn read_awaited_outcome(&self, awaited: Awaited, owner: Option<&str>) -> OutcomeReply {
        let read = match self.state.locate_outcome(awaited, owner) {
            OutcomeLocation::Row { segment, row } => self
                .read_outcomes(segment, TaskRange::new(row, row + 1))
                .map(|read| (awaited.task.index, read)),
            OutcomeLocation::Rows { segment, rows, first } => {
                let read = self.read_outcomes(segment, rows);
                read.map(|read| (first, self.update_rows(awaited.task, first, read)))
            }
            OutcomeLocation::Failed(failed) => Err(failed),
        };
        let (first_task_index, outcome) =
            read.unwrap_or_else(|failed| (awaited.task.index, failed.to_outcome()));
        OutcomeReply { awaited, first_task_index, outcome: outcome.into() }
    }

    /// Puts the outcomes of reruns into the outcome segment `awaited`, whose first task is `first`.
    fn update_rows(&self, awaited: TaskId, first: u32, outcomes: Bytes) -> Bytes {
        let read =
            |task| self.read_awaited_outcome(Awaited { task, follow: false }, None).outcome.bytes;
        let outdated = self.state.outdated_rows(awaited);
        let mut rows: SortedMap<u32, Bytes> =
            outdated.map(|task| (task.index - first, read(task))).collect();
        if rows.is_empty() {
            return outcomes;
        }
        let updated = Segment::parse(outcomes)
            .and_then(|old| old.replace_rows(|row| Segment::parse(rows.remove(&row)?).ok()));
        // The reader reports an empty segment as damaged.
        updated.map(|segment| segment.bytes().clone()).unwrap_or_default()
    }

    fn read_outcomes(&self, segment: SegmentId, rows: TaskRange) -> Result<Bytes, Failed> {
        self.read_segment_slice(segment, rows).map_err(|error| {
            tracing::error!(%segment, error, "cannot read a task's outcome");
            let message = format!("the coordinator's copy is unreadable: {error}");
            let cause = Cause::ResultLost { message };
            Failed { cause, worker: None, attempt: None, tries: 0 }
        })
    }

    /// Which rows of which segments hold the arguments of `range`.
    pub(crate) fn argument_rows(
        &self,
        batch: BatchId,
        range: TaskRange,
    ) -> Vec<(SegmentId, TaskRange)> {
        let Some(batch) = self.state.batches.get(&batch) else { return Vec::new() };
        batch
            .arguments_of(range)
            .map(|argument| {
                let part = argument.tasks.intersection(range);
                let first = argument.tasks.start;
                (argument.segment, TaskRange::new(part.start - first, part.end - first))
            })
            .collect()
    }

    fn outcome_bytes(&self, outcome: OutcomeSegment) -> Result<Bytes, String> {
        let OutcomeSegment { segment, first_task, tasks, .. } = outcome;
        self.read_segment_slice(
            segment,
            TaskRange::new(tasks.start - first_task, tasks.end - first_task),
        )
    }

    /// Reads a stored segment, and returns a new segment with only `rows`.
    fn read_segment_slice(&self, segment: SegmentId, rows: TaskRange) -> Result<Bytes, String> {
        let bytes = self.segments.read(segment).map_err(|error| chain(&error))?;
        let whole = Segment::parse(bytes).map_err(|error| error.to_string())?;
        whole.slice(rows).map_err(|error| error.to_string())
    }
}

fn cancellation_failure(reason: String) -> Failed {
    Failed { cause: Cause::Cancelled { reason }, worker: None, attempt: None, tries: 0 }
}

#[cfg(test)]
mod tests;
