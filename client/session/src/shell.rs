//! The session's loop: it feeds events to the `Client` and carries out the resulting actions.

mod actions;
mod calls;
mod direct;
mod holdups;
mod lineage;
mod missed_output;
mod outputs;
mod pinning;
mod recovery;
mod report;
mod results;
mod single_calls;
mod upload;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allhands_calls::outbox::{Destination, Outbox, OutboxChanges};
use allhands_calls::outcomes::Outcomes;
use allhands_calls::promise::Promise;
use allhands_common::batch_end::BatchEnd;
use allhands_common::hash_map::{HashMap, HashSet};
use allhands_common::hex;
use allhands_common::id::{BatchId, BlobId};
use allhands_common::range::TaskRange;
use allhands_common::segment::SegmentError;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, Offer, ToClient};
use allhands_common::wire::tree::ToProgram;
use allhands_os::termination;
use allhands_protocol::{Action, Client, Config, Event, Peer};
use calls::{ParallelBatch, ResubmittedBatches};
use direct::DirectLinks;
use holdups::Holdups;
use lineage::{Requester, Reruns};
use outputs::OutputWriter;
use report::PlanReporter;
use single_calls::{SingleCalls, shared_batch_spec};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Sleep;
use upload::Uploader;

use super::deliveries::DeliveryQueue;
use super::holdings::{OfferGuard, ReceivedBlob};
use super::link::LinkEvent;
use super::program::Executable;
use super::{NoLink, Session};
use crate::blobs::SessionBlobs;
use crate::plan;

/// How often partly filled segments of calls are checked. A segment is sent at its second check, so
/// calls wait at most 5 ms, below what a user would notice.
const FLUSH_INTERVAL: Duration = Duration::from_micros(2_500);

/// The deadline when no timer is due.
const NEVER: Instant = Instant(u64::MAX);

/// The parameters of [`run`].
#[derive(Debug)]
pub struct LoopParameters {
    pub config: Config,
    pub executable: Executable,
    pub blobs: SessionBlobs,
    /// How many coordinators are dialled.
    pub coordinator_count: usize,
    pub link_events: UnboundedReceiver<LinkEvent>,
}

struct Shell {
    session: Arc<Session>,
    client: Client,
    upload: Uploader,
    holdups: Holdups,
    blobs: SessionBlobs,
    started_at: tokio::time::Instant,
    coordinator_senders: HashMap<Peer, UnboundedSender<FromClient>>,
    direct_links: DirectLinks,
    reporting: PlanReporter,
    batches: SortedMap<BatchId, ActiveBatch>,
    resubmitted_batches: ResubmittedBatches,
    /// The outcomes that are queued until their large results have been fetched from workers.
    deliveries: DeliveryQueue<Arc<ReceivedBlob>>,
    /// Writes the files that tasks send back, and withholds each task's result until its files are
    /// written.
    output_writer: OutputWriter,
    /// Batches whose outcomes refer to blobs on workers.
    batches_with_blobs: HashSet<BatchId>,
    /// For each of `batches` that has delivered outcomes, the promise that keeps it on the cluster.
    batch_promises: HashMap<BatchId, Arc<Promise>>,
    reruns: Reruns,
    recovery: recovery::Recovery,
    /// Guards that keep this process serving its blobs while calls made by tasks need them.
    held_blobs: HashMap<BlobId, OfferGuard>,
    /// The outboxes with a partly filled segment, which is checked at the next flush.
    outboxes_to_flush: Vec<Arc<Outbox>>,
    next_flush_at: Option<Instant>,
    /// When the last `Attach` was sent.
    attach_sent_at: Instant,
    /// Events for the client's next step.
    events: Vec<Event>,
    actions: Vec<Action>,
    /// Setting this ends the loop. Waiting callers receive the value as the reason.
    end_reason: Option<BatchEnd>,
}

/// An unfinished batch.
enum ActiveBatch {
    /// A batch with all or some of the tasks of one `Parallel`.
    Parallel(ParallelBatch),
    /// A batch that is shared by several `Parallel`s with one task each.
    SingleCalls(SingleCalls),
}

/// Caps the measured round trip. A slower response was delayed by something else, such as an
/// election.
const ROUND_TRIP_US_MAX: u64 = 500_000;

/// Runs `session` until it is closed. However the loop ends, no caller is left waiting.
pub async fn run(session: Arc<Session>, parameters: LoopParameters) {
    let (mut shell, mut links) = Shell::new(session, parameters);
    let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    // The alarm's deadline. An elapsed alarm is always ready, so it is not polled until it is set
    // again.
    let mut armed = Instant(0);
    while shell.end_reason.is_none() {
        tokio::select! {
            () = shell.session.wake_loop.notified() => {
                shell.poll_callers();
                shell.step();
            }
            Some(event) = links.recv() => {
                shell.on_link_event(event);
                while let Ok(event) = links.try_recv() {
                    shell.on_link_event(event);
                }
                shell.step();
            }
            () = &mut alarm, if armed != NEVER => {
                shell.on_alarm();
                shell.step();
                armed = NEVER;
            }
        }
        // The timer is only ever moved earlier. If it fires too early, it is simply set again, so
        // postponing a deadline costs nothing.
        let next = shell.next_alarm();
        if next < armed {
            shell.set_alarm(alarm.as_mut(), next);
            armed = next;
        }
    }
}

impl Drop for Shell {
    /// Wakes every waiter, whether or not the loop ended normally.
    fn drop(&mut self) {
        // Unless they are about to die: they would take the end of the session for a fault.
        if plan::is_ending_abruptly() {
            // Printing may block, and Ctrl-C is the way out of that.
            if termination::pending_signal().is_none() {
                self.session.listeners.shut_down();
            }
            return;
        }

        let mut state = self.session.state();
        let end =
            state.end_reason.insert(self.end_reason.take().unwrap_or(BatchEnd::Closed)).clone();
        let notes = std::mem::take(&mut state.changed_outboxes);
        let unseen = (
            std::mem::take(&mut state.recompute_requests),
            std::mem::take(&mut state.written_arrivals),
        );
        drop(state);
        drop(unseen);
        self.session.attach_changed.notify_all();
        self.session.listeners.shut_down();
        self.session.close_submits(&end);
        self.session.detached_job.close(&end);
        self.session.cache_requests.close(&end);
        for opened in std::mem::take(&mut self.batches).into_values() {
            opened.end(&end);
        }
        for outbox in notes {
            outbox.inbox.end_part(outbox.part_index, end.clone());
        }
    }
}

impl Shell {
    fn new(
        session: Arc<Session>,
        parameters: LoopParameters,
    ) -> (Self, UnboundedReceiver<LinkEvent>) {
        let LoopParameters { config, executable, blobs, coordinator_count, link_events } =
            parameters;
        {
            let mut state = session.state();
            state.link_errors = vec![None; coordinator_count];
            state.coordinator_count = coordinator_count;
        }
        session.init_batch_ids(config.cluster, config.session);
        let shell = Self {
            output_writer: OutputWriter::new(config.session, config.job_kind),
            client: Client::new(config, Instant(0)),
            upload: Uploader::new(executable),
            holdups: Holdups::default(),
            blobs,
            started_at: tokio::time::Instant::now(),
            coordinator_senders: HashMap::default(),
            direct_links: DirectLinks::default(),
            reporting: PlanReporter::default(),
            batches: SortedMap::new(),
            resubmitted_batches: ResubmittedBatches::new(),
            deliveries: DeliveryQueue::default(),
            batches_with_blobs: HashSet::default(),
            batch_promises: HashMap::default(),
            reruns: Reruns::default(),
            recovery: recovery::Recovery::default(),
            held_blobs: HashMap::default(),
            outboxes_to_flush: Vec::new(),
            next_flush_at: None,
            attach_sent_at: Instant(0),
            events: Vec::new(),
            actions: Vec::new(),
            end_reason: None,
            session,
        };
        (shell, link_events)
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn next_alarm(&self) -> Instant {
        let deadline = self.client.next_deadline().into_iter();
        let submits = self.session.next_submit_deadline();
        deadline
            .chain(self.next_flush_at)
            .chain(submits)
            .chain(self.reporting.due_at())
            .min()
            .unwrap_or(NEVER)
    }

    fn set_alarm(&self, alarm: std::pin::Pin<&mut Sleep>, at: Instant) {
        alarm.reset(self.started_at + Duration::from_micros(at.0));
    }

    /// Runs the client and its actions until no event is left.
    fn step(&mut self) {
        if self.client.has_cluster_lineage() && self.end_reason.is_none() {
            self.check_retained();
        }
        while !self.events.is_empty() {
            let now = self.now();
            self.prepare_batches();
            self.client.handle(now, self.events.drain(..), &mut self.actions);
            self.run_actions();
        }
        self.report_expected_tasks();
    }

    /// Turns the callers' changes into events.
    fn poll_callers(&mut self) {
        let mut state = self.session.state();
        let notes = std::mem::take(&mut state.changed_outboxes);
        let offers = std::mem::take(&mut state.offer_changes);
        let wants = std::mem::take(&mut state.holder_queries);
        let fetched = std::mem::take(&mut state.finished_fetches);
        let lost = std::mem::take(&mut state.recompute_requests);
        let written = std::mem::take(&mut state.written_arrivals);
        let pins = std::mem::take(&mut state.pending_pins);
        let unpins = std::mem::take(&mut state.pending_unpins);
        let direct = std::mem::take(&mut state.direct_events);
        let closing = state.is_closing;
        let exit = state.program_exit.take();
        let probes = std::mem::take(&mut state.tree_probes);
        drop(state);
        for stamp in probes {
            self.send_tree_probe(stamp);
        }
        for (link, event) in direct {
            self.on_direct_event(link, event);
        }
        self.events.extend(self.session.detached_job.take_events());
        self.events.extend(self.session.cache_requests.take_events());
        self.queue_offers(&offers);
        self.events.extend(wants);
        if !pins.is_empty() {
            self.events.push(Event::Pin { blobs: pins });
        }
        if !unpins.is_empty() {
            for blob in &unpins {
                self.reruns.unread.remove(blob);
            }
            self.events.push(Event::Unpin { blobs: unpins });
        }
        self.on_fetches_finished(fetched);
        self.deliver_written(written);
        for (blob, reply) in lost {
            self.recompute(blob, Requester::Caller(reply));
        }
        for outbox in notes {
            let taken = outbox.take_changes();
            self.handle_outbox(outbox, taken);
        }
        self.prepend_submit_events();
        if closing {
            if let Some(exit) = &exit {
                self.report_exit(exit);
            }
            self.events.push(Event::Detach);
            self.end_reason = Some(BatchEnd::Closed);
        }
    }

    /// Turns changes to the offered blobs into events. `None` withdraws an offer.
    fn queue_offers(&mut self, offers: &[(BlobId, Option<Offer>)]) {
        for some in offers.chunk_by(|(_, one), (_, next)| one.is_some() == next.is_some()) {
            let blobs: Vec<Offer> = some.iter().filter_map(|(_, offer)| offer.clone()).collect();
            self.events.push(match blobs.is_empty() {
                false => Event::OfferBlobs { blobs },
                true => {
                    Event::WithdrawBlobs { blobs: some.iter().map(|(blob, _)| *blob).collect() }
                }
            });
        }
    }

    /// Takes the events of individually submitted calls, and puts them before all other events.
    /// Call this after taking the outboxes' changes: their tasks may depend on calls that were
    /// submitted a moment ago, which must reach the cluster first.
    fn prepend_submit_events(&mut self) {
        let mut submits = self.session.take_submit_events(self.now());
        for event in &mut submits {
            if let Event::StopAwaiting(outcomes) = event {
                outcomes.retain(|awaited| !self.reruns.is_awaiting(awaited));
            }
        }
        self.events.splice(..0, submits);
    }

    fn handle_outbox(&mut self, outbox: Arc<Outbox>, mut taken: OutboxChanges) {
        if taken.needs_polling && !outbox.is_poll_scheduled() {
            outbox.set_poll_scheduled(true);
            self.outboxes_to_flush.push(Arc::clone(&outbox));
            let beat = self.now() + FLUSH_INTERVAL;
            self.next_flush_at.get_or_insert(beat);
        }
        if let Some(spec) = shared_batch_spec(&outbox, &taken).filter(|_| self.client.has_leader())
            && let Some(cut) = taken.segments.pop()
        {
            return self.add_single_call(outbox, &spec, cut);
        }
        if let Some((spec, context)) = taken.batch_to_open.take() {
            let call = ParallelBatch::new(Arc::clone(&outbox), Arc::new(spec), context, self.now());
            let Some(batch) = self.open_parallel_batch(call) else { return };
            outbox.set_destination(Destination::OwnBatch(batch));
        }
        match (self.resubmitted_batches_of(&outbox), outbox.destination()) {
            (Some(batches), _) => self.apply_outbox_changes(&outbox, &batches, taken),
            (None, Some(Destination::OwnBatch(batch))) => {
                self.apply_outbox_changes(&outbox, &[batch], taken)
            }
            (None, Some(Destination::SharedBatch(batch, task)))
                if taken.cancel_reason.is_some() =>
            {
                self.cancel_single_call(batch, task);
            }
            (None, Some(Destination::SharedBatch(..)) | None) => {}
        }
    }

    fn on_alarm(&mut self) {
        let now = self.now();
        self.session.seal_idle_batches(now);
        if self.next_flush_at.is_some_and(|beat| beat <= now) {
            for outbox in std::mem::take(&mut self.outboxes_to_flush) {
                let taken = outbox.take_changes_on_tick();
                outbox.set_poll_scheduled(false);
                self.handle_outbox(outbox, taken);
            }
            self.next_flush_at = (!self.outboxes_to_flush.is_empty()).then(|| now + FLUSH_INTERVAL);
        }
        self.prepend_submit_events();
        self.events.push(Event::Tick);
    }

    fn on_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Logged(lines, done) => {
                self.on_logged_lines(lines, move || _ = done.send(()))
            }
            LinkEvent::Up { peer, coordinator, out } => {
                self.reporting.on_link_up(peer);
                self.coordinator_senders.insert(peer, out);
                self.set_link_error(peer, None);
                self.events.push(Event::LinkUp { peer, coordinator });
            }
            LinkEvent::Received {
                peer,
                message: ToClient::Tree(worker, ToProgram::Ask { id, question }),
            } => self.on_question(peer, worker, id, question),
            LinkEvent::Received { peer, message: ToClient::Tree(worker, received) } => {
                if let Some(response) =
                    self.blobs.data_plane().and_then(|it| it.handle_tree_message(worker, received))
                {
                    self.send(peer, FromClient::Tree(Some(worker), response));
                }
            }
            LinkEvent::Received { peer, message: ToClient::FilterQuestion(worker, question) } => {
                let answer = question.answer(crate::listeners::is_wanted(&question.callsite));
                self.send(peer, FromClient::FilterAnswer(worker, answer));
            }
            LinkEvent::Received { message: ToClient::JobOutputs(lists), .. } => {
                for list in &lists {
                    self.allow_outputs(&hex::decode_paths(list));
                }
            }
            LinkEvent::Received { message: ToClient::Holdup(holdup), .. } => {
                self.holdups.show(holdup, self.blobs.data_plane().is_none());
            }
            LinkEvent::Received { peer, message } => {
                if let ToClient::Attached { .. } = message {
                    let us = (self.now().0 - self.attach_sent_at.0).min(ROUND_TRIP_US_MAX);
                    self.session.round_trip_us.store(us as u32, Ordering::Relaxed);
                }
                if let ToClient::HasProgram(_)
                | ToClient::Refused { batch: None, request: None, .. } = message
                {
                    self.upload.end(peer);
                }
                self.events.push(Event::Received { peer, message });
            }
            LinkEvent::Down { peer, why } => {
                self.coordinator_senders.remove(&peer);
                self.upload.end(peer);
                self.set_link_error(peer, Some(why));
                self.events.push(Event::LinkDown { peer });
            }
            LinkEvent::Unsendable { cause } => self.end_reason = Some(BatchEnd::Refused(cause)),
            LinkEvent::EmbeddedClusterEnded { cause } => {
                self.end_reason = Some(BatchEnd::EmbeddedClusterStopped(cause))
            }
            LinkEvent::CoordinatorCount(coordinators) => {
                self.session.state().coordinator_count = coordinators;
            }
        }
    }

    fn set_link_error(&self, peer: Peer, cause: Option<NoLink>) {
        let mut state = self.session.state();
        if state.link_errors.len() <= peer.0 {
            state.link_errors.resize(peer.0 + 1, None);
        }
        let place = &mut state.link_errors[peer.0];
        // Keep a coordinator's fatal error: it says more than the failed connections that follow.
        let earlier_error = place.take().and_then(|before| before.fatal_error);
        *place =
            cause.map(|cause| NoLink { fatal_error: cause.fatal_error.or(earlier_error), ..cause });
        drop(state);
        self.session.attach_changed.notify_all();
    }

    fn send(&self, peer: Peer, message: FromClient) {
        if let Some(link) = self.coordinator_senders.get(&peer) {
            // A failed send is ignored, because a `LinkEvent::Down` reports the closed link.
            _ = link.send(message);
        }
    }

    fn end_batch(&mut self, batch: BatchId, end: BatchEnd) {
        if self.on_rerun_ended(batch, &end) {
            return;
        }
        self.session.close_batch(batch);
        match self.remove_batch(&batch) {
            Some(ActiveBatch::Parallel(call))
                if !self.record_batch_end(&call.outbox, batch, &end) => {}
            Some(opened) => opened.end(&end),
            None => {
                self.session.detached_job.push_end(batch, &end);
                self.session.end_kept_batch(batch, &end);
            }
        }
    }
}

impl ActiveBatch {
    /// Delivers outcomes to the batch's callers. If delivered outcomes are acknowledged at once,
    /// returns the new total of consumed segments.
    fn deliver(
        &mut self,
        range: TaskRange,
        outcomes: Outcomes,
    ) -> Result<Option<u32>, SegmentError> {
        match self {
            Self::SingleCalls(singles) => {
                singles.deliver(range, &outcomes)?;
                Ok(Some(singles.delivered_segments))
            }
            Self::Parallel(call) => Ok(call.deliver(range, outcomes)),
        }
    }

    fn end(self, end: &BatchEnd) {
        match self {
            Self::SingleCalls(singles) => singles.end(end),
            Self::Parallel(ParallelBatch { outbox, .. }) => {
                outbox.stop();
                outbox.inbox.end_part(outbox.part_index, end.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
