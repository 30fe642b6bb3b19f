//! A handler bundles borrows of the dispatcher's parts that one kind of operation needs. Its fields
//! show what the operation can read and change.

use allhands_common::time::Instant;

use super::attempts::Attempts;
use super::backlog::Backlog;
use super::blobs::Blobs;
use super::clients::Clients;
use super::graph::Graph;
use super::health::Health;
use super::recovery::Recovery;
use super::single_flight::SingleFlight;
use super::timers::Timers;
use super::values::LargeValues;
use super::view::messages::TaskMessages;
use super::view::record::Records;
use super::workers::Workers;
use super::{Config, Dispatcher};
use crate::State;

/// Handles requests for blobs, and chooses the workers that keep them.
pub(super) struct BlobHandler<'a> {
    pub(super) blobs: &'a mut Blobs,
    pub(super) workers: &'a mut Workers,
    pub(super) clients: &'a mut Clients,
}

/// Moves unassigned tasks between waiting and pending, and keeps the queue up to date.
///
/// Dependencies and the cache are handled together, because each may release tasks that the other
/// holds back.
pub(super) struct TaskHandler<'a> {
    pub(super) state: &'a State,
    pub(super) config: &'a Config,
    pub(super) attempts: &'a Attempts,
    pub(super) backlog: &'a mut Backlog,
    pub(super) graph: &'a mut Graph,
    pub(super) single_flight: &'a mut SingleFlight,
    pub(super) workers: &'a mut Workers,
    pub(super) records: &'a mut Records,
    pub(super) timers: &'a mut Timers,
}

/// Starts attempts and ends them, and hands their unfinished tasks back to the [`TaskHandler`].
pub(super) struct AttemptHandler<'a> {
    pub(super) now: Instant,
    pub(super) state: &'a State,
    pub(super) config: &'a Config,
    pub(super) attempts: &'a mut Attempts,
    pub(super) backlog: &'a mut Backlog,
    pub(super) graph: &'a mut Graph,
    pub(super) single_flight: &'a mut SingleFlight,
    pub(super) workers: &'a mut Workers,
    pub(super) records: &'a mut Records,
    pub(super) timers: &'a mut Timers,
    pub(super) blobs: &'a mut Blobs,
    pub(super) task_messages: &'a mut TaskMessages,
    pub(super) values: &'a mut LargeValues,
    pub(super) recovery: &'a mut Recovery,
    pub(super) health: &'a mut Health,
}

/// Chooses workers for tasks. Changes nothing.
pub(super) struct Placer<'a> {
    pub(super) now: Instant,
    pub(super) state: &'a State,
    pub(super) workers: &'a Workers,
    pub(super) backlog: &'a Backlog,
    pub(super) attempts: &'a Attempts,
    pub(super) blobs: &'a Blobs,
    pub(super) values: &'a LargeValues,
    pub(super) graph: &'a Graph,
    pub(super) health: &'a Health,
    /// When this coordinator became the leader.
    pub(super) leader_since: Instant,
}

/// Searches the graph of which tasks wait for which, to find cycles and deadlocks. Changes nothing.
pub(super) struct WaitSearch<'a> {
    pub(super) state: &'a State,
    pub(super) graph: &'a Graph,
    pub(super) single_flight: &'a SingleFlight,
    pub(super) backlog: &'a Backlog,
    pub(super) attempts: &'a Attempts,
    pub(super) workers: &'a Workers,
}

impl Dispatcher {
    pub(super) const fn blob_handler(&mut self) -> BlobHandler<'_> {
        let Self { blobs, workers, clients, .. } = self;
        BlobHandler { blobs, workers, clients }
    }

    pub(super) const fn task_handler<'a>(&'a mut self, state: &'a State) -> TaskHandler<'a> {
        TaskHandler {
            state,
            config: &self.config,
            attempts: &self.attempts,
            backlog: &mut self.backlog,
            graph: &mut self.graph,
            single_flight: &mut self.single_flight,
            workers: &mut self.workers,
            records: &mut self.records,
            timers: &mut self.timers,
        }
    }

    pub(super) const fn attempt_handler<'a>(
        &'a mut self,
        now: Instant,
        state: &'a State,
    ) -> AttemptHandler<'a> {
        AttemptHandler {
            now,
            state,
            config: &self.config,
            attempts: &mut self.attempts,
            backlog: &mut self.backlog,
            graph: &mut self.graph,
            single_flight: &mut self.single_flight,
            workers: &mut self.workers,
            records: &mut self.records,
            timers: &mut self.timers,
            blobs: &mut self.blobs,
            task_messages: &mut self.task_messages,
            values: &mut self.values,
            recovery: &mut self.recovery,
            health: &mut self.health,
        }
    }

    pub(super) const fn placer<'a>(&'a self, now: Instant, state: &'a State) -> Placer<'a> {
        let Self { workers, backlog, attempts, blobs, graph, health, .. } = self;
        Placer {
            now,
            state,
            workers,
            backlog,
            attempts,
            blobs,
            graph,
            health,
            values: &self.values,
            leader_since: self.timers.started_at(),
        }
    }

    pub(super) const fn wait_search<'a>(&'a self, state: &'a State) -> WaitSearch<'a> {
        let Self { graph, single_flight, backlog, attempts, workers, .. } = self;
        WaitSearch { state, graph, single_flight, backlog, attempts, workers }
    }
}

impl AttemptHandler<'_> {
    pub(super) const fn task_handler(&mut self) -> TaskHandler<'_> {
        TaskHandler {
            state: self.state,
            config: self.config,
            attempts: self.attempts,
            backlog: self.backlog,
            graph: self.graph,
            single_flight: self.single_flight,
            workers: self.workers,
            records: self.records,
            timers: self.timers,
        }
    }
}

impl TaskHandler<'_> {
    pub(super) const fn wait_search(&self) -> WaitSearch<'_> {
        let Self { state, graph, single_flight, backlog, attempts, workers, .. } = self;
        WaitSearch { state, graph, single_flight, backlog, attempts, workers }
    }
}
