//! The session's loop: it feeds events to the `Client` and carries out the resulting actions.

mod calls;
mod direct;
mod lineage;
mod outputs;
mod pinning;
mod report;
mod results;
mod single_calls;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allhands_calls::outbox::{Destination, Outbox, OutboxChanges};
use allhands_calls::outcomes::Outcomes;
use allhands_common::batch_end::BatchEnd;
use allhands_common::id::{BatchId, BlobId};
use allhands_common::range::TaskRange;
use allhands_common::segment::SegmentError;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, Offer, ToClient};
use allhands_protocol::{Action, Client, Config, Event, Peer};
use calls::{PartBatch, Replacements};
use direct::DirectLinks;
use lineage::{Requester, Rerun};
use outputs::OutputWriter;
use report::Reporting;
use single_calls::{SingleCalls, shared_spec};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Sleep;
use upload::Upload;

use super::deliveries::Deliveries;
use super::fetching::FetchOrder;
use super::holdings::{OfferGuard, ReceivedBlob};
use super::link::LinkEvent;
use super::program::Executable;
use super::{NoLink, Session};
use crate::blobs::SessionBlobs;
use crate::data_plane::DialRequest;
use crate::direct::LinkRequest;
use crate::notice::notice;
use crate::outputs::Arrival;

/// The interval at which open segments are checked. It takes two checks to see that a segment is
/// old and send it, so this is half of the 5 ms that a user would notice.
const FLUSH_INTERVAL: Duration = Duration::from_micros(2_500);

/// The deadline when no timer is due.
const NEVER: Instant = Instant(u64::MAX);

/// The parameters of [`run`].
#[derive(Debug)]
pub struct LoopParameters {
    pub config: Config,
    pub executable: Executable,
    pub data: SessionBlobs,
    /// How many coordinators are dialled.
    pub peers: usize,
    pub links: UnboundedReceiver<LinkEvent>,
}

struct Shell {
    session: Arc<Session>,
    client: Client,
    upload: Arc<Upload>,
    data: SessionBlobs,
    started: tokio::time::Instant,
    out: BTreeMap<Peer, UnboundedSender<FromClient>>,
    direct: DirectLinks,
    reporting: Reporting,
    batches: BTreeMap<BatchId, ActiveBatch>,
    replacements: Replacements,
    /// Outcomes that wait for results on other machines.
    deliveries: Deliveries<Arc<ReceivedBlob>>,
    /// Outcomes that wait for their files to be written.
    output_writer: OutputWriter,
    /// Batches whose outcomes refer to blobs on workers.
    batches_with_blobs: BTreeSet<BatchId>,
    /// Tasks being rerun for lost data, each in its own batch.
    reruns: BTreeMap<BatchId, Rerun>,
    /// The batches of finished reruns whose large result is still being fetched.
    unfetched_reruns: BTreeMap<BlobId, BatchId>,
    /// Blobs of this process that calls made by tasks need.
    held_blobs: BTreeMap<BlobId, OfferGuard>,
    /// Outboxes whose open segment is checked at the next flush.
    watched: Vec<Arc<Outbox>>,
    next_flush_at: Option<Instant>,
    /// When the last `Attach` was sent.
    attach_sent: Instant,
    /// Events for the client's next step.
    events: Vec<Event>,
    actions: Vec<Action>,
    /// Set to end the loop. Callers get this as the reason.
    end: Option<BatchEnd>,
}

/// An unfinished batch.
enum ActiveBatch {
    /// All or part of one call.
    Call(PartBatch),
    /// Calls of one task each.
    Singles(SingleCalls),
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
    while shell.end.is_none() {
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
        // The alarm is only moved earlier. If it rings too early it is set again, so postponing a
        // deadline costs nothing.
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
        let mut state = self.session.state();
        let end = state.ended.insert(self.end.take().unwrap_or(BatchEnd::Closed)).clone();
        let notes = std::mem::take(&mut state.changed_outboxes);
        let unseen = (std::mem::take(&mut state.lost), std::mem::take(&mut state.written));
        drop(state);
        drop(unseen);
        self.session.attached.notify_all();
        self.session.listeners.end();
        self.session.close_submits(&end);
        self.session.detached.close(&end);
        self.session.cache_requests.close(&end);
        for opened in std::mem::take(&mut self.batches).into_values() {
            opened.end(&end);
        }
        for outbox in notes {
            outbox.inbox.end(outbox.part, end.clone());
        }
    }
}

impl Shell {
    fn new(
        session: Arc<Session>,
        parameters: LoopParameters,
    ) -> (Self, UnboundedReceiver<LinkEvent>) {
        let LoopParameters { config, executable, data, peers, links } = parameters;
        {
            let mut state = session.state();
            state.link_errors = vec![None; peers];
            state.coordinators = peers;
        }
        session.begin_submits(config.cluster, config.session);
        let shell = Self {
            output_writer: OutputWriter::new(config.session, config.job_kind),
            client: Client::new(config, Instant(0)),
            upload: Upload::new(executable),
            data,
            started: tokio::time::Instant::now(),
            out: BTreeMap::new(),
            direct: DirectLinks::default(),
            reporting: Reporting::default(),
            batches: BTreeMap::new(),
            replacements: Replacements::new(),
            deliveries: Deliveries::default(),
            batches_with_blobs: BTreeSet::new(),
            reruns: BTreeMap::new(),
            unfetched_reruns: BTreeMap::new(),
            held_blobs: BTreeMap::new(),
            watched: Vec::new(),
            next_flush_at: None,
            attach_sent: Instant(0),
            events: Vec::new(),
            actions: Vec::new(),
            end: None,
            session,
        };
        (shell, links)
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn next_alarm(&self) -> Instant {
        let deadline = self.client.next_deadline().into_iter();
        let submits = self.session.submits_due_at();
        deadline
            .chain(self.next_flush_at)
            .chain(submits)
            .chain(self.reporting.due_at())
            .min()
            .unwrap_or(NEVER)
    }

    fn set_alarm(&self, alarm: std::pin::Pin<&mut Sleep>, at: Instant) {
        alarm.reset(self.started + Duration::from_micros(at.0));
    }

    /// Runs the client and its actions until no event is left.
    fn step(&mut self) {
        while !self.events.is_empty() {
            let now = self.now();
            self.prepare_batches();
            self.client.handle(now, self.events.drain(..), &mut self.actions);
            self.run_actions();
        }
        self.report_plan();
    }

    /// Turns the callers' changes into events.
    fn poll_callers(&mut self) {
        let mut state = self.session.state();
        let notes = std::mem::take(&mut state.changed_outboxes);
        let offers = std::mem::take(&mut state.offers);
        let wants = std::mem::take(&mut state.holder_queries);
        let fetched = std::mem::take(&mut state.fetched);
        let lost = std::mem::take(&mut state.lost);
        let written = std::mem::take(&mut state.written);
        let pins = std::mem::take(&mut state.pins);
        let unpins = std::mem::take(&mut state.unpins);
        let direct = std::mem::take(&mut state.direct);
        let closing = state.closing;
        let exit = state.exit.take();
        let probes = std::mem::take(&mut state.probes);
        drop(state);
        for stamp in probes {
            self.probe(stamp);
        }
        for (link, event) in direct {
            self.on_direct_event(link, event);
        }
        self.events.extend(self.session.detached.take_events());
        self.events.extend(self.session.cache_requests.take_events());
        for some in offers.chunk_by(|(_, one), (_, next)| one.is_some() == next.is_some()) {
            let blobs: Vec<Offer> = some.iter().filter_map(|(_, offer)| offer.clone()).collect();
            self.events.push(match blobs.is_empty() {
                false => Event::OfferBlobs { blobs },
                true => Event::WithdrawBlobs { blobs: some.iter().map(|(blob, _)| *blob).collect() },
            });
        }
        self.events.extend(wants);
        if !pins.is_empty() {
            self.events.push(Event::Pin { blobs: pins });
        }
        if !unpins.is_empty() {
            self.events.push(Event::Unpin { blobs: unpins });
        }
        self.on_fetches_finished(fetched);
        self.take_written(written);
        for (blob, reply) in lost {
            self.recompute(blob, Requester::Caller(reply));
        }
        for outbox in notes {
            let taken = outbox.take();
            self.handle_outbox(outbox, taken);
        }
        self.take_submits();
        if closing {
            for exit in &exit {
                self.report_exit(exit);
            }
            self.events.push(Event::Detach);
            self.end = Some(BatchEnd::Closed);
        }
    }

    /// Takes the single calls, and puts their events first. Call it after taking outboxes: their
    /// tasks may name executions that were submitted a moment ago, and the cluster would not know
    /// them.
    fn take_submits(&mut self) {
        let submits = self.session.take_submits(self.now());
        self.events.splice(..0, submits);
    }

    fn handle_outbox(&mut self, outbox: Arc<Outbox>, mut taken: OutboxChanges) {
        if taken.watched && !outbox.is_polled() {
            outbox.set_polled(true);
            self.watched.push(Arc::clone(&outbox));
            let beat = self.now() + FLUSH_INTERVAL;
            self.next_flush_at.get_or_insert(beat);
        }
        if let Some(spec) = shared_spec(&outbox, &taken).filter(|_| self.client.has_leader())
            && let Some(cut) = taken.segments.pop()
        {
            return self.add_single_call(outbox, &spec, cut);
        }
        if let Some((spec, context)) = taken.open.take() {
            let call = PartBatch::new(Arc::clone(&outbox), Arc::new(spec), context, self.now());
            let Some(batch) = self.open_call(call) else { return };
            outbox.set_destination(Destination::Whole(batch));
        }
        match (self.replacements_of(&outbox), outbox.destination()) {
            (Some(batches), _) => self.feed(&outbox, &batches, taken),
            (None, Some(Destination::Whole(batch))) => self.feed(&outbox, &[batch], taken),
            (None, Some(Destination::Task(batch, task))) if taken.cancel.is_some() => {
                self.cancel_single_call(batch, task);
            }
            (None, Some(Destination::Task(..)) | None) => {}
        }
    }

    fn on_alarm(&mut self) {
        let now = self.now();
        self.session.seal_idle_submits(now);
        if self.next_flush_at.is_some_and(|beat| beat <= now) {
            for outbox in std::mem::take(&mut self.watched) {
                let taken = outbox.take_at_beat();
                outbox.set_polled(false);
                self.handle_outbox(outbox, taken);
            }
            self.next_flush_at = (!self.watched.is_empty()).then(|| now + FLUSH_INTERVAL);
        }
        self.take_submits();
        self.events.push(Event::Tick);
    }

    fn on_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up { peer, coordinator, out } => {
                self.reporting.link_up(peer);
                self.out.insert(peer, out);
                self.set_link_error(peer, None);
                self.events.push(Event::LinkUp { peer, coordinator });
            }
            LinkEvent::Received { peer, message: ToClient::Tree(worker, received) } => {
                if let Some(response) =
                    self.data.data_plane().and_then(|it| it.handle_tree_message(worker, received))
                {
                    self.send(peer, FromClient::Tree(Some(worker), response));
                }
            }
            LinkEvent::Received { message: ToClient::JobOutputs(lists), .. } => {
                for list in &lists {
                    self.allow_outputs(list);
                }
            }
            LinkEvent::Received { peer, message } => {
                if let ToClient::Attached { .. } = message {
                    let us = (self.now().0 - self.attach_sent.0).min(ROUND_TRIP_US_MAX);
                    self.session.round_trip_us.store(us as u32, Ordering::Relaxed);
                }
                self.events.push(Event::Received { peer, message });
            }
            LinkEvent::Down { peer, why } => {
                self.out.remove(&peer);
                self.set_link_error(peer, Some(why));
                self.events.push(Event::LinkDown { peer });
            }
            LinkEvent::Lost { cause } => self.end = Some(BatchEnd::Lost(cause)),
            LinkEvent::CoordinatorCount(coordinators) => {
                self.session.state().coordinators = coordinators;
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
        self.session.attached.notify_all();
    }

    fn run_actions(&mut self) {
        for action in std::mem::take(&mut self.actions) {
            match action {
                Action::Send { peer, message } => {
                    if let FromClient::Attach { .. } = message {
                        self.attach_sent = self.now();
                    }
                    self.send(peer, message);
                }
                Action::Deliver { batch, range, segment } => {
                    self.on_outcomes(batch, range, segment);
                }
                Action::Committed { batch, tasks } => {
                    match self.batches.get(&batch) {
                        Some(ActiveBatch::Call(PartBatch { outbox, first, .. })) => {
                            outbox.inbox.commit(outbox.part, tasks.saturating_add(*first));
                        }
                        // Commits only matter for backpressure, which a call of one task does not
                        // need.
                        Some(ActiveBatch::Singles(_)) => {}
                        None => self.session.on_submits_committed(batch, tasks),
                    }
                }
                Action::EndBatch { batch, end: BatchEnd::Leaderless { waited, reached, .. } } => {
                    let fatal_error = self.session.fatal_error();
                    self.end_in_order(batch, BatchEnd::Leaderless { waited, reached, fatal_error });
                }
                // `SessionReplaced` follows, and its handler resubmits or ends the batch.
                Action::EndBatch { batch, end: BatchEnd::Expired }
                    if self.batches.contains_key(&batch) =>
                {
                    self.session.close_batch(batch);
                }
                Action::EndBatch { batch, end: end @ BatchEnd::Complete { .. } } => {
                    self.session.close_batch(batch);
                    self.route_arrival(Arrival::End(batch, end));
                }
                Action::EndBatch { batch, end } => self.end_in_order(batch, end),
                Action::SlotCount(slots) => {
                    self.session.slots.store(slots, Ordering::Relaxed);
                    let mut state = self.session.state();
                    if !state.attached {
                        state.attached = true;
                        self.session.attached.notify_all();
                    }
                }
                Action::Notes(notes) => self.on_notes(notes),
                Action::WorkerNames(names) => self.session.workers().update(names),
                Action::BlobWanted { by: node, .. } => {
                    self.session.request_dial(DialRequest { node, link: None });
                }
                Action::Dial { job, worker: node } => {
                    let worker = node.node.name.clone();
                    self.dial(node, LinkRequest { job, worker, is_relayed: false });
                }
                Action::DialRelay { job, relay, worker } => {
                    self.dial(relay, LinkRequest { job, worker, is_relayed: true });
                }
                Action::SendToWorker { link, message } => self.direct.send(link, message),
                Action::BlobHolders { blob, holders } => {
                    // If the fetcher has ended, it has already notified the loop.
                    _ = self.session.send_to_fetcher(FetchOrder::Holders { blob, holders });
                }
                Action::CacheHits { batch, range, segment } => {
                    self.session.settle_cache_hits(batch, range, segment);
                }
                Action::CacheResponse { request_id, response } => {
                    self.session.cache_requests.deliver(request_id, response);
                }
                Action::BlobLost(blob) => self.recompute(blob, Requester::Task),
                Action::AwaitedOutcomes(given) => self.deliver_awaited(given),
                Action::ValueFetched(id, value) => self.session.on_value_fetched(id, value),
                Action::JobOpen(attached) => self.session.detached.set_job(Ok(attached)),
                Action::ProgramStored(by) => self.session.detached.set_program_copies(by),
                Action::JobRefused(reason) => self.session.detached.set_job(Err(reason)),
                Action::JobSummary(summary) => self.session.detached.set_summary(summary),
                Action::PlacementsChanged(news) => self.session.record_placements(news),
                Action::HoldBlobs { blobs, held } => self.hold(blobs, held),
                Action::SessionReplaced(session) => {
                    self.session.replace_session_id(session);
                    self.session.reset_plans();
                    self.events.extend(self.session.persist_again());
                    self.resubmit();
                }
                Action::BlobRequestsResent => {
                    _ = self.session.send_to_fetcher(FetchOrder::RequestsResent);
                }
                Action::WarnNoWorkers => notice(
                    "no worker is connected, so calls are waiting: start `allhands worker` on \
                     some machine, unless `allhands scale` does that (`allhands status` lists the workers)",
                ),
                Action::SendProgram { peer, piece, .. } => {
                    if let Some(link) = self.out.get(&peer) {
                        self.upload.send(piece, link.clone());
                    }
                }
            }
        }
    }

    fn send(&self, peer: Peer, message: FromClient) {
        if let Some(link) = self.out.get(&peer) {
            // A closed link is reported by its own event.
            _ = link.send(message);
        }
    }

    fn end(&mut self, batch: BatchId, end: BatchEnd) {
        if self.on_rerun_ended(batch, &end) {
            return;
        }
        self.session.close_batch(batch);
        match self.forget(&batch) {
            Some(ActiveBatch::Call(call)) if !self.ends_part(&call.outbox, batch, &end) => {}
            Some(opened) => opened.end(&end),
            None => {
                self.session.detached.push_end(batch, &end);
                self.session.end_kept_batch(batch, &end);
            }
        }
    }
}

impl ActiveBatch {
    /// Delivers outcomes. Returns the new total of consumed segments, if delivery counts as
    /// consuming.
    fn deliver(
        &mut self,
        range: TaskRange,
        outcomes: Outcomes,
    ) -> Result<Option<u32>, SegmentError> {
        match self {
            Self::Singles(singles) => {
                singles.deliver(range, &outcomes)?;
                Ok(Some(singles.delivered))
            }
            Self::Call(call) => Ok(call.deliver(range, outcomes)),
        }
    }

    fn end(self, end: &BatchEnd) {
        match self {
            Self::Singles(singles) => singles.end(end),
            Self::Call(PartBatch { outbox, .. }) => {
                outbox.stop();
                outbox.inbox.end(outbox.part, end.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
