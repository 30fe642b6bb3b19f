//! Direct links that clients open to this worker's bulk endpoint. Each has a task on the thread that transfers chunks.

use std::collections::BTreeMap;

use allhands_agent::{AgentEvent, ClientEvent, JobClient};
use allhands_common::chain::chain;
use allhands_common::net::dial::{self, Event};
use allhands_common::net::endpoint::HANDSHAKE_DEADLINE;
use allhands_common::net::handshake::Applicant;
use allhands_common::net::link::Link;
use allhands_common::role::Role;
use allhands_common::wire::direct::{ClientToWorker, WorkerToClient};
use allhands_transfer::node::Transfer;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::outlet::Links;
use crate::session::link::BUILD;

/// Events that may wait for the worker's loop. Beyond that the links wait.
const EVENTS_MAX: usize = 64;

/// An event, with its client and the number of its link.
type LinkEvent = (JobClient, u64, Event<WorkerToClient, ClientToWorker>);

/// The worker loop's end of the links.
#[derive(Debug)]
pub(crate) struct ClientLinks {
    events: mpsc::Receiver<LinkEvent>,
    /// The number and the send queue of each client's newest link. The agent bounds what is queued.
    current: BTreeMap<JobClient, (u64, mpsc::UnboundedSender<WorkerToClient>)>,
    /// Aborted on drop.
    _accepting: JoinSet<()>,
}

impl ClientLinks {
    /// Accepts direct links on the connections of `transfer`. Must be called inside its runtime.
    pub(crate) fn start(transfer: Transfer) -> Self {
        let (tell, events) = mpsc::channel(EVENTS_MAX);
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut applicants = transfer.direct_links().await;
            drop(transfer);
            let (mut links, mut number) = (JoinSet::new(), 0);
            while let Some(applicant) = applicants.recv().await {
                while links.try_join_next().is_some() {}
                number += 1;
                links.spawn(serve(applicant, number, tell.clone()));
            }
        });
        Self { events, current: BTreeMap::new(), _accepting: accepting }
    }

    /// The next event for the agent, or `None` if no link can come any more. Cancel-safe.
    pub(crate) async fn next(&mut self, outlet: &Links) -> Option<AgentEvent> {
        loop {
            let (client, number, event) = self.events.recv().await?;
            let is_current = self.current.get(&client).is_some_and(|(its, _)| *its == number);
            let event = match event {
                Event::Up { out, version, .. } => {
                    outlet.set(&client, Some((out.clone(), version)));
                    self.current.insert(client.clone(), (number, out));
                    ClientEvent::Up
                }
                _ if !is_current => continue,
                Event::Received(ClientToWorker::Printed { stream }) => {
                    outlet.printed(&client, stream);
                    continue;
                }
                Event::Received(message) => ClientEvent::Received(message),
                Event::Down(down) => {
                    tracing::debug!(
                        job = %client.job,
                        cause = chain(&down),
                        "a direct connection from a client program ended"
                    );
                    self.current.remove(&client);
                    outlet.set(&client, None);
                    ClientEvent::Down
                }
            };
            return Some(AgentEvent::Client(client, event));
        }
    }

    pub(crate) fn send(&self, client: &JobClient, message: WorkerToClient) {
        if let Some((_, out)) = self.current.get(client) {
            // A closed link is reported by its own event.
            _ = out.send(message);
        }
    }
}

async fn serve(applicant: Applicant, number: u64, events: mpsc::Sender<LinkEvent>) {
    let peer = applicant.connection().peer().clone();
    let Ok(link) = applicant.welcome(BUILD).await else { return };
    let (sender, mut receiver) = link.split();
    let named = async {
        let owner = match peer.role {
            Role::Coordinator => match receiver.hear().await.ok()?? {
                ClientToWorker::From { owner } => owner,
                _ => return None,
            },
            Role::Client | Role::Admin | Role::Worker => peer.name,
        };
        let ClientToWorker::Job(job) = receiver.hear().await.ok()?? else { return None };
        Some(JobClient { job, owner })
    };
    let Ok(Some(client)) = timeout(HANDSHAKE_DEADLINE, named).await else {
        return tracing::debug!(
            "a client program connected directly, but did not identify its job"
        );
    };
    let tell = async |event| events.send((client.clone(), number, event)).await.is_ok();
    if let Some(down) = dial::serve(Link::join(sender, receiver), None, &tell).await {
        tell(Event::Down(down)).await;
    }
}
