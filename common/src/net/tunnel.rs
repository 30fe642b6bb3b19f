//! A way to a cluster that UDP does not reach: QUIC's datagrams travel through the standard streams
//! of `allhands tunnel`, which `ssh` or another command runs at a [`Gateway`].
//!
//! The [`exit`] there forwards them, and returns the responses. It sees only encrypted packets, so
//! certificates and messages are the same as without it. Each endpoint has its own process, so that
//! bulk never delays control traffic. That process is started by the first dial that needs it, and
//! again by the next dial after it has ended.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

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

/// The first and the longest pause after all gateways have failed. The longest is well within a
/// session's lease.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));

/// The longest pause if no login has ever worked. The tunnel may be wanted only because one peer is
/// dead, and SSH hosts ban clients that keep failing.
const BACKOFF_MAX_BEFORE_FIRST_LOGIN: Duration = Duration::from_secs(3600);

/// How long the exit may take to resolve a name.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// Received frames that QUIC has not taken yet, of at most 64 KiB each. Beyond it the stream is not
/// read.
const RECEIVE_QUEUE_FRAMES: usize = 64;

/// The near end of a tunnel.
#[derive(Debug)]
pub(super) struct Tunnel {
    /// Dials through the tunnel.
    pub(super) quic_endpoint: quinn::Endpoint,
    /// Whether the latest successful dial went through the tunnel.
    pub(super) was_last_dial_tunnelled: AtomicBool,
    outbox: Outbox,
    open_request_sender: mpsc::Sender<()>,
    state: watch::Receiver<State>,
    resolved_names: watch::Receiver<ResolvedNames>,
}

/// The host names that the exit has resolved, with their addresses.
type ResolvedNames = BTreeMap<String, Vec<SocketAddr>>;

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
        tokio::spawn(Driver { outgoing_frames, incoming_datagrams, state, resolved_names }.run(gateways, open_requests));
        Ok(tunnel)
    }

    /// Opens the tunnel unless it is open. The error says why each gateway has failed.
    pub(super) async fn open(&self) -> Result<(), String> {
        let mut state = self.state.clone();
        loop {
            match &*state.borrow_and_update() {
                State::Open { .. } => return Ok(()),
                State::Failed(cause) => return Err(cause.clone()),
                // If the channel is full, another dial has asked already.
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

    /// Whether the tunnel is open, and its exit has resolved this name before.
    pub(super) fn has_resolved(&self, name: &str) -> bool {
        matches!(*self.state.borrow(), State::Open { .. })
            && self.resolved_names.borrow().get(name).is_some_and(|found| !found.is_empty())
    }

    /// Resolves `HOST:PORT` at the exit of the open tunnel. Empty if it is unknown there.
    pub(super) async fn lookup(&self, name: &str) -> Vec<SocketAddr> {
        self.outbox.send(Frame::Lookup(name.to_owned()));
        let mut names = self.resolved_names.clone();
        let found = timeout(DNS_TIMEOUT, names.wait_for(|names| names.contains_key(name)));
        found.await.ok().and_then(Result::ok).map(|names| names[name].clone()).unwrap_or_default()
    }
}

/// The task that runs the gateway's process.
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
                    // It fails once the endpoint is gone, which ends the writing too.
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

/// Tries each gateway once. One that was tried moves to the end, so that after a break the next one
/// comes first.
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
