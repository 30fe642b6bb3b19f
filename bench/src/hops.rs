//! The baseline for one call through three coordinators: the same processes, connections and fsyncs
//! as in a cluster, but no computation.
//!
//! ```text
//! call:    client ─► leader ─► 2 followers ─► leader ─► worker ─► executor
//!                    fsync     fsync
//! result:  executor ─► worker ─► leader ─► 2 followers ─► leader ─► client
//!                                fsync     fsync
//! ```
//! Each is a process with one thread (the leader's disk has another, so that its fsync runs beside
//! those of the followers), with QUIC and mutual TLS between them and a Unix socket to the
//! executor. What is sent has the length of what the cluster sends. No system on this design can be
//! quicker on this machine.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime};

use allhands_authority::Authority;
use allhands_common::id::ClusterId;
use allhands_common::net::access::Role;
use allhands_common::net::endpoint::{Endpoint, ExpectedPeer};
use allhands_common::net::identity::Identity;
use allhands_common::net::local;
use allhands_common::net::validity::Validity;
use anyhow::{Context as _, bail};
use quinn::{RecvStream, SendStream};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::measure::{AS_PEER, complain};

/// First argument that makes this program one of the hops.
pub(crate) const AS_HOP: &str = "as-hop";

const CONNECT_MAX: Duration = Duration::from_secs(5);

/// The size of every message: about that of an entry with its head, an order or a report.
const MESSAGE_BYTES: usize = 160;
/// The size of an entry in the log.
const ENTRY_BYTES: usize = 168;
/// The size of a message to the executor.
const PING_BYTES: usize = 64;

type Message = [u8; MESSAGE_BYTES];

/// A stream each way.
struct Way(SendStream, RecvStream);

impl Way {
    async fn send(&mut self, message: &Message) -> anyhow::Result<()> {
        Ok(self.0.write_all(message).await?)
    }

    async fn hear(&mut self) -> anyhow::Result<Message> {
        let mut message = [0; MESSAGE_BYTES];
        self.1.read_exact(&mut message).await?;
        Ok(message)
    }
}

/// The processes of the hops. They are killed when this is dropped.
struct Hops {
    directory: TempDir,
    children: Vec<Child>,
}

impl Hops {
    fn start(&mut self, words: &[&str]) -> anyhow::Result<String> {
        let mut child = Command::new(std::env::current_exe()?)
            .args([AS_HOP.as_ref(), self.directory.path().as_os_str()])
            .args(words)
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a process on the way")?;
        let out = child.stdout.take().context("it has no standard output")?;
        self.children.push(child);
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line)?;
        anyhow::ensure!(!line.is_empty(), "{words:?} has ended");
        Ok(line.trim().to_owned())
    }
}

impl Drop for Hops {
    fn drop(&mut self) {
        for child in &mut self.children {
            // It may have ended.
            _ = child.kill();
            _ = child.wait();
        }
    }
}

/// Measures `count` calls through the hops.
pub(crate) fn bare_calls(count: u64) -> anyhow::Result<Vec<Duration>> {
    let directory = tempfile::tempdir()?;
    Authority::create(ClusterId([1; 16]))?.save(&directory.path().join("authority"))?;
    let mut hops = Hops { directory, children: Vec::new() };
    let one = hops.start(&["follower", "one"])?;
    let two = hops.start(&["follower", "two"])?;
    let worker = hops.start(&["worker", "three"])?;
    let leader: SocketAddr = hops.start(&["leader", "four", &one, &two, &worker])?.parse()?;
    let path = hops.directory.path().to_owned();
    local::run(async move {
        let endpoint = bind(&path, "client")?;
        let mut way = dial(&endpoint, leader).await?;
        let mut times = Vec::new();
        for number in 0..count + count / 10 {
            let begun = Instant::now();
            way.send(&[0; MESSAGE_BYTES]).await?;
            way.hear().await?;
            // The first calls are a warm-up: QUIC finds its window and packet sizes.
            if number >= count / 10 {
                times.push(begun.elapsed());
            }
        }
        Ok(times)
    })?
}

/// The `main` of a hop.
pub(crate) fn be_hop(words: &[String]) -> ExitCode {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let run = || -> anyhow::Result<()> {
        match words[..] {
            [directory, "follower", name] => follow(directory.into(), name.into()),
            [directory, "worker", name] => work(directory.into(), name.into()),
            [directory, "leader", name, one, two, worker] => {
                let addresses = [one.parse()?, two.parse()?, worker.parse()?];
                lead(directory.into(), name.into(), addresses)
            }
            _ => bail!("{words:?} is no process on the way"),
        }
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(&error);
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn bind(directory: &Path, name: &str) -> anyhow::Result<Endpoint> {
    let authority = Authority::load(&directory.join("authority"))?;
    let now = SystemTime::now();
    let files =
        authority.issue(Role::Worker, name, Validity::for_days(now, 1), PathBuf::from(name))?;
    let identity = Identity::verify(&files, now)?;
    Ok(Endpoint::bind(identity, (IpAddr::V4(Ipv4Addr::LOCALHOST), 0).into())?)
}

async fn dial(endpoint: &Endpoint, address: SocketAddr) -> anyhow::Result<Way> {
    let expected = ExpectedPeer { role: Role::Worker, name: None };
    let connection = endpoint.connect(address, expected, CONNECT_MAX).await?;
    let (send, receive) = connection.quinn().open_bi().await?;
    Ok(Way(send, receive))
}

/// Prints the endpoint's address, and accepts one connection.
async fn arrival(endpoint: &Endpoint) -> anyhow::Result<Way> {
    let mut out = std::io::stdout();
    writeln!(out, "{}", endpoint.local_address()?)?;
    out.flush()?;
    let arriving = endpoint.accept().await.context("the endpoint is closed")?;
    let connection = arriving.establish().await?;
    let (send, receive) = connection.quinn().accept_bi().await?;
    Ok(Way(send, receive))
}

/// A follower: appends each entry to a log, fsyncs it, and acknowledges it.
fn follow(directory: PathBuf, name: String) -> anyhow::Result<()> {
    let mut log = File::create_new(directory.join(&name))?;
    local::run(async move {
        let endpoint = bind(&directory, &name)?;
        let mut leader = arrival(&endpoint).await?;
        loop {
            let entry = leader.hear().await?;
            append(&mut log)?;
            leader.send(&entry).await?;
        }
    })?
}

fn append(log: &mut File) -> anyhow::Result<()> {
    log.write_all(&[7; ENTRY_BYTES])?;
    Ok(log.sync_data()?)
}

/// A worker: passes each order to an executor that does nothing, and reports back.
fn work(directory: PathBuf, name: String) -> anyhow::Result<()> {
    let path = directory.join("executor");
    let listener = UnixListener::bind(&path)?;
    let mut executor = Command::new(std::env::current_exe()?)
        .args([AS_PEER.as_ref(), path.as_os_str()])
        .spawn()
        .context("cannot start the executor")?;
    let (stream, _) = listener.accept()?;
    stream.set_nonblocking(true)?;
    let worked = local::run(async move {
        let endpoint = bind(&directory, &name)?;
        let mut socket = tokio::net::UnixStream::from_std(stream)?;
        let mut leader = arrival(&endpoint).await?;
        loop {
            let order = leader.hear().await?;
            let mut ping = [0; PING_BYTES];
            socket.write_all(&ping).await?;
            socket.read_exact(&mut ping).await?;
            leader.send(&order).await?;
        }
    })?;
    executor.wait()?;
    worked
}

/// The leader: commits each call, sends it to the worker, commits the report, and answers the
/// client.
fn lead(directory: PathBuf, name: String, addresses: [SocketAddr; 3]) -> anyhow::Result<()> {
    let mut disk = File::create_new(directory.join(&name))?;
    local::run(async move {
        let endpoint = bind(&directory, &name)?;
        let [one, two, worker] = addresses;
        // These channels stay short: one entry is in flight at a time, and three disks write it.
        let (acknowledge, acknowledged) = mpsc::unbounded_channel();
        let (write, mut writes) = mpsc::unbounded_channel::<()>();
        let written = acknowledge.clone();
        std::thread::spawn(move || {
            while writes.blocking_recv().is_some() {
                if written.send((0, append(&mut disk))).is_err() {
                    return;
                }
            }
        });
        let mut followers = Vec::new();
        for (number, address) in [(1, one), (2, two)] {
            let Way(send, receive) = dial(&endpoint, address).await?;
            followers.push(send);
            tokio::task::spawn_local(listen(number, receive, acknowledge.clone()));
        }
        let mut log = Log { followers, write, acknowledged, index: 0, reached: [0; 3] };
        let mut worker = dial(&endpoint, worker).await?;
        let mut client = arrival(&endpoint).await?;
        loop {
            let call = client.hear().await?;
            log.commit(&call).await?;
            worker.send(&call).await?;
            let report = worker.hear().await?;
            log.commit(&report).await?;
            client.send(&report).await?;
        }
    })?
}

/// The disk that has written its next entry, or failed to. 0 is the leader's.
type Acknowledgement = (usize, anyhow::Result<()>);

async fn listen(
    number: usize,
    mut receive: RecvStream,
    acknowledge: mpsc::UnboundedSender<Acknowledgement>,
) {
    let mut message = [0; MESSAGE_BYTES];
    while receive.read_exact(&mut message).await.is_ok() {
        if acknowledge.send((number, Ok(()))).is_err() {
            return;
        }
    }
}

/// A log on three disks.
struct Log {
    followers: Vec<SendStream>,
    write: mpsc::UnboundedSender<()>,
    acknowledged: mpsc::UnboundedReceiver<Acknowledgement>,
    index: u64,
    /// The number of entries that each disk has written.
    reached: [u64; 3],
}

impl Log {
    /// Waits until two of three have the entry.
    async fn commit(&mut self, entry: &Message) -> anyhow::Result<()> {
        self.index += 1;
        for follower in &mut self.followers {
            follower.write_all(entry).await?;
        }
        self.write.send(())?;
        while self.reached.iter().filter(|reached| **reached >= self.index).count() < 2 {
            let (number, written) = self.acknowledged.recv().await.context("nobody writes")?;
            written?;
            self.reached[number] += 1;
        }
        Ok(())
    }
}
