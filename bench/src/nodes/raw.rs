//! The baselines for chunk transfer: one stream from memory, whose bytes the receiver drops, or
//! just hashes and writes.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use allhands_common::blob::CHUNK_BYTES;
use allhands_common::id::ClusterId;
use allhands_common::net::access::Role;
use allhands_common::net::endpoint::{Endpoint, ExpectedPeer};
use allhands_common::net::identity::IdentityFiles;
use anyhow::Context as _;
use bytes::Bytes;
use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::measure::complain;

const CONNECT_MAX: Duration = Duration::from_secs(5);

/// Pieces of a stream that are read at a time, as real links do.
const PIECES: usize = 32;

/// How many chunks may wait to be hashed and written.
const CHUNKS_WAITING: usize = 8;

/// Bytes that are read from a TLS stream at a time.
const READ_BYTES: usize = 1 << 18;

#[expect(deprecated, reason = "it is the one that the cluster has")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Sends `content` on the first stream of the first connection.
pub(super) fn serve_quinn(endpoint: Endpoint, content: Bytes) -> anyhow::Result<SocketAddr> {
    let address = endpoint.local_address()?;
    tokio::spawn(async move {
        let sent: anyhow::Result<()> = async {
            let arriving = endpoint.accept().await.context("the endpoint is closed")?;
            let connection = arriving.establish().await?;
            let (mut stream, mut asked) = connection.quinn().accept_bi().await?;
            asked.read_to_end(1).await?;
            for chunk in content.chunks(CHUNK_BYTES as usize) {
                stream.write_chunk(content.slice_ref(chunk)).await?;
            }
            stream.finish()?;
            stream.stopped().await?;
            Ok(())
        }
        .await;
        if let Err(error) = sent {
            complain(&error);
        }
    });
    Ok(address)
}

pub(super) async fn take_quinn(
    endpoint: Endpoint,
    address: SocketAddr,
    bytes: u64,
) -> anyhow::Result<Duration> {
    let mut received = 0;
    let begun = read_quinn(endpoint, address, |piece| {
        received += piece.len() as u64;
        Ok(())
    })
    .await?;
    let took = begun.elapsed();
    anyhow::ensure!(received == bytes, "{received} of {bytes} bytes have come");
    Ok(took)
}

/// Passes each piece that arrives to `each`. Returns the time at which the stream was requested.
async fn read_quinn(
    endpoint: Endpoint,
    address: SocketAddr,
    mut each: impl FnMut(Bytes) -> anyhow::Result<()>,
) -> anyhow::Result<Instant> {
    let expected = ExpectedPeer { role: Role::Worker, name: None };
    let connection = endpoint.connect(address, expected, CONNECT_MAX).await?;
    let begun = Instant::now();
    let (mut ask, mut stream) = connection.quinn().open_bi().await?;
    ask.write_all(b"?").await?;
    ask.finish()?;
    let mut pieces = [const { Bytes::new() }; PIECES];
    while let Some(read) = stream.read_chunks(&mut pieces).await? {
        pieces[..read].iter_mut().try_for_each(|piece| each(std::mem::take(piece)))?;
    }
    Ok(begun)
}

/// Threads that hash chunks, compare the hashes, and write the chunks to a file: as many as there
/// are cores.
pub(super) struct Replica {
    chunks: SyncSender<Arrived>,
    bytes: u64,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
}

/// A chunk's index and its pieces.
type Arrived = (usize, Vec<Bytes>);

impl Replica {
    /// `hashes` are those of the chunks that are to come, which make up `bytes` bytes.
    pub(super) fn start(
        directory: &Path,
        bytes: u64,
        hashes: Vec<blake3::Hash>,
    ) -> anyhow::Result<Self> {
        let file = tempfile::tempfile_in(directory)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
        let (chunks, come) = sync_channel::<Arrived>(CHUNKS_WAITING);
        let shared = Arc::new((file, hashes, Mutex::new(come)));
        let keep = |shared: Arc<(File, Vec<blake3::Hash>, Mutex<Receiver<Arrived>>)>| {
            let (file, hashes, come) = &*shared;
            // Page-aligned memory is the fastest to write from.
            let mut chunk = memmap2::MmapMut::map_anon(CHUNK_BYTES as usize)?;
            let next = || come.lock().unwrap_or_else(PoisonError::into_inner).recv();
            while let Ok((index, pieces)) = next() {
                let mut length = 0;
                for piece in pieces {
                    chunk[length..length + piece.len()].copy_from_slice(&piece);
                    length += piece.len();
                }
                let chunk = &chunk[..length];
                anyhow::ensure!(hashes.get(index) == Some(&blake3::hash(chunk)), "a byte is wrong");
                file.write_all_at(chunk, index as u64 * u64::from(CHUNK_BYTES))?;
            }
            Ok(())
        };
        let cores = std::thread::available_parallelism()?.get();
        let start = |_| {
            let shared = Arc::clone(&shared);
            std::thread::Builder::new().name("writer".into()).spawn(move || keep(shared))
        };
        let threads = (0..cores).map(start).collect::<std::io::Result<_>>()?;
        Ok(Self { chunks, bytes, threads })
    }
}

pub(super) async fn keep_quinn(
    endpoint: Endpoint,
    address: SocketAddr,
    replica: Replica,
) -> anyhow::Result<Duration> {
    let Replica { chunks, bytes, threads } = replica;
    let mut index = 0;
    let mut room = CHUNK_BYTES as usize;
    let mut pieces = Vec::new();
    let mut received = 0;
    let begun = read_quinn(endpoint, address, |mut piece| {
        received += piece.len() as u64;
        while !piece.is_empty() {
            let part = piece.split_to(room.min(piece.len()));
            room -= part.len();
            pieces.push(part);
            if room == 0 || received == bytes && piece.is_empty() {
                // Blocking is harmless here: the runtime has other threads.
                chunks.send((index, std::mem::take(&mut pieces)))?;
                index += 1;
                room = CHUNK_BYTES as usize;
            }
        }
        Ok(())
    })
    .await?;
    drop(chunks);
    for thread in threads {
        let kept = tokio::task::spawn_blocking(move || thread.join()).await?;
        kept.map_err(|_panic| anyhow::anyhow!("a thread that writes chunks has panicked"))??;
    }
    anyhow::ensure!(received == bytes, "{received} of {bytes} bytes have come");
    Ok(begun.elapsed())
}

fn certificate(
    files: &IdentityFiles,
) -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain = vec![CertificateDer::from_pem_slice(&files.cert_pem)?];
    Ok((chain, PrivateKeyDer::from_pem_slice(&files.key_pem)?))
}

/// Sends `content` to the first peer that connects, from a new thread.
pub(super) fn serve_tls(
    files: &IdentityFiles,
    ip: IpAddr,
    content: Bytes,
) -> anyhow::Result<SocketAddr> {
    let (chain, key) = certificate(files)?;
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    let listener = TcpListener::bind((ip, 0))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        let send = || -> anyhow::Result<()> {
            let (socket, _) = listener.accept()?;
            let connection = rustls::ServerConnection::new(Arc::new(config))?;
            let mut stream = rustls::StreamOwned::new(connection, socket);
            stream.read_exact(&mut [0])?;
            stream.write_all(&content)?;
            stream.conn.send_close_notify();
            stream.flush()?;
            Ok(())
        };
        if let Err(error) = send() {
            complain(&error);
        }
    });
    Ok(address)
}

pub(super) fn take_tls(
    files: &IdentityFiles,
    address: SocketAddr,
    bytes: u64,
) -> anyhow::Result<Duration> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&files.ca_pem)?)?;
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    // The name that is in a worker's certificate.
    let name = ServerName::try_from(format!("worker.{}.allhands", ClusterId([1; 16])))?;
    let connection = rustls::ClientConnection::new(Arc::new(config), name)?;
    let mut stream = rustls::StreamOwned::new(connection, TcpStream::connect(address)?);
    // The handshake is not counted.
    stream.conn.complete_io(&mut stream.sock)?;
    let begun = Instant::now();
    stream.write_all(b"?")?;
    let mut received = 0;
    let mut buffer = vec![0; READ_BYTES];
    while received < bytes {
        let read = stream.read(&mut buffer)?;
        anyhow::ensure!(read > 0, "{received} of {bytes} bytes have come");
        received += read as u64;
    }
    Ok(begun.elapsed())
}
