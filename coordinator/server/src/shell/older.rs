//! Rewrites messages for workers and programs from before [`RESIDENT_VERSION`].
//!
//! They cannot fetch a resident value. So the leader asks for it on their behalf, and holds their messages back until it can put
//! the value in.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allhands_common::execution::Given;
use allhands_common::frame::RESIDENT_VERSION;
use allhands_common::id::{SessionId, WorkerId};
use allhands_common::resident::{Resident, ValueId, complete};
use allhands_common::segment::stub::Stub;
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::resident::{FromReader, Value};
use allhands_common::wire::worker::{FromWorker, Order, Shared, ToWorker};
use allhands_scheduler::Asker;
use allhands_scheduler::Event;
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use super::Shell;

/// A message that may give outcomes.
pub(crate) trait Gives {
    fn given(&mut self) -> Vec<&mut Given>;
}

impl Gives for ToWorker {
    fn given(&mut self) -> Vec<&mut Given> {
        let Self::Orders { orders, .. } = self else { return Vec::new() };
        let all = orders.iter_mut().flat_map(|order| match order {
            Order::Run(run) => &mut run.given[..],
            Order::Give { given, .. } => std::slice::from_mut(given),
            _ => &mut [],
        });
        all.collect()
    }
}

impl Gives for ToClient {
    fn given(&mut self) -> Vec<&mut Given> {
        let Self::Given(given) = self else { return Vec::new() };
        given.iter_mut().collect()
    }
}

/// The messages of one link that wait, in order. Each has the answers for its values so far.
#[derive(Debug)]
pub(crate) struct HeldBack<M>(VecDeque<(M, BTreeMap<ValueId, Option<Value>>)>);

impl<M: Gives> HeldBack<M> {
    pub(crate) const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Sends a message, now or later. Returns the request for the values that it lacks.
    fn send(&mut self, mut message: M, out: &UnboundedSender<M>) -> Option<FromReader> {
        let all = message.given().into_iter().flat_map(|it| Resident::all(&it.outcome.bytes));
        let ids: Vec<ValueId> = all.map(|resident| resident.id).collect();
        self.0.push_back((message, ids.iter().map(|id| (*id, None)).collect()));
        self.flush(out);
        (!ids.is_empty()).then_some(FromReader::Want(ids))
    }

    fn supply(&mut self, value: &Value, out: &UnboundedSender<M>) {
        for answer in self.0.iter_mut().filter_map(|(_, answers)| answers.get_mut(&value.id)) {
            *answer = Some(value.clone());
        }
        self.flush(out);
    }

    fn flush(&mut self, out: &UnboundedSender<M>) {
        while let Some((mut message, answers)) =
            self.0.pop_front_if(|(_, it)| it.values().all(Option::is_some))
        {
            for Given { outcome, .. } in message.given().into_iter().filter(|_| !answers.is_empty())
            {
                *outcome = complete(&outcome.bytes, |id| answers.get(id)?.as_ref()?.bytes()).into();
            }
            // A closed link is noticed by its reader.
            _ = out.send(message);
        }
    }
}

impl Shell {
    pub(super) fn send_orders(&mut self, worker: WorkerId, mut message: ToWorker) {
        if self.links.of_worker(worker).is_none_or(|link| link.version >= RESIDENT_VERSION) {
            return self.links.send_to_worker(worker, message);
        }
        if let ToWorker::Orders { orders, .. } = &mut message {
            orders.retain(|order| !matches!(order, Order::Spread { .. }));
            *orders = orders.drain(..).flat_map(|order| self.for_older(order)).collect();
        }
        if let Some(link) = self.links.of_worker_mut(worker)
            && let Some(want) = link.held_back.send(message, &link.out)
        {
            self.events.push(Event::Worker { worker, message: FromWorker::Reader(want) });
        }
    }

    pub(super) fn send_given(&mut self, session: SessionId, given: Vec<Given>) {
        let Some(link) = self.links.of_session_mut(session) else { return };
        if link.version >= RESIDENT_VERSION {
            _ = link.out.send(ToClient::Given(given));
        } else if let Some(want) = link.held_back.send(ToClient::Given(given), &link.out) {
            let (owner, message) = (link.owner.clone(), FromClient::Reader(want));
            self.events.push(Event::Client { session, owner, message });
        }
    }

    /// Puts a value into the messages that wait for it. Returns `false` if the reader has asked by itself.
    pub(super) fn supply_older(&mut self, to: Asker, value: &Value) -> bool {
        let supplied = match to {
            Asker::Worker(id) => {
                let link = self.links.of_worker_mut(id).filter(|it| it.version < RESIDENT_VERSION);
                link.map(|link| link.held_back.supply(value, &link.out))
            }
            Asker::Session(id) => {
                let link = self.links.of_session_mut(id).filter(|it| it.version < RESIDENT_VERSION);
                link.map(|link| link.held_back.supply(value, &link.out))
            }
        };
        supplied.is_some()
    }

    /// An older worker fetches arguments only if their batch is not kept when the range arrives. So it is told that for a moment.
    fn for_older(&self, order: Order) -> Vec<Order> {
        if let Order::Run(run) = &order
            && run.segments.iter().any(|segment| Stub::read(&segment.bytes).is_some())
            && let Some(batch) = self.state.batches.get(&run.batch).filter(|batch| batch.kept)
            && let Some(job) = self.state.job_of(batch)
        {
            let [before, after] = [false, true].map(|kept| {
                let (owner, program, spec) =
                    (job.owner.clone(), job.program.clone(), Arc::clone(&batch.spec));
                // Single calls have no context.
                let context = Bytes::new().into();
                Order::Batch(Box::new(Shared {
                    batch: run.batch,
                    job: batch.job,
                    owner,
                    program,
                    spec,
                    context,
                    kept,
                }))
            });
            return vec![before, order, after];
        }
        vec![order]
    }
}
