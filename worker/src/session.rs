//! Links to the coordinators, and which of them leads.
//!
//! A worker keeps a link to *every* coordinator, so that any live one can announce a new leader at once.
//! Waiting for a dead leader's connection to time out would stall the cluster for too long. The worker
//! registers only with the leader of the highest term.

mod follow;
mod link;

use std::collections::BTreeMap;
use std::time::Duration;

use allhands_common::chain::chain;
use allhands_common::net::dial::Event;
use allhands_common::net::endpoint::Endpoint;
use allhands_common::net::link::Link;
use allhands_common::net::place::Place;
use allhands_common::net::roster::{Roster, Turnover};
use allhands_common::wire::members::Members;
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::AgentEvent;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use follow::{Follow, Turn};
use link::LinkEvent;

/// Link events that may wait for the worker's loop. Beyond that the links wait.
const NEWS_MAX: usize = 256;

/// How long links may take to close gracefully.
const END_MAX: Duration = Duration::from_secs(1);

/// The worker's end of a link.
pub type WorkerLink = Link<FromWorker, ToWorker>;

/// Where the coordinators are.
#[derive(Debug)]
pub enum Coordinators {
    /// In other processes.
    Remote {
        /// The endpoint of this worker.
        endpoint: Endpoint,
        /// The addresses of all coordinators.
        places: Vec<Place>,
    },
    /// In this process: an embedded cluster.
    Embedded(WorkerLink),
}

/// One of the links, by its index in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer(pub(crate) usize);

/// A worker's links to all coordinators.
#[derive(Debug)]
pub(crate) struct Session {
    follow: Follow,
    /// The send queue of each link. Unbounded, but a worker's messages are limited by the work that it was given: heartbeats,
    /// and one report for each outcome that it still keeps.
    outs: BTreeMap<Peer, UnboundedSender<FromWorker>>,
    events: mpsc::Receiver<LinkEvent>,
    /// `None` in an embedded cluster.
    dialled: Option<Dialled>,
    /// Coordinators that refuse this worker for good, with their reasons.
    refusals: BTreeMap<Peer, String>,
    /// The links' tasks, aborted on drop.
    tasks: JoinSet<()>,
}

/// The remote coordinators, and the means to dial further ones.
#[derive(Debug)]
struct Dialled {
    roster: Roster,
    endpoint: Endpoint,
    news: mpsc::Sender<LinkEvent>,
    /// The links' tasks, by link number.
    keepers: Vec<AbortHandle>,
}

impl Dialled {
    fn keep(&mut self, number: usize, place: Place, tasks: &mut JoinSet<()>) {
        let (endpoint, news) = (self.endpoint.clone(), self.news.clone());
        self.keepers.push(tasks.spawn(link::keep(Peer(number), endpoint, place, news)));
    }
}

/// What the session tells the worker's loop.
#[derive(Debug)]
pub(crate) enum News {
    /// There is a leader to register with, or not any more.
    Turn(Turn),
    /// A message from the leader.
    Said(ToWorker),
    /// All coordinators refuse this worker for good, for these reasons.
    Refused(Vec<String>),
}

impl Session {
    /// Starts the links.
    pub(crate) fn start(coordinators: Coordinators) -> Self {
        let (news, events) = mpsc::channel(NEWS_MAX);
        let mut tasks = JoinSet::new();
        let dialled = match coordinators {
            Coordinators::Embedded(own) => {
                tasks.spawn(link::serve(Peer(0), own, news));
                None
            }
            Coordinators::Remote { endpoint, places } => {
                let roster = Roster::new(&places);
                let mut dialled = Dialled { roster, endpoint, news, keepers: Vec::new() };
                for (number, place) in places.into_iter().enumerate() {
                    dialled.keep(number, place, &mut tasks);
                }
                Some(dialled)
            }
        };
        Self {
            follow: Follow::default(),
            outs: BTreeMap::new(),
            events,
            dialled,
            refusals: BTreeMap::new(),
            tasks,
        }
    }

    /// The next event, or `None` once all links have ended for good. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<News> {
        loop {
            let event = self.events.recv().await?;
            if let Some(news) = self.hear(event) {
                return Some(news);
            }
        }
    }

    /// The next event, if one is ready.
    pub(crate) fn try_next(&mut self) -> Option<News> {
        loop {
            let event = self.events.try_recv().ok()?;
            if let Some(news) = self.hear(event) {
                return Some(news);
            }
        }
    }

    /// Sends `message` to the leader. Without a leader it is dropped: everything important is resent to the next one, with the
    /// registration or after it.
    pub(crate) fn send(&self, message: FromWorker) {
        let out = self.follow.current().and_then(|peer| self.outs.get(&peer));
        if out.is_some_and(|out| out.send(message).is_err()) {
            tracing::debug!("the link to the leader is ending");
        }
    }

    /// Whether there is a leader to talk to.
    pub(crate) fn has_leader(&self) -> bool {
        self.follow.current().is_some()
    }

    /// Closes the links gracefully, so that queued messages still arrive.
    pub(crate) async fn end(self) {
        let Self { outs, events, mut tasks, .. } = self;
        drop((outs, events));
        _ = timeout(END_MAX, async { while tasks.join_next().await.is_some() {} }).await;
    }

    fn hear(&mut self, (peer, event): LinkEvent) -> Option<News> {
        // A late event of a removed link.
        if self.dialled.as_ref().is_some_and(|dialled| !dialled.roster.has(peer.0)) {
            return None;
        }
        let turn = match event {
            Event::Up { coordinator, out } => {
                let dialled = self.dialled.as_mut().zip(coordinator);
                let double = dialled.and_then(|(dialled, id)| dialled.roster.met(peer.0, id));
                if double == Some(peer.0) {
                    return self.end_link(peer).map(News::Turn);
                }
                self.refusals.remove(&peer);
                self.outs.insert(peer, out);
                let turn = self.follow.up(peer, coordinator);
                double.and_then(|double| self.end_link(Peer(double))).or(turn)
            }
            Event::Down(down) => {
                self.outs.remove(&peer);
                if down.retry_can_help() {
                    self.refusals.remove(&peer);
                } else {
                    self.refusals.insert(peer, chain(&down));
                }
                let links = self.dialled.as_ref().map_or(1, |dialled| dialled.roster.count());
                if self.refusals.len() == links {
                    return Some(News::Refused(self.refusals.values().cloned().collect()));
                }
                self.follow.down(peer)
            }
            Event::Said(ToWorker::Leader { term, leader }) => self.follow.leader(term, leader),
            Event::Said(ToWorker::Members(members)) => self.learn(&members),
            Event::Said(message) => {
                return (self.follow.current() == Some(peer)).then_some(News::Said(message));
            }
        };
        turn.map(News::Turn)
    }
}

impl Session {
    /// Dials new coordinators, and drops the links to removed ones.
    fn learn(&mut self, members: &Members) -> Option<Turn> {
        let dialled = self.dialled.as_mut()?;
        let Turnover { come, gone } = dialled.roster.learn(members);
        for (number, place) in come {
            dialled.keep(number, place, &mut self.tasks);
        }
        gone.into_iter().filter_map(|number| self.end_link(Peer(number))).last()
    }

    fn end_link(&mut self, peer: Peer) -> Option<Turn> {
        if let Some(keeper) = self.dialled.as_ref().and_then(|dialled| dialled.keepers.get(peer.0))
        {
            keeper.abort();
        }
        self.outs.remove(&peer);
        self.refusals.remove(&peer);
        self.follow.down(peer)
    }
}

impl From<Turn> for AgentEvent {
    fn from(turn: Turn) -> Self {
        match turn {
            Turn::Connected(term) => Self::Connected { term },
            Turn::Disconnected => Self::Disconnected,
        }
    }
}
