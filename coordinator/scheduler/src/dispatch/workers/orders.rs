//! Queues and sends orders to workers. The orders of one dispatcher step are combined into as few
//! messages as possible.

use alloc::vec::Vec;
use core::time::Duration;

use allhands_common::execution::Awaited;
use allhands_common::id::WorkerId;
use allhands_common::limit::BUNDLE_BYTES_MAX;
use allhands_common::time::Instant;
use allhands_common::wire::worker::Order;

use super::{Worker, Workers};
use crate::Action;
use crate::dispatch::timers::{Timer, Timers};

/// How long non-urgent orders are held back in the hope of sharing a message with an urgent order.
const ORDER_DELAY: Duration = Duration::from_millis(5);

/// Non-urgent orders are sent at once when this many are queued.
const DELAYED_ORDERS_MAX: usize = 64;

/// What a small order counts towards the message size limit: four times its header of about 60
/// bytes. See [`Workers::queue_sized_order`].
const SMALL_ORDER_BYTES: usize = 4 * 60;

/// Whether an order stays queued while its worker is absent. Orders that release data must stay,
/// because they are never repeated. `Keep` orders stay too, so that a release cannot overtake them.
const fn is_kept_for_absent_worker(order: &Order) -> bool {
    matches!(
        order,
        Order::Forget { .. } | Order::Fetched { .. } | Order::Release { .. } | Order::Keep { .. }
    )
}

impl Workers {
    /// Adds an order to the message that this step sends to a worker.
    pub(in crate::dispatch) fn queue_order(&mut self, id: WorkerId, order: Order) {
        self.queue_sized_order(id, order, SMALL_ORDER_BYTES);
    }

    /// Like [`Self::queue_order`], for an order that counts `bytes` towards the message size limit.
    /// Callers count header bytes four times, because a message's header may be only a quarter as
    /// large as its payload.
    pub(in crate::dispatch) fn queue_sized_order(
        &mut self,
        id: WorkerId,
        order: Order,
        bytes: usize,
    ) {
        let worker = self.by_id.get_mut(&id);
        let Some(worker) =
            worker.filter(|worker| worker.is_present || is_kept_for_absent_worker(&order))
        else {
            return;
        };
        if worker.current_message_bytes + bytes > BUNDLE_BYTES_MAX
            && worker.current_message_bytes > 0
        {
            worker.message_boundaries.push(worker.unsent_orders.len());
            worker.current_message_bytes = 0;
        }
        worker.current_message_bytes += bytes;
        worker.unsent_orders.push(order);
        if !worker.needs_flush {
            self.mark_for_flush(id);
        }
    }

    /// Marks a worker so that its orders are flushed at the end of this step.
    pub(super) fn mark_for_flush(&mut self, id: WorkerId) {
        if let Some(worker) = self.by_id.get_mut(&id)
            && !core::mem::replace(&mut worker.needs_flush, true)
        {
            self.to_flush.push(id);
        }
    }

    /// Sends the queued orders, in one message per worker if they fit. Non-urgent orders wait
    /// briefly for others.
    pub(in crate::dispatch) fn flush_orders(
        &mut self,
        timers: &mut Timers,
        now: Instant,
        out: &mut Vec<Action>,
    ) {
        for id in self.to_flush.drain(..) {
            let Some(worker) = self.by_id.get_mut(&id) else { continue };
            worker.needs_flush = false;
            if !worker.is_present {
                continue;
            }
            let is_deferrable = |order: &Order| {
                matches!(
                    order,
                    Order::Committed { .. }
                        | Order::Forget { .. }
                        | Order::Fetched { .. }
                        | Order::Discard { .. }
                )
            };
            let may_wait = !worker.unsent_orders.is_empty()
                && worker.unsent_orders.len() < DELAYED_ORDERS_MAX
                && worker.unsent_orders.iter().all(is_deferrable);
            let due = *worker.orders_due_at.get_or_insert(now + ORDER_DELAY);
            if may_wait && now < due {
                timers.set(due, Timer::DelayedOrders(id));
                continue;
            }
            worker.orders_due_at = None;
            worker.current_message_bytes = 0;
            let mut orders = core::mem::take(&mut worker.unsent_orders);
            let mut begun = 0;
            for cut in core::mem::take(&mut worker.message_boundaries) {
                let rest = orders.split_off(cut - begun);
                worker.last_sent_number += 1;
                out.push(Action::Order {
                    worker: id,
                    message_number: worker.last_sent_number,
                    orders,
                });
                orders = rest;
                begun = cut;
            }
            worker.last_sent_number += 1;
            out.push(Action::Order { worker: id, message_number: worker.last_sent_number, orders });
        }
    }

    /// Whether an outcome has been sent to a worker that has not processed it yet.
    pub(in crate::dispatch) fn is_outcome_in_flight(
        &self,
        worker: WorkerId,
        awaited: Awaited,
    ) -> bool {
        self.get(&worker).is_some_and(|worker| worker.outcomes_in_flight.contains_key(&awaited))
    }

    /// Stops treating outcomes as in flight once the worker has `processed` their messages. A task
    /// that still waits for such an outcome has missed it, and gets it again.
    pub(super) fn forget_processed_outcomes(&mut self, id: WorkerId, processed: u64) {
        if let Some(worker) = self.by_id.get_mut(&id) {
            worker.outcomes_in_flight.retain(|_, number| *number > processed);
        }
    }

    /// Records that the order that was added last carries the outcome `of`. Does nothing for an
    /// absent worker, to which nothing is sent.
    pub(in crate::dispatch) fn note_outcome_sent(&mut self, id: WorkerId, of: Awaited) {
        if let Some(worker) = self.by_id.get_mut(&id).filter(|worker| worker.is_present) {
            worker.outcomes_in_flight.insert(of, worker.current_message_number());
        }
    }

    /// Marks a worker for flushing, but only if it has unsent orders, so that no empty message is
    /// sent.
    pub(in crate::dispatch) fn flush_delayed_orders(&mut self, id: WorkerId) {
        if self.get(&id).is_some_and(|worker| !worker.unsent_orders.is_empty()) {
            self.mark_for_flush(id);
        }
    }
}

impl Worker {
    /// Drops the unsent orders of a worker that is declared lost, except those that it must get if
    /// it returns.
    pub(super) fn drop_orders(&mut self) {
        self.unsent_orders.retain(is_kept_for_absent_worker);
        // The sizes of the remaining orders are not known, so each gets its own message.
        self.message_boundaries = (1..=self.unsent_orders.len()).collect();
        self.current_message_bytes = 0;
    }

    /// Number of the message that carries the order that was added last.
    pub(in crate::dispatch) const fn current_message_number(&self) -> u64 {
        self.last_sent_number + 1 + self.message_boundaries.len() as u64
    }
}
