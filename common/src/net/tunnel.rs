//! Reaches a cluster where UDP is blocked. `ssh` or another command runs `allhands tunnel` on a
//! [`Gateway`], and QUIC's datagrams travel through that command's stdin and stdout.
//!
//! The remote end, the [`exit`], forwards the datagrams over UDP and returns the responses. The
//! exit sees only encrypted packets, so authentication is unchanged. Each endpoint has its own
//! tunnel process, so that bulk transfers never delay control traffic. A dial that needs the tunnel
//! starts the process if it is not running.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::net::spawn::spawn;
use crate::sorted::SortedMap;

use quinn::{EndpointConfig, TokioRuntime};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

pub mod exit;
mod gateway;
mod login;
mod socket;
mod stream;

pub use gateway::{GATEWAYS_FILE, Gateway};
pub use login::LOGIN_TIMEOUT;
use login::TunnelProcess;
use stream::{Datagrams, Frame, FrameQueue, Outbox};

/// The initial and the maximum pause after all gateways have failed. The maximum is well below the
/// time that a session may stay disconnected.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));

/// The maximum pause while no login has succeeded yet. It is high because SSH hosts ban clients
/// that keep failing, and the tunnel may be unnecessary: a dead peer triggers it too.
const BACKOFF_MAX_BEFORE_FIRST_LOGIN: Duration = Duration::from_secs(3600);

/// How long the gateway may take to resolve a host name.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// How many received frames (up to 64 KiB each) may wait for QUIC. While this queue is full, the
/// tunnel is not read.
const RECEIVE_QUEUE_FRAMES: usize = 64;

/// The local end of a tunnel.
#[derive(Debug)]
pub(super) struct Tunnel {
    /// A QUIC endpoint whose packets go through the tunnel.
    pub(super) quic_endpoint: quinn::Endpoint,
    /// Whether the latest successful dial went through the tunnel.
    pub(super) was_last_dial_tunnelled: AtomicBool,
    outbox: Outbox,
    open_request_sender: mpsc::Sender<()>,
    state: watch::Receiver<State>,
    resolved_names: watch::Receiver<ResolvedNames>,
}

/// The host names that the gateway has resolved, with their addresses.
type ResolvedNames = SortedMap<String, Vec<SocketAddr>>;

#[derive(Debug, Clone)]
enum State {
    Closed,
    Opening,
    Open { since: Instant, gateway: Gateway },
    Failed(String),
}

impl Tunnel {
    /// Spawns the driver task, which logs in only when a dial needs the tunnel. Must be called
    /// inside a tokio runtime.
    pub(super) fn new(config: EndpointConfig, gateways: Vec<Gateway>) -> io::Result<Self> {
        let (outbox, outgoing_frames) = stream::frame_queue();
        let (incoming_datagrams, inbox) = mpsc::channel(RECEIVE_QUEUE_FRAMES);
        let socket = Arc::new(socket::Socket::new(outbox.clone(), inbox));
        let quic_endpoint = quinn::Endpoint::new_with_abstract_socket(
            config,
            None,
            socket,
            Arc::new(TokioRuntime),
        )?;
        let (open_request_sender, open_requests) = mpsc::channel(1);
        let state = watch::Sender::new(State::Closed);
        let resolved_names = watch::Sender::default();
        let tunnel = Self {
            quic_endpoint,
            was_last_dial_tunnelled: AtomicBool::new(false),
            outbox,
            open_request_sender,
            state: state.subscribe(),
            resolved_names: resolved_names.subscribe(),
        };
        spawn(
            Driver { outgoing_frames, incoming_datagrams, state, resolved_names }
                .run(gateways, open_requests),
        );
        Ok(tunnel)
    }

    /// Opens the tunnel unless it is open. The error says why each gateway has failed.
    pub(super) async fn open(&self) -> Result<(), String> {
        let mut state = self.state.clone();
        loop {
            match &*state.borrow_and_update() {
                State::Open { .. } => return Ok(()),
                State::Failed(cause) => return Err(cause.clone()),
                // If the channel is full, another dial has already requested the login.
                State::Closed => _ = self.open_request_sender.try_send(()),
                State::Opening => {}
            }
            state.changed().await.map_err(|_| "the tunnel has ended")?;
        }
    }

    /// Waits for any login in progress. If the tunnel is open, returns when it was opened, and its
    /// gateway.
    pub(super) async fn wait_for_login(&self) -> Option<(Instant, Gateway)> {
        let mut state = self.state.clone();
        match &*state.wait_for(|state| !matches!(state, State::Opening)).await.ok()? {
            State::Open { since, gateway } => Some((*since, gateway.clone())),
            State::Closed | State::Opening | State::Failed(_) => None,
        }
    }

    /// Whether the tunnel is open, and the gateway has resolved this host name before.
    pub(super) fn has_resolved(&self, name: &str) -> bool {
        matches!(*self.state.borrow(), State::Open { .. })
            && self.resolved_names.borrow().get(name).is_some_and(|found| !found.is_empty())
    }

    /// Resolves `HOST:PORT` on the gateway. The tunnel must be open. Returns no addresses if the
    /// lookup fails.
    pub(super) async fn lookup(&self, name: &str) -> Vec<SocketAddr> {
        self.outbox.send(Frame::Lookup(name.to_owned()));
        let mut names = self.resolved_names.clone();
        let found = timeout(DNS_TIMEOUT, names.wait_for(|names| names.contains_key(name)));
        found.await.ok().and_then(Result::ok).map(|names| names[name].clone()).unwrap_or_default()
    }
}

/// The background task that logs in to a gateway and forwards frames.
struct Driver {
    outgoing_frames: FrameQueue,
    incoming_datagrams: mpsc::Sender<Datagrams>,
    state: watch::Sender<State>,
    resolved_names: watch::Sender<ResolvedNames>,
}

impl Driver {
    async fn run(mut self, mut gateways: Vec<Gateway>, mut open_requests: mpsc::Receiver<()>) {
        let mut pause = RETRY_BACKOFF.0;
        let mut pause_max = BACKOFF_MAX_BEFORE_FIRST_LOGIN;
        while open_requests.recv().await.is_some() {
            self.state.send_replace(State::Opening);
            match log_in(&mut gateways).await {
                Ok((login, gateway)) => {
                    (pause, pause_max) = RETRY_BACKOFF;
                    self.forward(login, gateway).await;
                }
                Err(cause) => {
                    self.state.send_replace(State::Failed(cause));
                    sleep(pause).await;
                    pause = (4 * pause).min(pause_max);
                }
            }
            self.state.send_replace(State::Closed);
        }
    }

    async fn forward(&mut self, mut login: TunnelProcess, gateway: Gateway) {
        let name = gateway.name();
        tracing::info!(
            gateway = name,
            "UDP gets no answer, so the cluster is reached through a gateway"
        );
        self.state.send_replace(State::Open { since: Instant::now(), gateway });
        let received = &self.incoming_datagrams;
        let names = &self.resolved_names;
        let reading = async {
            loop {
                match stream::read_frame(&mut login.output, login::READ_TIMEOUT).await? {
                    // Sending fails only if the endpoint was dropped, and then the write loop ends
                    // too.
                    Frame::Datagrams(datagrams) => _ = received.send(datagrams).await,
                    Frame::Resolved(name, addresses) => {
                        names.send_modify(|names| _ = names.insert(name, addresses));
                    }
                    Frame::Heartbeat | Frame::Lookup(_) => {}
                }
            }
        };
        let ended: io::Result<()> = tokio::select! {
            ended = reading => ended,
            ended = self.outgoing_frames.write_loop(&mut login.input) => ended,
        };
        if let Err(error) = ended {
            tracing::info!(gateway = name, %error, "the tunnel has broken");
        }
    }
}

/// Tries the gateways in turn until a login succeeds. The list is rotated, so that the next login
/// starts with the following gateway.
async fn log_in(gateways: &mut [Gateway]) -> Result<(TunnelProcess, Gateway), String> {
    let mut causes = Vec::new();
    for _ in 0..gateways.len() {
        let gateway = gateways[0].clone();
        gateways.rotate_left(1);
        match TunnelProcess::start(&gateway).await {
            Ok(login) => return Ok((login, gateway)),
            Err(cause) => causes.push(format!("`{}` fails: {cause}", gateway.name())),
        }
    }
    Err(causes.join("; "))
}
