//! The session's loop: it feeds events to the `Client` and carries out the resulting actions.

mod calls;
mod direct;
mod lineage;
mod pinning;
mod outputs;
mod report;
mod results;
mod single_calls;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allhands_calls::outbox::{Destination, Outbox, Taken};
use allhands_calls::outcomes::Outcomes;
use allhands_common::batch_end::End;
use allhands_common::id::{BatchId, BlobId};
use allhands_common::range::TaskRange;
use allhands_common::segment::SegmentError;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, Offer, ToClient};
use allhands_protocol::{Action, Client, Config, Event, Peer};
use calls::{Call, Replacements};
use direct::Direct;
use lineage::{Requester, Rerun};
use outputs::Writing;
use report::Reporting;
use single_calls::{Singles, shared_spec};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Sleep;
use upload::Upload;

use super::deliveries::Deliveries;
use super::fetching::FetchOrder;
use super::holdings::{Offered, Received};
use super::link::LinkEvent;
use super::program::Executable;
use super::{NoLink, Session};
use crate::blobs::Data;
use crate::data_plane::DialOrder;
use crate::direct::LinkOrder;
use crate::notice::notice;
use crate::outputs::Arrival;

/// The interval at which open segments are checked. It takes two beats to see that a segment is old and send it, so this is
/// half of the 5 ms that a user would notice.
const BEAT: Duration = Duration::from_micros(2_500);

/// The deadline when no timer is due.
const NEVER: Instant = Instant(u64::MAX);

/// The parameters of [`run`].
#[derive(Debug)]
pub struct Beginning {
    pub config: Config,
    pub executable: Executable,
    pub data: Data,
    /// How many coordinators are dialled.
    pub peers: usize,
    pub links: UnboundedReceiver<LinkEvent>,
}

struct Shell {
    session: Arc<Session>,
    client: Client,
    upload: Arc<Upload>,
    data: Data,
    started: tokio::time::Instant,
    out: BTreeMap<Peer, UnboundedSender<FromClient>>,
    direct: Direct,
    reporting: Reporting,
    batches: BTreeMap<BatchId, Opened>,
    replacements: Replacements,
    /// Outcomes that wait for results on other machines.
    deliveries: Deliveries<Arc<Received>>,
    /// Outcomes that wait for their files to be written.
    writing: Writing,
    /// Batches whose outcomes refer to blobs on workers.
    naming: BTreeSet<BatchId>,
    /// Tasks being rerun for lost data, each in its own batch.
    reruns: BTreeMap<BatchId, Rerun>,
    /// The batches of finished reruns whose large result is still being fetched.
    unread: BTreeMap<BlobId, BatchId>,
    /// Blobs of this process that calls made by tasks need.
    held: BTreeMap<BlobId, Offered>,
    /// Outboxes whose open segment is checked at the next beat.
    watched: Vec<Arc<Outbox>>,
    beat: Option<Instant>,
    /// When the last `Attach` was sent.
    attach_sent: Instant,
    /// Events for the client's next step.
    events: Vec<Event>,
    actions: Vec<Action>,
    /// Set to end the loop. Callers get this as the reason.
    end: Option<End>,
}

/// An unfinished batch.
enum Opened {
    /// All or part of one call.
    Call(Call),
    /// Calls of one task each.
    Singles(Singles),
}

/// Caps the measured round trip. A slower response was delayed by something else, such as an election.
const ROUND_TRIP_US_MAX: u64 = 500_000;

/// Runs `session` until it is closed. However the loop ends, no caller is left waiting.
pub async fn run(session: Arc<Session>, beginning: Beginning) {
    let (mut shell, mut links) = Shell::new(session, beginning);
    let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    // The alarm's deadline. An elapsed alarm is always ready, so it is not polled until it is set again.
    let mut armed = Instant(0);
    while shell.end.is_none() {
        tokio::select! {
            () = shell.session.bell.notified() => {
                shell.poll_callers();
                shell.step();
            }
            Some(event) = links.recv() => {
                shell.link(event);
                while let Ok(event) = links.try_recv() {
                    shell.link(event);
                }
                shell.step();
            }
            () = &mut alarm, if armed != NEVER => {
                shell.pass_time();
                shell.step();
                armed = NEVER;
            }
        }
        // The alarm is only moved earlier. If it rings too early it is set again, so postponing a deadline costs nothing.
        let next = shell.next_alarm();
        if next < armed {
            shell.set(alarm.as_mut(), next);
            armed = next;
        }
    }
}

impl Drop for Shell {
    /// Wakes every waiter, whether or not the loop ended normally.
    fn drop(&mut self) {
        let mut state = self.session.state();
        let end = state.ended.insert(self.end.take().unwrap_or(End::Closed)).clone();
        let notes = std::mem::take(&mut state.notes);
        let unseen = (std::mem::take(&mut state.lost), std::mem::take(&mut state.written));
        drop(state);
        drop(unseen);
        self.session.attached.notify_all();
        self.session.listeners.end();
        self.session.submits_ended(&end);
        self.session.detached.ended(&end);
        self.session.asking.ended(&end);
        for opened in std::mem::take(&mut self.batches).into_values() {
            opened.end(&end);
        }
        for outbox in notes {
            outbox.inbox.end(outbox.part, end.clone());
        }
    }
}

impl Shell {
    fn new(session: Arc<Session>, beginning: Beginning) -> (Self, UnboundedReceiver<LinkEvent>) {
        let Beginning { config, executable, data, peers, links } = beginning;
        {
            let mut state = session.state();
            (state.causes, state.coordinators) = (vec![None; peers], peers);
        }
        session.begin_submits(config.cluster, config.session);
        let shell = Self {
            writing: Writing::new(config.session, config.job_kind),
            client: Client::new(config, Instant(0)),
            upload: Upload::new(executable),
            data,
            started: tokio::time::Instant::now(),
            out: BTreeMap::new(),
            direct: Direct::default(),
            reporting: Reporting::default(),
            batches: BTreeMap::new(),
            replacements: Replacements::new(),
            deliveries: Deliveries::default(),
            naming: BTreeSet::new(),
            reruns: BTreeMap::new(),
            unread: BTreeMap::new(),
            held: BTreeMap::new(),
            watched: Vec::new(),
            beat: None,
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
        deadline.chain(self.beat).chain(submits).chain(self.reporting.due()).min().unwrap_or(NEVER)
    }

    fn set(&self, alarm: std::pin::Pin<&mut Sleep>, at: Instant) {
        alarm.reset(self.started + Duration::from_micros(at.0));
    }

    /// Runs the client and its actions until no event is left.
    fn step(&mut self) {
        while !self.events.is_empty() {
            let now = self.now();
            self.prepare_batches();
            self.client.handle(now, self.events.drain(..), &mut self.actions);
            self.act();
        }
        self.report_plan();
    }

    /// Turns the callers' changes into events.
    fn poll_callers(&mut self) {
        let mut state = self.session.state();
        let notes = std::mem::take(&mut state.notes);
        let offers = std::mem::take(&mut state.offers);
        let wants = std::mem::take(&mut state.wants);
        let fetched = std::mem::take(&mut state.fetched);
        let lost = std::mem::take(&mut state.lost);
        let written = std::mem::take(&mut state.written);
        let keeps = std::mem::take(&mut state.keeps);
        let unpins = std::mem::take(&mut state.unpins);
        let direct = std::mem::take(&mut state.direct);
        let (closing, exit) = (state.closing, state.exit.take());
        let probes = std::mem::take(&mut state.probes);
        drop(state);
        probes.into_iter().for_each(|stamp| self.probe(stamp));
        direct.into_iter().for_each(|(link, event)| self.take_direct(link, event));
        self.events.extend(self.session.detached.take_events());
        self.events.extend(self.session.asking.take_events());
        for some in offers.chunk_by(|(_, one), (_, next)| one.is_some() == next.is_some()) {
            let blobs: Vec<Offer> = some.iter().filter_map(|(_, offer)| offer.clone()).collect();
            self.events.push(match blobs.is_empty() {
                false => Event::Offer { blobs },
                true => Event::Withdraw { blobs: some.iter().map(|(blob, _)| *blob).collect() },
            });
        }
        self.events.extend(wants);
        if !keeps.is_empty() {
            self.events.push(Event::Pin { blobs: keeps });
        }
        if !unpins.is_empty() {
            self.events.push(Event::Unpin { blobs: unpins });
        }
        self.take_results(fetched);
        self.take_written(written);
        for (blob, tell) in lost {
            self.make_again(blob, Requester::Caller(tell));
        }
        for outbox in notes {
            let taken = outbox.take();
            self.take(outbox, taken);
        }
        self.take_submits();
        if closing {
            exit.iter().for_each(|exit| self.report_exit(exit));
            self.events.push(Event::Detach);
            self.end = Some(End::Closed);
        }
    }

    /// Takes the single calls, and puts their events first. Call it after taking outboxes: their tasks may name executions
    /// that were submitted a moment ago, and the cluster would not know them.
    fn take_submits(&mut self) {
        let submits = self.session.take_submits(self.now());
        self.events.splice(..0, submits);
    }

    fn take(&mut self, outbox: Arc<Outbox>, mut taken: Taken) {
        if taken.watched && !outbox.is_beating() {
            outbox.set_beating(true);
            self.watched.push(Arc::clone(&outbox));
            let beat = self.now() + BEAT;
            self.beat.get_or_insert(beat);
        }
        if let Some(spec) = shared_spec(&outbox, &taken).filter(|_| self.client.has_leader())
            && let Some(cut) = taken.segments.pop()
        {
            return self.join_singles(outbox, &spec, cut);
        }
        if let Some((spec, context)) = taken.open.take() {
            let call = Call::new(Arc::clone(&outbox), Arc::new(spec), context, self.now());
            let Some(batch) = self.open_call(call) else { return };
            outbox.set_destination(Destination::Whole(batch));
        }
        match (self.replacements_of(&outbox), outbox.destination()) {
            (Some(batches), _) => self.feed(&outbox, &batches, taken),
            (None, Some(Destination::Whole(batch))) => self.feed(&outbox, &[batch], taken),
            (None, Some(Destination::Task(batch, task))) if taken.cancel.is_some() => {
                self.leave_singles(batch, task);
            }
            (None, Some(Destination::Task(..)) | None) => {}
        }
    }

    fn pass_time(&mut self) {
        let now = self.now();
        self.session.seal_idle_submits(now);
        if self.beat.is_some_and(|beat| beat <= now) {
            for outbox in std::mem::take(&mut self.watched) {
                let taken = outbox.take_beat();
                outbox.set_beating(false);
                self.take(outbox, taken);
            }
            self.beat = (!self.watched.is_empty()).then(|| now + BEAT);
        }
        self.take_submits();
        self.events.push(Event::Tick);
    }

    fn link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up { peer, coordinator, out } => {
                self.reporting.link_up(peer);
                self.out.insert(peer, out);
                self.note_cause(peer, None);
                self.events.push(Event::LinkUp { peer, coordinator });
            }
            LinkEvent::Received { peer, message: ToClient::Tree(worker, received) } => {
                if let Some(response) =
                    self.data.data_plane().and_then(|it| it.hear(worker, received))
                {
                    self.send(peer, FromClient::Tree(Some(worker), response));
                }
            }
            LinkEvent::Received { message: ToClient::JobOutputs(lists), .. } => {
                lists.iter().for_each(|list| self.allow_outputs(list));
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
                self.note_cause(peer, Some(why));
                self.events.push(Event::LinkDown { peer });
            }
            LinkEvent::Lost { cause } => self.end = Some(End::Lost(cause)),
            LinkEvent::Count(coordinators) => self.session.state().coordinators = coordinators,
        }
    }

    fn note_cause(&self, peer: Peer, cause: Option<NoLink>) {
        let mut state = self.session.state();
        if state.causes.len() <= peer.0 {
            state.causes.resize(peer.0 + 1, None);
        }
        let place = &mut state.causes[peer.0];
        // Keep a coordinator's fatal error: it says more than the failed connections that follow.
        let last_messages = place.take().and_then(|before| before.fatal_error);
        *place =
            cause.map(|cause| NoLink { fatal_error: cause.fatal_error.or(last_messages), ..cause });
        drop(state);
        self.session.attached.notify_all();
    }

    fn act(&mut self) {
        for action in std::mem::take(&mut self.actions) {
            match action {
                Action::Send { peer, message } => {
                    if let FromClient::Attach { .. } = message {
                        self.attach_sent = self.now();
                    }
                    self.send(peer, message);
                }
                Action::Deliver { batch, range, segment } => self.came(batch, range, segment),
                Action::Committed { batch, tasks } => {
                    match self.batches.get(&batch) {
                        Some(Opened::Call(Call { outbox, first, .. })) => {
                            outbox.inbox.commit(outbox.part, tasks.saturating_add(*first));
                        }
                        // A call of one task never waits for room for another.
                        Some(Opened::Singles(_)) => {}
                        None => self.session.submits_committed(batch, tasks),
                    }
                }
                Action::End { batch, end: End::Leaderless { waited, reached, .. } } => {
                    let fatal_error = self.session.fatal_error();
                    self.end_in_order(batch, End::Leaderless { waited, reached, fatal_error });
                }
                // `Renamed` follows, and decides.
                Action::End { batch, end: End::Expired } if self.batches.contains_key(&batch) => {
                    self.session.close_batch(batch);
                }
                Action::End { batch, end: end @ End::Complete { .. } } => {
                    self.session.close_batch(batch);
                    self.arrive(Arrival::End(batch, end));
                }
                Action::End { batch, end } => self.end_in_order(batch, end),
                Action::Slots(slots) => {
                    self.session.slots.store(slots, Ordering::Relaxed);
                    let mut state = self.session.state();
                    if !state.attached {
                        state.attached = true;
                        self.session.attached.notify_all();
                    }
                }
                Action::Notes(notes) => self.hear(notes),
                Action::Workers(names) => self.session.workers().learn(names),
                Action::BlobWanted { by: node, .. } => {
                    self.session.order_dial(DialOrder { node, link: None })
                }
                Action::Dial { job, worker: node } => {
                    let worker = node.node.name.clone();
                    self.dial(node, LinkOrder { job, worker, is_relayed: false });
                }
                Action::DialRelay { job, relay, worker } => {
                    self.dial(relay, LinkOrder { job, worker, is_relayed: true })
                }
                Action::SendToWorker { link, message } => self.direct.send(link, message),
                Action::Holders { blob, holders } => {
                    // If the fetcher has ended, it has already notified the loop.
                    _ = self.session.order(FetchOrder::Holders { blob, holders });
                }
                Action::CacheHits { batch, range, segment } => {
                    self.session.settle_cache_hits(batch, range, segment);
                }
                Action::CacheResponse { request_id, response } => {
                    self.session.asking.deliver(request_id, response);
                }
                Action::BlobLost(blob) => self.make_again(blob, Requester::Task),
                Action::AwaitedOutcomes(given) => self.given(given),
                Action::Value(id, value) => self.session.value_came(id, value),
                Action::JobOpen(attached) => self.session.detached.job_is(Ok(attached)),
                Action::ProgramStored(by) => self.session.detached.program_held(by),
                Action::JobRefused(reason) => self.session.detached.job_is(Err(reason)),
                Action::JobSummary(summary) => self.session.detached.job_seen(summary),
                Action::PlacementsChanged(news) => self.session.placed(news),
                Action::Hold { blobs, held } => self.hold(blobs, held),
                Action::SessionReplaced(session) => {
                    self.session.submits_renamed(session);
                    self.session.plan_anew();
                    self.events.extend(self.session.persist_again());
                    self.submit_again();
                }
                Action::BlobRequestsResent => _ = self.session.order(FetchOrder::AskedAnew),
                Action::NoWorkers => notice(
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

    fn end(&mut self, batch: BatchId, end: End) {
        if self.rerun_ended(batch, &end) {
            return;
        }
        self.session.close_batch(batch);
        match self.forget(&batch) {
            Some(Opened::Call(call)) if !self.ends_part(&call.outbox, batch, &end) => {}
            Some(opened) => opened.end(&end),
            None => {
                self.session.detached.end(batch, &end);
                self.session.submits_end(batch, &end);
            }
        }
    }
}

impl Opened {
    /// Delivers outcomes. Returns the new total of consumed segments, if delivery counts as consuming.
    fn deliver(
        &mut self,
        range: TaskRange,
        outcomes: Outcomes,
    ) -> Result<Option<u32>, SegmentError> {
        match self {
            Self::Singles(singles) => {
                singles.deliver(range, &outcomes)?;
                Ok(Some(singles.held))
            }
            Self::Call(call) => Ok(call.deliver(range, outcomes)),
        }
    }

    fn end(self, end: &End) {
        match self {
            Self::Singles(singles) => singles.end(end),
            Self::Call(Call { outbox, .. }) => {
                outbox.stop();
                outbox.inbox.end(outbox.part, end.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
