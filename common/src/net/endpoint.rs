//! A process's QUIC endpoint, which accepts and dials connections.
//!
//! quinn's driver task runs on the tokio runtime in which the endpoint was bound. The only state
//! that survives a crash is the identity's `reset.key`. A restarted process uses that key to send
//! stateless resets, so peers learn at once that their connections are gone.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{ClientConfig, EndpointConfig, ServerConfig};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::access::Role;
use super::cause::{Cause, CloseCode};
use super::connection::Connection;
use super::host_port::HostPort;
use super::identity::Identity;
use super::join::JoinerConnection;
use super::peer::PeerIdentityError;
use super::transport::{self, TrafficClass};
use super::tunnel::{Gateway, Tunnel};
use super::{peer, reset, tls};
use crate::net::spawn::BoxFuture;

mod error;
mod fresh_ports;
mod sockets;

pub use super::tls::TlsError;
pub use error::{AcceptError, BindError, ConnectError};
use fresh_ports::FreshPorts;
use sockets::Sockets;
pub(super) use sockets::udp_socket;

/// The time in which closed connections send their last packet. They do that at their next turn.
const NOTICE_TIME: Duration = Duration::from_millis(2);

/// The maximum number of listening sockets for blob transfers. Each carries about 4 Gbit/s.
pub const BULK_SOCKETS_MAX: usize = 8;

/// The maximum number of handshakes in progress. Further connections are refused at once, which
/// costs one packet.
pub const HANDSHAKES_MAX: usize = 256;

/// With this many handshakes in progress, a new peer must first prove that it owns its address
/// (QUIC Retry).
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// The limits on connection attempts that wait for [`Endpoint::accept`]: their number, and their
/// total bytes.
const ACCEPT_BACKLOG_MAX: usize = 256;
const ACCEPT_BACKLOG_BYTES_MAX: u64 = 1 << 20;

/// A handshake that takes longer is given up.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval between stateless resets. Short, because a restarted coordinator has thousands
/// of peers to tell.
const STATELESS_RESET_INTERVAL: Duration = Duration::from_millis(1);

/// How long a dial waits for a response over UDP before it also tries an SSH tunnel. This is enough
/// for a round trip to another continent.
const UDP_HEAD_START: Duration = Duration::from_millis(300);

/// A redial of a peer that has just responded times out after two round trips plus this margin.
const REDIAL_MARGIN: Duration = Duration::from_millis(100);

/// Accepts and dials connections. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Endpoint {
    sockets: Arc<Sockets>,
    fresh_ports: Arc<FreshPorts>,
    /// The SSH tunnel for networks that block UDP. `None` if no gateway is configured.
    tunnel: Option<Arc<Tunnel>>,
    client_config: ClientConfig,
    identity: Identity,
    traffic_class: TrafficClass,
    idle_timeout: Duration,
    accepts_joiners: bool,
    handshake_permits: Arc<Semaphore>,
}

/// The peer that a dialler expects.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedPeer<'a> {
    /// The role, checked in the TLS handshake.
    pub role: Role,
    /// The peer's name, if a specific one is needed (a Raft node, a holder of chunks).
    pub name: Option<&'a str>,
}

impl Endpoint {
    /// Binds `address`, where port 0 picks any free port. The endpoint authenticates with
    /// `identity`. Must be called inside a tokio runtime.
    ///
    /// There is no way to bind without an identity: see [`net`](super).
    pub fn bind(identity: Identity, address: SocketAddr) -> Result<Self, BindError> {
        Self::bind_for(TrafficClass::Control, identity, address)
    }

    /// Like [`Self::bind`], but for blob transfers. This endpoint has larger windows and a separate
    /// port, so that transfers never delay control traffic. A multi-threaded runtime gets one
    /// socket per thread on that port.
    pub fn bind_bulk(identity: Identity, address: SocketAddr) -> Result<Self, BindError> {
        Self::bind_for(TrafficClass::Bulk, identity, address)
    }

    fn bind_for(
        traffic_class: TrafficClass,
        identity: Identity,
        address: SocketAddr,
    ) -> Result<Self, BindError> {
        let failed = |source| BindError::Socket { address, source };
        let provider = tls::crypto_provider();

        let mut config = EndpointConfig::new(reset::token_key(identity.reset_key()));
        let random = provider.secure_random;
        config.cid_generator(move || Box::new(reset::RandomConnectionIds(random)));
        config.min_reset_interval(STATELESS_RESET_INTERVAL);
        config
            .max_udp_payload_size(transport::UDP_PAYLOAD_BYTES_MAX)
            .map_err(|source| BindError::Config { source })?;

        let count = match traffic_class {
            TrafficClass::Control => 1,
            TrafficClass::Bulk => Handle::current().metrics().num_workers().min(BULK_SOCKETS_MAX),
        };
        let sockets = Arc::new(Sockets::bind(&config, address, count).map_err(failed)?);
        let fresh_ports = Arc::new(FreshPorts::new(config.clone(), address));
        // Warnings are dropped here, because the code that loaded the identity has already shown
        // them.
        let gateways = Gateway::load_all(&identity, drop);
        let tunnel = (!gateways.is_empty()).then(|| Tunnel::new(config, gateways).map(Arc::new));
        let tunnel = tunnel.transpose().map_err(failed)?;
        let crypto = tls::client(&identity).map_err(|source| BindError::Tls { source })?;
        let client_config = ClientConfig::new(Arc::new(crypto));
        let handshake_permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        let idle_timeout = transport::IDLE_TIMEOUT;
        let accepts_joiners = false;
        Self {
            sockets,
            fresh_ports,
            tunnel,
            client_config,
            identity,
            traffic_class,
            idle_timeout,
            accepts_joiners,
            handshake_permits,
        }
        .apply_config()
    }

    /// Sets the idle timeout (1.5 s by default), for machines that may stall for longer, such as a
    /// busy test machine. The peer's timeout applies if it is shorter. Call this before the
    /// endpoint is used or cloned.
    ///
    /// # Errors
    /// TLS cannot use the identity.
    pub fn with_idle_timeout(mut self, idle_timeout: Duration) -> Result<Self, BindError> {
        self.idle_timeout = idle_timeout;
        self.apply_config()
    }

    /// Makes the endpoint also accept *joiners*: machines that have no certificate yet and want to
    /// [join](super::join). [`PendingConnection::establish_or_join`] tells them from peers. Call
    /// this before the endpoint is used or cloned, and never on a bulk endpoint.
    ///
    /// # Errors
    /// TLS cannot use the identity.
    pub fn open_to_joiners(mut self) -> Result<Self, BindError> {
        self.accepts_joiners = true;
        self.apply_config()
    }

    fn apply_config(mut self) -> Result<Self, BindError> {
        let unusable = |source| BindError::Tls { source };
        let transport = Arc::new(transport::config(self.traffic_class, self.idle_timeout));
        let (crypto, server_transport) = match self.accepts_joiners {
            true => (
                tls::server_with_joiners(&self.identity),
                transport::config_for_joiners(self.idle_timeout),
            ),
            false => (tls::server(&self.identity), Arc::clone(&transport)),
        };
        let mut server = ServerConfig::with_crypto(Arc::new(crypto.map_err(unusable)?));
        server
            .transport_config(server_transport)
            .migration(false)
            .max_incoming(ACCEPT_BACKLOG_MAX)
            .incoming_buffer_size_total(ACCEPT_BACKLOG_BYTES_MAX);
        self.client_config.transport_config(transport);
        for one in &self.sockets.accepting {
            one.set_server_config(Some(server.clone()));
        }
        Ok(self)
    }

    /// Binds any port, for dialling `targets`. The socket is dual-stack if a target may have an
    /// IPv6 address and this machine supports IPv6. Must be called inside a tokio runtime.
    pub fn bind_to_dial(identity: Identity, targets: &[HostPort]) -> Result<Self, BindError> {
        Self::bind_to_dial_for(TrafficClass::Control, identity, targets)
    }

    /// Like [`Self::bind_to_dial`], but for blob transfers with nodes in the same network as
    /// `targets`.
    pub fn bind_bulk_to_dial(identity: Identity, targets: &[HostPort]) -> Result<Self, BindError> {
        Self::bind_to_dial_for(TrafficClass::Bulk, identity, targets)
    }

    fn bind_to_dial_for(
        traffic: TrafficClass,
        identity: Identity,
        targets: &[HostPort],
    ) -> Result<Self, BindError> {
        if targets.iter().any(HostPort::may_be_ipv6) {
            let any = (Ipv6Addr::UNSPECIFIED, 0).into();
            let both = Self::bind_for(traffic, identity.clone(), any);
            if !matches!(both, Err(BindError::Socket { .. })) {
                return both;
            }
        }
        Self::bind_for(traffic, identity, (Ipv4Addr::UNSPECIFIED, 0).into())
    }

    /// The identity of this process.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The address in use, with the port that the system chose for port 0.
    pub fn local_address(&self) -> Result<SocketAddr, BindError> {
        self.sockets.accepting[0].local_addr().map_err(|source| BindError::Address { source })
    }

    /// Waits for any SSH login in progress. If a tunnel is open, returns when it was opened, and
    /// its gateway.
    pub async fn wait_for_tunnel(&self) -> Option<(Instant, Gateway)> {
        self.tunnel.as_ref()?.wait_for_login().await
    }

    /// The SSH gateway, if the latest successful dial went through the tunnel. An open tunnel alone
    /// does not show that UDP is blocked, because dialling a dead peer also opens the tunnel.
    pub async fn gateway_in_use(&self) -> Option<Gateway> {
        self.tunnel
            .as_ref()
            .filter(|tunnel| tunnel.was_last_dial_tunnelled.load(Ordering::Relaxed))?;
        self.wait_for_tunnel().await.map(|(_, gateway)| gateway)
    }

    /// Resolves a host name on this machine or, if that fails, on an SSH gateway.
    pub(super) async fn resolve_host(
        &self,
        place: &HostPort,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        // If the gateway has resolved this name before, ask there first: the local lookup may take
        // seconds to fail.
        if let Some(tunnel) =
            self.tunnel.as_ref().filter(|tunnel| tunnel.has_resolved(place.name()))
        {
            let found = tunnel.lookup(place.name()).await;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        match (place.addresses().await, &self.tunnel) {
            (Err(unknown), Some(tunnel)) => {
                tunnel.open().await.map_err(|cause| ConnectError::Tunnel { cause })?;
                let found = tunnel.lookup(place.name()).await;
                if found.is_empty() { Err(unknown.into()) } else { Ok(found) }
            }
            (found, _) => Ok(found?),
        }
    }

    /// Dials `address`, and checks that the peer belongs to our cluster and has the expected role.
    /// If there are gateways and UDP gets no response, it dials through a [tunnel](super::tunnel)
    /// too. The SSH login does not count against `deadline`.
    ///
    /// The peer checks *our* certificate only after this function has returned. A rejection appears
    /// as an error from the first [`open_link`](super::handshake::open_link).
    pub fn connect<'a>(
        &'a self,
        address: SocketAddr,
        expected: ExpectedPeer<'a>,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Connection, ConnectError>> {
        Box::pin(async move {
            let direct = self.connect_over_udp(address, expected, deadline);
            let Some(tunnel) = &self.tunnel else { return direct.await };
            let note = |is_needed| {
                move |_: &Connection| {
                    tunnel.was_last_dial_tunnelled.store(is_needed, Ordering::Relaxed)
                }
            };
            let mut direct = pin!(async { direct.await.inspect(note(false)) });
            let mut tunnelled = pin!(async {
                if !tunnel.was_last_dial_tunnelled.load(Ordering::Relaxed) {
                    sleep(UDP_HEAD_START).await;
                }
                tunnel.open().await.map_err(|cause| ConnectError::Tunnel { cause })?;
                let deadline = deadline.max(HANDSHAKE_TIMEOUT);
                self.connect_from(&tunnel.quic_endpoint, address, expected, deadline)
                    .await
                    .inspect(note(true))
            });
            // Any response decides the race, even a refusal.
            let is_unanswered = |dialled: &Result<_, _>| {
                use ConnectError::{Failed, Invalid, Tunnel};
                matches!(
                    dialled,
                    Err(Failed { source: Cause::NoResponse, .. } | Invalid { .. } | Tunnel { .. })
                )
            };
            tokio::select! {
                biased;
                first = &mut direct => if is_unanswered(&first) { tunnelled.await } else { first },
                first = &mut tunnelled => match is_unanswered(&first) {
                    true => Some(direct.await).filter(|second| !is_unanswered(second)).unwrap_or(first),
                    false => first,
                },
            }
        })
    }

    async fn connect_over_udp(
        &self,
        address: SocketAddr,
        expected: ExpectedPeer<'_>,
        deadline: Duration,
    ) -> Result<Connection, ConnectError> {
        let usual = self.sockets.next_dialling_socket();
        let fresh = self.fresh_ports.open_if_needed(address);
        let dialled =
            self.connect_from(fresh.as_ref().unwrap_or(usual), address, expected, deadline).await;
        match &dialled {
            Err(ConnectError::Failed { source: Cause::NoResponse, .. }) => {
                self.fresh_ports.set_needs_fresh_port(address, fresh.is_none());
            }
            // The usual port may have failed only because the peer was down, so try that port
            // again. Coordinators recognise each other by the usual port, and give such connections
            // priority.
            Ok(connection)
                if fresh.is_some() && self.identity.subject().role == Role::Coordinator =>
            {
                let deadline = deadline.min(REDIAL_MARGIN + 2 * connection.round_trip());
                if let Ok(better) = self.connect_from(usual, address, expected, deadline).await {
                    connection.close(CloseCode::Done, "");
                    self.fresh_ports.set_needs_fresh_port(address, false);
                    return Ok(better);
                }
            }
            Ok(_) | Err(_) => {}
        }
        dialled
    }

    async fn connect_from(
        &self,
        socket: &quinn::Endpoint,
        address: SocketAddr,
        expected: ExpectedPeer<'_>,
        deadline: Duration,
    ) -> Result<Connection, ConnectError> {
        let host = peer::host_name(self.identity.subject().cluster, expected.role);
        let connecting = socket
            .connect_with(self.client_config.clone(), address, &host)
            .map_err(|source| ConnectError::Invalid { address, source })?;
        let quinn = tokio::time::timeout(deadline, connecting)
            .await
            .map_err(|_| ConnectError::Failed { address, source: Cause::NoResponse })?
            .map_err(|error| ConnectError::Failed {
                address,
                source: match Cause::from_error(&error) {
                    Cause::Unresponsive => Cause::NoResponse,
                    cause => cause,
                },
            })?;
        let connection = Connection::authenticate_peer(quinn, &self.identity)
            .map_err(|source| ConnectError::Unauthenticated { address, source })?;
        let got = connection.peer();
        if got.role != expected.role || expected.name.is_some_and(|name| name != got.name) {
            let expected = match expected.name {
                Some(name) => format!("{} {name}", expected.role),
                None => format!("a {}", expected.role),
            };
            connection.close(CloseCode::Refused, &format!("looking for {expected}"));
            return Err(ConnectError::WrongPeer { address, expected, got: got.to_string() });
        }
        Ok(connection)
    }

    /// The next incoming connection; `None` once the endpoint is closed.
    ///
    /// Run [`PendingConnection::establish`] in a task of its own, so that a slow handshake delays
    /// nobody.
    pub async fn accept(&self) -> Option<PendingConnection> {
        loop {
            let incoming = self.sockets.accept().await?;
            let under_way = HANDSHAKES_MAX - self.handshake_permits.available_permits();
            if under_way >= UNVALIDATED_HANDSHAKES_MAX && incoming.may_retry() {
                if incoming.retry().is_err() {
                    tracing::debug!("refused a connection: cannot verify the peer's address");
                }
                continue;
            }
            match Arc::clone(&self.handshake_permits).try_acquire_owned() {
                Ok(handshake_permit) => {
                    let identity = self.identity.clone();
                    let accepts_joiners = self.accepts_joiners;
                    return Some(PendingConnection {
                        incoming,
                        identity,
                        accepts_joiners,
                        handshake_permit,
                    });
                }
                Err(_) => incoming.refuse(),
            }
        }
    }

    /// Closes every connection with `reason`, and waits until the peers have been notified or the
    /// attempt has timed out.
    pub async fn close(&self, reason: &str) {
        self.close_with_code(CloseCode::ShuttingDown, reason).await;
    }

    /// As [`Self::close`], for a process that a user waits for. It returns once the peers have been
    /// sent their notice. QUIC would stay for three more timeouts, some 80 ms, to repeat that. A
    /// peer that misses it finds the connection idle instead.
    pub async fn close_promptly(&self, reason: &str) {
        let closing = self.close(reason);

        // A tunnel's packets are still on their way through another process, which ends with us.
        let tunnel = self.tunnel.as_ref();
        if tunnel.is_some_and(|tunnel| tunnel.quic_endpoint.open_connections() > 0) {
            return closing.await;
        }
        _ = tokio::time::timeout(NOTICE_TIME, closing).await;
    }

    /// As [`Self::close`], for a process with a fatal error.
    pub async fn close_with_fatal_error(&self, reason: &str) {
        self.close_with_code(CloseCode::Failed, reason).await;
    }

    async fn close_with_code(&self, code: CloseCode, reason: &str) {
        let fresh = self.fresh_ports.open_ports();
        let all = || {
            self.sockets
                .all()
                .chain(&fresh)
                .chain(self.tunnel.as_ref().map(|tunnel| &tunnel.quic_endpoint))
        };
        for one in all() {
            one.close(code.to_wire(), reason.as_bytes());
        }
        for one in all() {
            one.wait_idle().await;
        }
    }
}

/// An incoming connection before its handshake.
#[derive(Debug)]
pub struct PendingConnection {
    incoming: quinn::Incoming,
    identity: Identity,
    accepts_joiners: bool,
    handshake_permit: OwnedSemaphorePermit,
}

/// An incoming connection after its handshake.
#[derive(Debug)]
pub enum AcceptedConnection {
    /// A peer with a certificate.
    Peer(Connection),
    /// A machine that wants a certificate.
    Joiner(JoinerConnection),
}

impl PendingConnection {
    /// The source address of the first packet, which is not authenticated yet.
    pub fn remote_address(&self) -> SocketAddr {
        self.incoming.remote_address()
    }

    /// Completes the handshake: afterwards the peer's certificate is verified and read.
    pub async fn establish(self) -> Result<Connection, AcceptError> {
        let address = self.incoming.remote_address();
        match self.establish_or_join().await? {
            AcceptedConnection::Peer(connection) => Ok(connection),
            AcceptedConnection::Joiner(_) => {
                let source = PeerIdentityError::NoCertificate;
                Err(AcceptError::Unauthenticated { address, source })
            }
        }
    }

    /// Like [`Self::establish`], but also accepts a machine that has no certificate and wants to
    /// join.
    pub async fn establish_or_join(self) -> Result<AcceptedConnection, AcceptError> {
        let address = self.incoming.remote_address();
        let quinn = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.incoming)
            .await
            .map_err(|_| AcceptError::Failed { address, source: Cause::Unresponsive })?
            .map_err(|error| AcceptError::Failed { address, source: Cause::from_error(&error) })?;
        if is_joiner(&quinn) {
            return Ok(AcceptedConnection::Joiner(JoinerConnection::new(
                quinn,
                self.handshake_permit,
            )));
        }
        drop(self.handshake_permit);
        let connection = Connection::authenticate_peer(quinn, &self.identity)
            .map_err(|source| AcceptError::Unauthenticated { address, source })?;
        if self.accepts_joiners {
            transport::widen_receive_window(connection.quinn());
        }
        Ok(AcceptedConnection::Peer(connection))
    }
}

/// Whether the connection uses the join protocol.
fn is_joiner(connection: &quinn::Connection) -> bool {
    let handshake =
        connection.handshake_data().and_then(|any| any.downcast::<tls::Protocol>().ok());
    handshake.is_some_and(|protocol| protocol.0 == tls::JOIN_ALPN)
}
