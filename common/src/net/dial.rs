//! Keeps links to coordinators up by redialling, and runs the read and write loops of any link.
//!
//! A link's owner receives [`Event`]s and sends through an unbounded channel, so its event loop
//! never waits for the peer. Otherwise two ends that both wait to send would deadlock. The owner
//! must limit what it queues.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use super::access::{Purpose, Role};
use super::cause::CloseCode;
use super::connection::Connection;
use super::endpoint::{ConnectError, Endpoint, ExpectedPeer};
use super::handshake::{OpenError, open_link};
use super::host_port::HostPort;
use super::link::{Link, LinkError, LinkSender};
use super::log_throttle::LogThrottle;
use super::random;
use super::renewal::{RenewalReply, RenewalRequest};
use super::validity::Validity;
use crate::bulk::HasBulk;
use crate::chain::chain;
use crate::frame::Message;
use crate::id::CoordinatorId;
use crate::net::spawn::{BoxFuture, JoinSet};

/// How long one attempt to connect may take; a live coordinator takes a few milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial and the maximum pause between attempts. The initial pause is short, in case the
/// coordinator is just starting.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// How long a closing link may take to send its remaining messages.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a worker whose certificate is due for renewal checks whether it has a new one.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What happens on a link.
#[derive(Debug)]
pub enum Event<Out, In> {
    /// The link is up. Messages put into `out` are sent.
    Up {
        /// The dialled coordinator, if its certificate names an id.
        coordinator: Option<CoordinatorId>,
        /// The protocol version that both ends support.
        version: u16,
        out: UnboundedSender<Out>,
    },
    /// A message was received.
    Received(In),
    /// The link could not be opened, or has ended.
    Down(LinkDown),
}

/// Why a link has ended, or could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum LinkDown {
    #[error(
        "the peer closed the connection: it is shutting down, or is no longer the leading \
         coordinator"
    )]
    Ended,
    #[error(transparent)]
    Lost(#[from] LinkError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl LinkDown {
    /// Whether dialling the same address again can succeed without intervention.
    pub const fn retry_can_help(&self) -> bool {
        match self {
            // The link has worked before, so it may work again.
            Self::Ended | Self::Lost(_) => true,
            Self::Connect(error) => error.retry_can_help(),
            Self::Open(error) => error.retry_can_help(),
        }
    }

    /// The reason that the peer gave, if it closed because of a fatal error.
    pub fn fatal_error(&self) -> Option<&str> {
        match self {
            Self::Lost(LinkError::Lost { source, .. }) => source.fatal_error(),
            _ => None,
        }
    }
}

/// Dials one coordinator.
#[derive(Clone, Debug)]
pub struct Dialler {
    pub endpoint: Endpoint,
    pub address: HostPort,
    pub purpose: Purpose,
    /// This process's release and commit, which the peer writes to its log.
    pub build_version: &'static str,
}

impl Dialler {
    /// Makes one attempt to open a link. `Out` and `In` must be the message types of `purpose`.
    ///
    /// # Errors
    /// The attempt times out, the peer is not the expected one, or the link is refused.
    pub async fn dial<Out: Message, In: Message>(
        &self,
    ) -> Result<(Link<Out, In>, Connection), LinkDown> {
        let connection = self.connect().await?;
        let (link, _) = open_link(&connection, self.purpose, self.build_version).await?;
        Ok((link, connection))
    }

    fn connect(&self) -> BoxFuture<'_, Result<Connection, LinkDown>> {
        Box::pin(async move {
            let addresses = self.endpoint.resolve_host(&self.address).await?;
            let expected = ExpectedPeer { role: Role::Coordinator, name: None };
            Ok(connect(&self.endpoint, &addresses, expected, CONNECT_TIMEOUT).await?)
        })
    }

    /// Shows the coordinator each certificate that replaces `shown`, by a brief second connection.
    /// A worker's link outlives its certificate, so the coordinator would warn about the old one.
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
    fn show_renewals(&self, mut shown: Validity) -> BoxFuture<'_, Infallible> {
        Box::pin(async move {
            loop {
                sleep(RENEWAL_CHECK_INTERVAL).await;
                if SystemTime::now() < shown.renewal_due() {
                    continue;
                }
                let current = self.endpoint.identity().validity();
                if current == shown {
                    continue;
                }
                // Once a link is open, the coordinator has seen the certificate.
                let dialler = Self { purpose: Purpose::Renewal, ..self.clone() };
                if let Ok((_link, connection)) =
                    dialler.dial::<RenewalRequest, RenewalReply>().await
                {
                    connection.close(CloseCode::Done, "");
                    shown = current;
                }
            }
        })
    }

    /// Keeps a link up until `on_event` returns false. Logs outages, rate-limited by
    /// [`LogThrottle`], and recoveries.
    pub async fn keep_connected<Out, In, Fut>(&self, on_event: impl Fn(Event<Out, In>) -> Fut)
    where
        Out: Message + HasBulk,
        In: Message + HasBulk,
        Fut: Future<Output = bool>,
    {
        let name = self.address.name();
        let mut throttle = LogThrottle::default();
        let mut pause = RETRY_BACKOFF.0;
        loop {
            let shown = self.endpoint.identity().validity();
            let down = match self.dial().await {
                Ok((link, connection)) => {
                    let coordinator = parse_coordinator_id(&connection.peer().name);
                    drop(connection);
                    if throttle.clear() {
                        tracing::info!(coordinator = name, "reconnected");
                    }
                    pause = RETRY_BACKOFF.0;
                    let is_worker = self.purpose == Purpose::Worker;
                    let ended = tokio::select! {
                        ended = serve(link, coordinator, &on_event) => ended,
                        never = self.show_renewals(shown), if is_worker => match never {},
                    };
                    match ended {
                        Some(down) => down,
                        None => return,
                    }
                }
                Err(down) => down,
            };
            let cause = chain(&down);
            // A clean end needs no warning: a leader that steps down closes its links, but accepts
            // new ones at once.
            let has_ended = matches!(down, LinkDown::Ended);
            if !on_event(Event::Down(down)).await {
                return;
            }
            if !has_ended && throttle.should_log(&cause, Instant::now()) {
                tracing::warn!(coordinator = name, cause, "no connection to the coordinator");
            } else {
                tracing::debug!(coordinator = name, cause, "no connection to the coordinator");
            }
            sleep(with_jitter(pause)).await;
            pause = (2 * pause).min(RETRY_BACKOFF.1);
        }
    }
}

/// Between half and one and a half times `pause`, so that peers which lost their links together do
/// not dial together.
fn with_jitter(pause: Duration) -> Duration {
    random::bytes().map_or(pause, |[byte]| pause / 2 + pause * u32::from(byte) / 256)
}

/// Dials all `addresses` at once, and returns the first connection to the expected peer.
///
/// # Errors
/// All attempts time out, or reach the wrong peer. A wrong peer is reported in preference to a
/// timeout.
pub async fn connect(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    expected: ExpectedPeer<'_>,
    deadline: Duration,
) -> Result<Connection, ConnectError> {
    if let [address] = addresses {
        return endpoint.connect(*address, expected, deadline).await;
    }
    let mut dialling = JoinSet::new();
    for address in addresses.iter().copied() {
        let endpoint = endpoint.clone();
        let role = expected.role;
        let name = expected.name.map(str::to_owned);
        dialling.spawn(async move {
            let expected = ExpectedPeer { role, name: name.as_deref() };
            endpoint.connect(address, expected, deadline).await
        });
    }
    let weight = |error: &ConnectError| match error {
        // This error is the least informative, since no packet was even sent.
        ConnectError::Invalid { .. } => 0,
        error if error.retry_can_help() => 1,
        _ => 2,
    };
    let mut failed: Option<ConnectError> = None;
    while let Some(dialled) = dialling.join_next().await {
        // A panicked attempt counts as failed.
        let Ok(dialled) = dialled else { continue };
        match dialled {
            Ok(connection) => return Ok(connection),
            Err(error) => {
                let heavier = |other: &ConnectError| weight(&error) > weight(other);
                if failed.as_ref().is_none_or(heavier) {
                    failed = Some(error);
                }
            }
        }
    }
    Err(failed.unwrap_or(ConnectError::NoAddress))
}

/// Reads and writes until the link ends, and returns why. Returns `None` once the owner has dropped
/// the sender from [`Event::Up`]. If `on_event` returns false, the owner must also drop that
/// sender.
pub async fn serve<Out, In, Fut>(
    link: Link<Out, In>,
    coordinator: Option<CoordinatorId>,
    on_event: impl Fn(Event<Out, In>) -> Fut,
) -> Option<LinkDown>
where
    Out: Message + HasBulk,
    In: Message + HasBulk,
    Fut: Future<Output = bool>,
{
    let version = link.version();
    let (sender, mut receiver) = link.split();
    let (out, outgoing) = unbounded_channel();
    if !on_event(Event::Up { coordinator, version, out }).await {
        return None;
    }
    let reading = async {
        loop {
            match receiver.recv_message().await {
                Ok(Some(message)) => {
                    if !on_event(Event::Received(message)).await {
                        // Stop reading without returning, so that the writer still sends the queued
                        // messages.
                        pending::<()>().await;
                    }
                }
                Ok(None) => return Some(LinkDown::Ended),
                Err(error) => return Some(error.into()),
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        written = write_loop(sender, outgoing) => written.err().map(LinkDown::Lost),
    }
}

/// Sends queued messages, many per flush, until the channel is closed.
async fn write_loop<Out: Message + HasBulk>(
    mut sender: LinkSender<Out>,
    mut outgoing: UnboundedReceiver<Out>,
) -> Result<(), LinkError> {
    while let Some(message) = outgoing.recv().await {
        sender.feed_message(message).await?;
        while let Ok(message) = outgoing.try_recv() {
            sender.feed_message(message).await?;
        }
        sender.flush().await?;
    }
    // A peer that does not read must not block us.
    timeout(CLOSE_FLUSH_TIMEOUT, sender.finish()).await.unwrap_or(Ok(()))
}

/// Parses the coordinator's id from the end of its certificate name: `coordinator-2`, or `2`.
fn parse_coordinator_id(name: &str) -> Option<CoordinatorId> {
    let digits = name.rsplit(|letter: char| !letter.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinator_id_is_parsed_from_the_end_of_its_name() {
        assert_eq!(parse_coordinator_id("coordinator-12"), Some(CoordinatorId(12)));
        assert_eq!(parse_coordinator_id("3"), Some(CoordinatorId(3)));
        assert_eq!(parse_coordinator_id("main"), None);
    }
}
