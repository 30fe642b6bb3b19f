//! A leader's shell: carries out what the dispatcher asks for.

use std::collections::{BTreeMap, BTreeSet};

use allhands_common::blob::BlobRef;
use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::failure::Cause;
use allhands_common::id::{SegmentId, SessionId, Term, WorkerId};
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use allhands_common::time::Instant;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::recovery::RecoveryToClient;
use allhands_common::wire::resident::{FromReader, ToReader, Value};
use allhands_common::wire::worker::{FromWorker, Order, ToWorker};
use allhands_scheduler::Requester;
use allhands_scheduler::{Action, Command, Dispatcher, Effect, Entry, Event, OutcomeLocation};
use bytes::Bytes;

use super::Violation;
use super::connection::{ConnectionId, End, Message, Peer};
use super::consensus::Replica;
use super::world::{Happening, World};

/// Entries that may wait for their quorum at once.
const IN_FLIGHT_MAX: usize = 4;

/// The leader of a term, whether it still is one or not.
#[derive(Debug)]
pub(crate) struct Leader {
    pub(crate) term: Term,
    pub(crate) replica: usize,
    pub(crate) dispatcher: Dispatcher,
    /// Whether the coordinator still believes that it leads.
    pub(crate) alive: bool,
    /// Whether the leader has lost its term. Its proposals are then dropped.
    pub(crate) deposed: bool,
    pub(crate) in_flight: usize,
    /// When the leader took over, on the world's clock. `clock` is the same moment on the leader's
    /// clock.
    began: u64,
    clock: u64,
    proposals: Vec<Command>,
    workers: BTreeMap<WorkerId, ConnectionId>,
    clients: BTreeMap<SessionId, ConnectionId>,
    ticks: BTreeSet<u64>,
    /// The arrays that the dispatcher has asked to rescue in this step.
    rescues: Vec<BlobRef>,
}

impl Leader {
    pub(crate) const fn new(
        term: Term,
        replica: usize,
        dispatcher: Dispatcher,
        began: u64,
        clock: u64,
    ) -> Self {
        Self {
            term,
            replica,
            dispatcher,
            alive: true,
            deposed: false,
            in_flight: 0,
            began,
            clock,
            proposals: Vec::new(),
            workers: BTreeMap::new(),
            clients: BTreeMap::new(),
            ticks: BTreeSet::new(),
            rescues: Vec::new(),
        }
    }

    /// Converts the world's time to the leader's clock.
    pub(crate) const fn instant(&self, now: u64) -> Instant {
        Instant(self.clock + (now - self.began))
    }
}

impl World {
    fn leader(&mut self, term: Term) -> &mut Leader {
        &mut self.leaders[term.0 as usize - 1]
    }

    /// Gives an event to the leader of `term` and does what it asks for.
    pub(crate) fn lead(&mut self, term: Term, event: Event) -> Result<(), Violation> {
        let now = self.now;
        let leader = &mut self.leaders[term.0 as usize - 1];
        if !leader.alive {
            return Ok(());
        }
        let state = &self.replicas[leader.replica].state;
        let mut out = Vec::new();
        let effects = if let Event::Applied(effects) = &event { &effects[..] } else { &[] };
        let replicated: Vec<_> = effects
            .iter()
            .filter_map(|effect| match *effect {
                Effect::RescueChanged { blob, is_kept: true } => {
                    Some(Event::RescueReplicated { blob })
                }
                _ => None,
            })
            .collect();
        let events = [event].into_iter().chain(replicated);
        leader.dispatcher.handle(leader.instant(now), state, events, &mut out);
        leader.dispatcher.check(state).map_err(|violation| Violation {
            rule: violation.rule,
            what: format!("{} (term {term}, {} ms)", violation.what, now / 1000),
        })?;
        self.trace.mix(&[now, term.0, out.len() as u64]);
        for action in out {
            self.act(term, action)?;
        }
        self.flush_proposals(term);
        self.schedule_leader(term);
        while let Some(blob) = self.leader(term).rescues.pop() {
            let is_stored = self.has_array(blob);
            self.stats.add("arrays rescued", is_stored.into());
            self.lead(term, Event::RescueCopyEnded { blob, is_stored })?;
        }
        Ok(())
    }

    fn act(&mut self, term: Term, action: Action) -> Result<(), Violation> {
        match action {
            Action::Propose(command) => {
                self.trace.say(self.now, format_args!("term {term} proposes {command:?}"));
                if let Command::Fail { batch, failed, .. } = &command {
                    self.oracle.leader_fails(*batch, &failed.cause);
                    if matches!(failed.cause, Cause::ResourceDeadlock { .. }) {
                        self.stats.count("calls that needed what their callers had");
                    }
                }
                self.leader(term).proposals.push(command);
            }
            Action::Order { worker, message_number, mut orders } => {
                let replica = &self.replicas[self.leaders[term.0 as usize - 1].replica];
                for order in &mut orders {
                    fill(replica, order)?;
                }
                self.send_worker(
                    term,
                    worker,
                    ToWorker::Orders { term, number: message_number, orders },
                );
            }
            Action::Welcome { worker } => {
                self.send_worker(term, worker, ToWorker::Registered { term });
                let replica = &self.replicas[self.leaders[term.0 as usize - 1].replica];
                let jobs = replica.state.jobs.keys().copied().collect();
                self.send_worker(term, worker, ToWorker::Jobs(jobs));
                self.send_worker(term, worker, ToWorker::AllowDirect);
                self.tell_reader(term, Requester::Worker(worker), ToReader::Allow);
            }
            Action::SendHolders { worker, blob, holders } => {
                self.send_worker(term, worker, ToWorker::Holders { blob, holders });
            }
            Action::Rescue { blob, .. } => self.leader(term).rescues.push(blob),
            Action::ServeRescued { .. }
            | Action::Relay { .. }
            | Action::BlobLost { .. }
            | Action::SourceChanged { .. } => {
                unreachable!("the simulator never requests a blob")
            }
            Action::SendAwaited { session, awaited } => {
                let replica = &self.replicas[self.leaders[term.0 as usize - 1].replica];
                let given = awaited.into_iter().map(|of| respond(replica, of));
                let given = given.collect::<Result<_, Violation>>()?;
                self.send_client(term, session, ToClient::AwaitedOutcomes(given));
            }
            Action::SendToClient { session, message } => self.send_client(term, session, message),
            Action::WantValues { worker, ids } => {
                self.stats.add("values that the log is to store", ids.len() as u64);
                self.send_worker(term, worker, ToWorker::WantValues(ids));
            }
            Action::SendValue { to, id, segment } => {
                self.stats.count("values passed on by the leader");
                let replica = &self.replicas[self.leaders[term.0 as usize - 1].replica];
                let bytes = segment.and_then(|segment| replica.segments.get(&segment).cloned());
                self.tell_reader(term, to, ToReader::Value(Value::new(id, bytes)));
            }
            Action::MayLeave { worker } => self.send_worker(term, worker, ToWorker::MayLeave),
            Action::ServeOnly { worker, owner } => {
                self.send_worker(term, worker, ToWorker::ServeOnly(owner));
            }
            Action::WantInventory { worker } => {
                self.send_worker(term, worker, ToWorker::WantInventory);
            }
            Action::LookUpInCache { batch, range } => self.look_up(term, batch, range),
            Action::ShareOutcome { source, recipients } => self.share(term, source, recipients),
            Action::FinishWithArgument { .. } => {
                unreachable!("no simulated caller computes its cached calls")
            }
            Action::DeliverOutcomes { session, batch, sequence, outcome, is_last } => {
                let replica = &self.replicas[self.leaders[term.0 as usize - 1].replica];
                let lost = |what| Violation {
                    rule: "a segment must be stored while the state refers to it",
                    what,
                };
                let bytes = replica
                    .segments
                    .get(&outcome.segment)
                    .ok_or_else(|| lost(format!("outcomes {sequence} of {batch}")))?;
                let rows = TaskRange::new(
                    outcome.tasks.start - outcome.first_task,
                    outcome.tasks.end - outcome.first_task,
                );
                let segment = Segment::parse(bytes.clone()).and_then(|all| all.slice(rows));
                let segment = segment.map_err(|error| lost(error.to_string()))?.into();
                let range = outcome.tasks;
                self.send_client(
                    term,
                    session,
                    ToClient::Outcomes { batch, sequence, range, segment, is_last },
                );
            }
        }
        Ok(())
    }

    pub(crate) fn send_worker(&mut self, term: Term, worker: WorkerId, message: ToWorker) {
        if let Some(id) = self.leader(term).workers.get(&worker).copied() {
            self.send(id, End::Peer, Message::ToWorker(message));
        }
    }

    pub(crate) fn send_client(&mut self, term: Term, session: SessionId, message: ToClient) {
        if let Some(id) = self.leader(term).clients.get(&session).copied() {
            self.send(id, End::Peer, Message::ToClient(message));
        }
    }

    /// Proposes all pending commands as one entry, unless too many entries are in flight.
    fn flush_proposals(&mut self, term: Term) {
        let now = self.now;
        let leader = self.leader(term);
        if leader.proposals.is_empty() || leader.in_flight >= IN_FLIGHT_MAX {
            return;
        }
        let at = leader.dispatcher.cluster_time(leader.instant(now));
        let commands = std::mem::take(&mut leader.proposals);
        leader.in_flight += 1;
        if !leader.deposed {
            self.propose(term, Entry { at, commands });
        }
    }

    /// Adds a command of the shell to the next entry.
    pub(crate) fn propose_soon(&mut self, term: Term, command: Command) {
        self.leader(term).proposals.push(command);
    }

    /// Plans the leader's next tick.
    pub(crate) fn schedule_leader(&mut self, term: Term) {
        let leader = self.leader(term);
        let Some(next) = leader.dispatcher.next_deadline() else { return };
        let at = leader.began + next.0.saturating_sub(leader.clock);
        if leader.ticks.insert(at) {
            self.plan(at, Happening::LeaderTick(term));
        }
    }

    pub(crate) fn leader_tick(&mut self, term: Term) -> Result<(), Violation> {
        let now = self.now;
        let leader = self.leader(term);
        leader.ticks = leader.ticks.split_off(&(now + 1));
        self.check_replicas()?;
        self.lead(term, Event::Tick)
    }

    pub(crate) fn leader_hears(
        &mut self,
        term: Term,
        id: ConnectionId,
        message: FromWorker,
    ) -> Result<(), Violation> {
        let Peer::Worker(number) = self.connections[id.0].peer else { return Ok(()) };
        let worker = self.workers[number].id;
        let leader = self.leader(term);
        if !leader.alive {
            return Ok(());
        }
        if let FromWorker::Register(registration) = &message {
            if leader.dispatcher.is_stale_boot(worker, registration.boot) {
                self.close(id, End::Leader);
                return Ok(());
            }
            let old = leader.workers.insert(worker, id);
            if let Some(old) = old.filter(|old| *old != id) {
                self.close(old, End::Leader);
            }
        } else if leader.workers.get(&worker) != Some(&id) {
            return Ok(());
        }
        match message {
            FromWorker::WantPartner(job) => self.tell_partner(term, number, job),
            FromWorker::Reader(FromReader::WantAddress(of)) => {
                self.tell_address(term, Requester::Worker(worker), of);
            }
            FromWorker::ShortHeartbeat { .. } => {
                self.stats.count("heartbeats without an inventory");
            }
            FromWorker::WantLink { job } => self.want_link(term, number, job),
            FromWorker::WantArguments(wanted) => self.want_arguments(term, worker, wanted),
            _ => {}
        }
        self.lead(term, Event::Worker { worker, message })
    }

    pub(crate) fn leader_hears_client(
        &mut self,
        term: Term,
        id: ConnectionId,
        client: usize,
        message: FromClient,
    ) -> Result<(), Violation> {
        let owner = self.clients[client].owner.clone();
        if let FromClient::Attach { session, .. } = &message {
            self.connections[id.0].session = Some(*session);
        }
        let Some(session) = self.connections[id.0].session else { return Ok(()) };
        let leader = self.leader(term);
        if !leader.alive {
            return Ok(());
        }
        if let FromClient::Attach { .. } = message {
            let old = leader.clients.insert(session, id);
            if let Some(old) = old.filter(|old| *old != id) {
                self.close(old, End::Leader);
            }
        } else if leader.clients.get(&session) != Some(&id) {
            return Ok(());
        }
        if !self.leaders[term.0 as usize - 1].deposed {
            self.client_is_heard(client, true);
        }
        match message {
            FromClient::Attach { .. } => {
                self.send_client(term, session, ToClient::AllowDirect);
                self.tell_reader(term, Requester::Session(session), ToReader::Allow);
                let replica = self.leader(term).replica;
                if self.replicas[replica].state.features().lineage {
                    self.send_client(term, session, ToClient::Recovery(RecoveryToClient::Allow));
                }
            }
            FromClient::Reader(FromReader::WantAddress(of)) => {
                self.tell_address(term, Requester::Session(session), of);
            }
            FromClient::Arguments(worker, ref arguments) => {
                self.stats.count("arguments passed on by the leader");
                self.send_worker(term, worker, ToWorker::Arguments(arguments.clone()));
            }
            FromClient::WantWorker => {
                let response = self.any_worker();
                self.send_client(term, session, response);
            }
            _ => {}
        }
        self.lead(term, Event::Client { session, owner, message })
    }

    /// A leader learns that a connection is dead.
    pub(crate) fn leader_loses(
        &mut self,
        term: Term,
        id: ConnectionId,
        peer: Peer,
    ) -> Result<(), Violation> {
        match peer {
            Peer::Worker(number) => {
                let worker = self.workers[number].id;
                if self.leader(term).workers.get(&worker) == Some(&id) {
                    self.leader(term).workers.remove(&worker);
                    return self.lead(term, Event::WorkerDisconnected { worker });
                }
            }
            Peer::Client(_) => {
                let Some(session) = self.connections[id.0].session else { return Ok(()) };
                if self.leader(term).clients.get(&session) == Some(&id) {
                    self.leader(term).clients.remove(&session);
                    return self.lead(term, Event::ClientDisconnected { session });
                }
            }
        }
        Ok(())
    }

    /// Stops a deposed leader, and closes its connections.
    pub(crate) fn stop_leader(&mut self, term: Term) {
        let leader = self.leader(term);
        leader.alive = false;
        let replica = leader.replica;
        self.replicas[replica].frozen = false;
        let all = self.connections.iter().enumerate();
        let open: Vec<ConnectionId> = all
            .filter(|(_, connection)| connection.term == term && connection.leader_open)
            .map(|(id, _)| ConnectionId(id))
            .collect();
        for id in open {
            self.close(id, End::Leader);
        }
    }
}

/// Reads the awaited outcomes from a replica, or encodes why there are none.
fn respond(replica: &Replica, awaited: Awaited) -> Result<OutcomeReply, Violation> {
    let given = |first_task_index: u32, outcome: Bytes| OutcomeReply {
        awaited,
        first_task_index,
        outcome: outcome.into(),
    };
    let read = |segment: SegmentId, rows: TaskRange| {
        let lost = |what: String| Violation {
            rule: "a segment must be stored while the state refers to it",
            what,
        };
        let bytes = replica.segments.get(&segment).cloned();
        let bytes = bytes.ok_or_else(|| lost(format!("the outcome of {}", awaited.task)))?;
        let slice = Segment::parse(bytes).and_then(|all| all.slice(rows));
        slice.map_err(|error| lost(error.to_string()))
    };
    match replica.state.locate_outcome(awaited, None) {
        OutcomeLocation::Row { segment, row } => {
            Ok(given(awaited.task.index, read(segment, TaskRange::new(row, row + 1))?))
        }
        OutcomeLocation::Rows { segment, rows, first } => {
            let mut newer = BTreeMap::new();
            for task in replica.state.outdated_rows(awaited.task) {
                let reply = respond(replica, Awaited { task, follow: false })?;
                newer.insert(task.index - first, reply.outcome.bytes);
            }
            let updated = Segment::parse(read(segment, rows)?)
                .and_then(|old| old.replace_rows(|row| Segment::parse(newer.remove(&row)?).ok()));
            Ok(given(first, updated.map(|it| it.bytes().clone()).unwrap_or_default()))
        }
        OutcomeLocation::Failed(failed) => Ok(given(awaited.task.index, failed.to_outcome())),
    }
}

/// Fills an order with the bytes of the segments that it refers to.
fn fill(replica: &Replica, order: &mut Order) -> Result<(), Violation> {
    let lost = |what: String| Violation {
        rule: "a segment must be stored while the state refers to it",
        what,
    };
    match order {
        Order::Batch(shared) => {
            let batch = replica.state.batches.get(&shared.batch);
            let context = batch.and_then(|batch| batch.progress()).and_then(|p| p.context);
            if let Some(segment) = context {
                let bytes = replica.segments.get(&segment).cloned();
                shared.context = bytes.ok_or_else(|| lost("a context".into()))?.into();
            }
        }
        Order::Run(run) => {
            let Some(batch) = replica.state.batches.get(&run.batch) else {
                return Err(lost(format!(
                    "an order runs batch {}, which is not in the state",
                    run.batch
                )));
            };
            for argument in batch.arguments_of(run.range) {
                let part = argument.tasks.intersection(run.range);
                let rows = TaskRange::new(
                    part.start - argument.tasks.start,
                    part.end - argument.tasks.start,
                );
                let bytes: Bytes = replica
                    .segments
                    .get(&argument.segment)
                    .cloned()
                    .ok_or_else(|| lost(format!("arguments of {} of {}", part, run.batch)))?;
                let slice = Segment::parse(bytes).and_then(|all| all.slice(rows));
                run.segments.push(slice.map_err(|error| lost(error.to_string()))?.into());
            }
            for given in &mut run.input_outcomes {
                *given = respond(replica, given.awaited)?;
            }
        }
        Order::AwaitedOutcome { reply, .. } => *reply = respond(replica, reply.awaited)?,
        Order::Retract { .. }
        | Order::Cancel { .. }
        | Order::SubmitAcknowledged { .. }
        | Order::Committed { .. }
        | Order::Forget { .. }
        | Order::Keep { .. }
        | Order::Release { .. }
        | Order::NotReady { .. }
        | Order::Spread { .. }
        | Order::Discard { .. }
        | Order::Fetched { .. } => {}
    }
    Ok(())
}
