//! One lasting link to the leader. Pages are too many and too large to be sent like other admin
//! requests, which go to all coordinators on new connections.

use std::time::Duration;

use allhands_common::net::connection::Connection;
use allhands_common::net::host_port::HostPort;
use allhands_common::net::link::{LinkReceiver, LinkSender};
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::cache_transfer::{TransferRequest, TransferResponse};
use anyhow::{Context, anyhow};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::operator::{AdminClient, AdminError, AdminLink, exchange};

/// How long one request may take. It may wait for a slow line, and then for an eviction.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(5);

/// How long a request is repeated after its first failure.
const RETRY_TIME: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request that costs nothing, and that only a leader answers.
const PROBE: AdminRequest = AdminRequest::TransferCache(TransferRequest::Locate(Vec::new()));

pub(super) struct LeaderLink<'a> {
    cluster: &'a AdminClient,
    open: Option<OpenLink>,
}

struct OpenLink {
    sender: LinkSender<AdminRequest>,
    receiver: LinkReceiver<AdminResponse>,
    _connection: Connection,
}

impl<'a> LeaderLink<'a> {
    pub(super) async fn connect(cluster: &'a AdminClient) -> Result<Self, AdminError> {
        Ok(Self { cluster, open: find_leader(cluster).await? })
    }

    /// Sends a request, again if the leader changes or is not ready for it.
    pub(super) async fn request(
        &mut self,
        request: TransferRequest,
    ) -> anyhow::Result<TransferResponse> {
        let mut first_failure = None;
        loop {
            if self.open.is_none() {
                self.open = find_leader(self.cluster).await?;
            }
            let error = match self.exchange(request.clone()).await {
                Ok(AdminResponse::TransferCache(TransferResponse::NotYet(why))) => anyhow!(why),
                Ok(AdminResponse::TransferCache(response)) => return Ok(response),
                Ok(AdminResponse::Refused(why)) => return Err(AdminError::Refused { why }.into()),
                other => {
                    self.open = None;
                    let cause = other.err().unwrap_or_else(|| anyhow!("it has stepped down"));
                    cause.context("lost contact with the leader (see `allhands status`)")
                }
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIME {
                return Err(error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn exchange(&mut self, request: TransferRequest) -> anyhow::Result<AdminResponse> {
        let link = self.open.as_mut().context("it accepts no connection")?;
        let round_trip = async {
            link.sender.feed_message(AdminRequest::TransferCache(request)).await?;
            link.sender.flush().await?;
            link.receiver.recv_message().await?.context("it has closed the connection")
        };
        timeout(RESPONSE_TIMEOUT, round_trip).await.context("it does not answer")?
    }
}

/// Returns `None` if the leader was lost just after it had answered.
async fn find_leader(cluster: &AdminClient) -> Result<Option<OpenLink>, AdminError> {
    // This waits for a leader, and explains if there is none.
    cluster.request(&PROBE).await?;
    let AdminResponse::Members(members) = cluster.request(&AdminRequest::Members).await? else {
        return Err(AdminError::Unexpected);
    };
    let listed = members.coordinators.iter().filter_map(|one| HostPort::new(&one.address).ok());
    let mut probes = JoinSet::new();
    for dialler in cluster.diallers(listed) {
        probes.spawn(async move {
            let (mut link, _connection): (AdminLink, _) = dialler.dial().await.ok()?;
            let leads =
                matches!(exchange(&mut link, PROBE).await, Ok(AdminResponse::TransferCache(_)));
            let (sender, receiver) = link.split();
            leads.then_some(OpenLink { sender, receiver, _connection })
        });
    }
    while let Some(probe) = probes.join_next().await {
        if let Ok(Some(link)) = probe {
            return Ok(Some(link));
        }
    }
    Ok(None)
}
