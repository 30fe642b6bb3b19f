//! Coordinator to coordinator over QUIC: three connections a peer, so that bulk never delays a
//! heartbeat, and on each as many links as there are calls in flight, one call a link at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use allhands_common::bulk::{Bulk, Carries};
use allhands_common::caching::CacheKey;
use allhands_common::chain::chain;
use allhands_common::frame::{Kind, Message};
use allhands_common::id::{CoordinatorId, LogIndex};
use allhands_common::net::access::{Purpose, Role};
use allhands_common::net::cause::Cause;
use allhands_common::net::connection::Connection;
use allhands_common::net::dial;
use allhands_common::net::endpoint::{Endpoint, Expected};
use allhands_common::net::handshake::open_link;
use allhands_common::net::link::Link;
use allhands_common::net::place::{self, Place};
use allhands_common::program::{Piece, ProgramId};
use allhands_common::wire::admin::{Answer, OwnView, Question};
use allhands_common::wire::members::Members;
use allhands_history::{FileId, Listed};
use allhands_server::peers::{Asked, Peers, name_of};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::BUILD;
use crate::raft::message::{PeerReply, PeerRequest};
use crate::raft::standing::Standing;
use crate::raft::transport::{Lane, PeerError, PeerTransport};
use crate::raft::types::{Member, NodeId};
use crate::silence::Silence;

#[cfg(test)]
mod tests;

/// Longest wait for a connection to another coordinator.
const CONNECT_DEADLINE: Duration = Duration::from_millis(500);

/// How long an answer is taken that comes too late for its call.
const LATE_MAX: Duration = Duration::from_secs(1);

/// How long a piece of a program may take: for the first, all of it is hashed.
const PROGRAM_DEADLINE: Duration = Duration::from_secs(5);

/// How long a page of cached results may take: who is asked may have much to write first.
const RESULTS_DEADLINE: Duration = Duration::from_secs(5);

/// How long a coordinator may take to say how its log stands: one that leads asks a majority.
const STANDING_DEADLINE: Duration = Duration::from_secs(2);

/// How long a question for the history or the pages may take.
const ASIDE_DEADLINE: Duration = Duration::from_secs(2);

/// What one coordinator asks of another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerFrame {
    /// About the log.
    Log { request: PeerRequest, bulk: Bulk },
    /// A piece of a program.
    Program { program: ProgramId, piece: Piece },
    /// Cached results behind a key.
    Results { from: Bound<CacheKey> },
    /// Its log is empty: how does the other's stand?
    Standing,
    /// Who the coordinators are, as the other one knows it.
    Members,
    /// How the other one takes part.
    Own,
    /// The files of its history.
    HistoryFiles,
    /// The next bytes of one of them.
    HistoryTail { file: FileId, offset: u64 },
    /// What somebody of this name asks on the pages of the asking coordinator.
    Ask { name: String, question: Question },
}

/// The reply.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerFrameBack {
    Log(PeerReply),
    /// The piece; or it is not here.
    Program(Option<Bulk>),
    /// A page of them, and the last entry that was applied; or they cannot be read.
    Results(Option<(LogIndex, Bulk)>),
    Standing(Standing),
    Members(Members),
    Own(OwnView),
    HistoryFiles(Vec<Listed>),
    HistoryTail(Bulk),
    Answer(Answer),
}

impl Message for PeerFrame {
    const KIND: Kind = Kind::PeerRequest;
}

impl Message for PeerFrameBack {
    const KIND: Kind = Kind::PeerReply;
}

impl Carries for PeerFrame {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Log { bulk, .. } => visit(bulk),
            Self::Program { .. }
            | Self::Results { .. }
            | Self::Standing
            | Self::Members
            | Self::Own
            | Self::HistoryFiles
            | Self::HistoryTail { .. }
            | Self::Ask { .. } => {}
        }
    }
}

impl Carries for PeerFrameBack {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        match self {
            Self::Program(Some(bulk))
            | Self::Results(Some((_, bulk)))
            | Self::HistoryTail(bulk) => visit(bulk),
            Self::Program(None)
            | Self::Results(None)
            | Self::Log(_)
            | Self::Standing(_)
            | Self::Members(_)
            | Self::Own(_)
            | Self::HistoryFiles(_)
            | Self::Answer(_) => {}
        }
    }
}

type PeerLink = Link<PeerFrame, PeerFrameBack>;

/// The links to the other coordinators.
#[derive(Debug)]
pub(crate) struct QuicPeers {
    endpoint: Endpoint,
    /// Where this process listens, and dials from.
    listen: IpAddr,
    /// Where those are that this process was started with. What people say at a start is newer than what they said when they
    /// founded the cluster.
    given: BTreeMap<NodeId, Place>,
    /// Where the others are, by the log.
    learned: Mutex<BTreeMap<NodeId, Place>>,
    /// Whether another coordinator has said that this one was removed.
    removed: watch::Sender<bool>,
    lanes: Arc<Lanes>,
    /// What each other one spoke on the last link.
    protocols: Arc<Mutex<BTreeMap<NodeId, u16>>>,
    /// Who does not answer: openraft asks ten times a second, and is not asked to log it.
    silence: Mutex<Silence>,
}

/// A connection that is there or on its way; clones wait for the same one. Or why there is none.
type Dialling = Shared<BoxFuture<'static, Result<Connection, Arc<str>>>>;

type Lanes = Mutex<BTreeMap<(NodeId, Lane), Way>>;

/// The connection of one lane, and its links that no call uses.
#[derive(Debug)]
struct Way {
    connection: Dialling,
    idle: Vec<PeerLink>,
}

impl QuicPeers {
    pub(crate) fn new(endpoint: Endpoint, listen: IpAddr, given: BTreeMap<NodeId, Place>) -> Self {
        Self {
            endpoint,
            listen,
            given,
            learned: Mutex::default(),
            removed: watch::Sender::new(false),
            lanes: Arc::default(),
            protocols: Arc::default(),
            silence: Mutex::default(),
        }
    }

    /// Where a coordinator is that this process may not have been started with.
    pub(crate) fn learn_place(&self, node: NodeId, place: &str) {
        let mut learned = self.learned.lock().unwrap_or_else(PoisonError::into_inner);
        if learned.get(&node).is_none_or(|known| known.name() != place)
            && let Ok(place) = Place::new(place)
        {
            learned.insert(node, place);
        }
    }

    /// Learns where the coordinators are that come later, as long as the log speaks of them.
    pub(crate) async fn follow(&self, mut members: watch::Receiver<Members>) {
        loop {
            let known = members.borrow_and_update().clone();
            known.all.iter().for_each(|one| self.learn_place(one.coordinator.0, &one.place));
            if members.changed().await.is_err() {
                return;
            }
        }
    }

    fn place(&self, node: NodeId) -> Option<Place> {
        let learned =
            || self.learned.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned();
        self.given.get(&node).cloned().or_else(learned)
    }

    /// Waits until another coordinator says that this one was removed from the cluster.
    pub(crate) async fn removed(&self) {
        // The sender is here.
        _ = self.removed.subscribe().wait_for(|removed| *removed).await;
    }

    /// The newest protocol that this coordinator and `node` speak; `None` if they have not spoken yet.
    pub(crate) fn protocol(&self, node: NodeId) -> Option<u16> {
        self.protocols.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied()
    }

    /// Logs who does not answer, from time to time, and who does again.
    fn note(&self, node: NodeId, lane: Lane, answered: Result<(), &PeerError>) {
        let mut silence = self.silence.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        match answered {
            Ok(()) => {
                if silence.answered(node, lane, now) {
                    tracing::info!(coordinator = node, "answers again");
                }
            }
            Err(error) => {
                if silence.failed(node, lane, now) {
                    tracing::warn!(coordinator = node, cause = chain(error), "does not answer");
                }
            }
        }
    }

    /// The connection of a lane, and a link on it that no call uses, if there is one.
    fn way(&self, node: NodeId, lane: Lane) -> (Dialling, Option<PeerLink>) {
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        // One that has failed, or has ended, is dialled again.
        lanes.retain(|_, way| match way.connection.peek() {
            Some(Ok(connection)) => {
                let closed = connection.close_cause();
                if closed.as_ref().is_some_and(Cause::is_revocation) {
                    self.removed.send_replace(true);
                }
                closed.is_none()
            }
            Some(Err(_)) => false,
            None => true,
        });
        let way = lanes.entry((node, lane)).or_insert_with(|| self.dial(node));
        (way.connection.clone(), way.idle.pop())
    }

    /// Dials, whatever becomes of the call that needs it: a name server, or a long way, may take longer than a heartbeat
    /// waits.
    fn dial(&self, node: NodeId) -> Way {
        let (endpoint, place, listen) = (self.endpoint.clone(), self.place(node), self.listen);
        let dialling = async move {
            let place = place.ok_or("no address is known")?;
            let text = |error: &dyn std::error::Error| Arc::from(chain(error));
            let addresses = place.addresses().await.map_err(|error| text(&error))?;
            let addresses = place::reached_from(listen, addresses);
            let name = name_of(CoordinatorId(node));
            let expected = Expected { role: Role::Coordinator, name: Some(&name) };
            let connecting = dial::connect(&endpoint, &addresses, expected, CONNECT_DEADLINE);
            connecting.await.map_err(|error| text(&error))
        };
        let connection = dialling.boxed().shared();
        tokio::spawn(connection.clone());
        Way { connection, idle: Vec::new() }
    }
}

impl Peers for QuicPeers {
    fn program(&self, of: CoordinatorId, program: ProgramId, piece: Piece) -> Asked<'_, Bytes> {
        let asked = async move {
            let frame = PeerFrame::Program { program, piece };
            match self.exchange(of.0, Lane::Snapshot, frame, PROGRAM_DEADLINE).await? {
                PeerFrameBack::Program(piece) => Ok(piece.map(|piece| piece.bytes)),
                _ => Err(unlike(of.0).into()),
            }
        };
        asked.boxed()
    }

    fn results(&self, of: CoordinatorId, from: Bound<CacheKey>) -> Asked<'_, (LogIndex, Bytes)> {
        let asked = async move {
            let frame = PeerFrame::Results { from };
            match self.exchange(of.0, Lane::Snapshot, frame, RESULTS_DEADLINE).await? {
                PeerFrameBack::Results(results) => {
                    Ok(results.map(|(applied, page)| (applied, page.bytes)))
                }
                _ => Err(unlike(of.0).into()),
            }
        };
        asked.boxed()
    }
}

impl QuicPeers {
    /// How the log of `node` stands; `None` if it does not answer.
    pub(crate) async fn standing(&self, node: NodeId) -> Option<Standing> {
        let asking = self.exchange(node, Lane::Snapshot, PeerFrame::Standing, STANDING_DEADLINE);
        match asking.await {
            Ok(PeerFrameBack::Standing(standing)) => Some(standing),
            _ => None,
        }
    }

    /// Who the coordinators are, as `node` knows it; `None` if it does not answer.
    pub(crate) async fn members(&self, node: NodeId) -> Option<Members> {
        let asking = self.exchange(node, Lane::Snapshot, PeerFrame::Members, STANDING_DEADLINE);
        match asking.await {
            Ok(PeerFrameBack::Members(members)) => Some(members),
            _ => None,
        }
    }

    /// How `node` takes part.
    ///
    /// # Errors
    /// It does not answer.
    pub(crate) async fn own(&self, node: NodeId) -> Result<OwnView, PeerError> {
        let asking = self.exchange(node, Lane::Snapshot, PeerFrame::Own, STANDING_DEADLINE);
        match asking.await? {
            PeerFrameBack::Own(own) => Ok(own),
            _ => Err(unlike(node)),
        }
    }

    /// Asks something that only people wait for: that `node` does not answer is not worth a line of the log.
    pub(crate) async fn aside(&self, node: NodeId, frame: PeerFrame) -> Option<PeerFrameBack> {
        self.ask(node, Lane::Snapshot, frame, ASIDE_DEADLINE).await.ok()
    }

    /// Says something, waits for the reply, and notes whether it came.
    async fn exchange(
        &self,
        node: NodeId,
        lane: Lane,
        frame: PeerFrame,
        ttl: Duration,
    ) -> Result<PeerFrameBack, PeerError> {
        let answered = self.ask(node, lane, frame, ttl).await;
        self.note(node, lane, answered.as_ref().map(|_| ()));
        answered
    }

    async fn ask(
        &self,
        node: NodeId,
        lane: Lane,
        frame: PeerFrame,
        ttl: Duration,
    ) -> Result<PeerFrameBack, PeerError> {
        let no_answer = move |cause: String| PeerError::NoAnswer { node, cause };
        let unreachable =
            move |cause: &str| PeerError::Unreachable { node, cause: cause.to_owned() };
        let (dialling, idle) = self.way(node, lane);
        let (lanes, protocols) = (Arc::clone(&self.lanes), Arc::clone(&self.protocols));
        let exchange = async move {
            let connection = dialling.await.map_err(|cause| unreachable(&cause))?;
            let link = match idle {
                Some(link) => link,
                None => {
                    let opened = open_link(&connection, Purpose::Peer, BUILD).await;
                    let (link, _) = opened.map_err(|error| unreachable(&chain(&error)))?;
                    let mut protocols = protocols.lock().unwrap_or_else(PoisonError::into_inner);
                    protocols.insert(node, link.version());
                    link
                }
            };
            let (mut sender, mut receiver) = link.split();
            let said = async {
                sender.say(frame).await?;
                sender.flush().await?;
                receiver.hear().await
            };
            match said.await {
                Ok(Some(reply)) => {
                    let mut lanes = lanes.lock().unwrap_or_else(PoisonError::into_inner);
                    if let Some(way) = lanes.get_mut(&(node, lane)) {
                        way.idle.push(Link::join(sender, receiver));
                    }
                    Ok(reply)
                }
                Ok(None) => Err(no_answer("it ended the link".into())),
                Err(error) => Err(no_answer(chain(&error))),
            }
        };
        let mut exchange = Box::pin(exchange);
        match tokio::time::timeout(ttl, &mut exchange).await {
            Ok(answered) => answered,
            Err(_) => {
                // Its link is free when the answer has come. Over a long way a heartbeat has no time to open another.
                tokio::spawn(tokio::time::timeout(LATE_MAX, exchange));
                Err(no_answer(format!("nothing within {} ms", ttl.as_millis())))
            }
        }
    }
}

fn unlike(node: NodeId) -> PeerError {
    PeerError::NoAnswer { node, cause: "it answers another question".into() }
}

impl PeerTransport for QuicPeers {
    fn learn(&self, node: NodeId, member: &Member) {
        self.learn_place(node, &member.place());
    }

    async fn call(
        &self,
        node: NodeId,
        lane: Lane,
        request: PeerRequest,
        bulk: Bytes,
        ttl: Duration,
    ) -> Result<PeerReply, PeerError> {
        let frame = PeerFrame::Log { request, bulk: bulk.into() };
        match self.exchange(node, lane, frame, ttl).await? {
            PeerFrameBack::Log(reply) => Ok(reply),
            _ => Err(unlike(node)),
        }
    }
}
