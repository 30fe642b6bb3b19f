//! Answers an executor's [requests about its folder](allhands_common::wire::folder).

use std::ffi::OsString;
use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use allhands_common::codec;
use allhands_common::failure::Cause;
use allhands_common::net::spawn::{JoinSet, spawn_blocking};
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::wire::folder::{ChangedItem, FullReply, Item, Request, Usages};
use allhands_store::folder::{Entry, History};
use serde::Serialize;
use tokio::net::UnixListener;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::master_copies::MasterCopy;
use super::mount::{Alarm, Fault, Layer, LayerUsages};
use super::{FolderAccess, ProgramLink, Way};

const REQUEST_BYTES_MAX: u32 = 256 << 20;

/// The most files that are fetched at once for a copied workspace.
const FETCHES_MAX: usize = 16;

struct Server {
    /// `None` if the executor has only one version of its files.
    versions: Option<Versions>,
    program: Option<ProgramLink>,
    alarm: Alarm,
}

struct Connection {
    stream: Arc<UnixStream>,
    /// Gets the server back when its thread ends.
    ended: oneshot::Receiver<Server>,
}

/// Shows an executor the versions of its folder.
struct Versions {
    access: FolderAccess,
    layer: Option<Arc<dyn Layer>>,
    alarm: Alarm,
    /// The master copies of the files that a copied workspace has now.
    master_copies: SortedMap<PathBuf, Arc<MasterCopy>>,
    /// Whether the executor has sent [`Request::WantAttributes`].
    sends_attributes: bool,
}

/// Serves the executor that connects to `socket`, until it is killed. The returned channel gets a
/// fault if the executor must be killed.
pub(crate) fn serve(
    socket: PathBuf,
    runtime: &Handle,
    (access, layer): (Option<FolderAccess>, Option<Arc<dyn Layer>>),
    program: Option<ProgramLink>,
    alarm: Alarm,
) -> io::Result<oneshot::Receiver<Fault>> {
    let _entered = runtime.enter();
    let listener = UnixListener::bind(&socket)?;
    // The directory's permissions restrict who can connect.
    std::fs::set_permissions(&socket, PermissionsExt::from_mode(0o666))?;
    let mut faults = alarm.fault.subscribe();
    let versions = access.map(|access| Versions {
        access,
        layer,
        alarm: alarm.clone(),
        master_copies: SortedMap::new(),
        sends_attributes: false,
    });
    let mut server = Some(Server { versions, program, alarm: alarm.clone() });
    let (report, reported) = oneshot::channel();
    runtime.spawn(async move {
        let mut connection = None;
        let answer = async {
            if let Ok((stream, _)) = listener.accept().await {
                _ = std::fs::remove_file(socket);
                connection = server.take().and_then(|server| server.start(stream).ok());
            }
            // An executor that has closed the socket may still use its files.
            std::future::pending().await
        };
        let fault = tokio::select! {
            () = answer => None,
            () = alarm.killed() => None,
            fault = faults.wait_for(Option::is_some) => fault.ok().and_then(|it| it.clone()),
        };
        if let Some(fault) = fault {
            _ = report.send(fault);
            // The socket stays open until then, so that the executor reports no failure of its own.
            alarm.killed().await;
        }

        // A child of the executor may still have the other end.
        if let Some(Connection { stream, ended }) = connection {
            _ = stream.shutdown(Shutdown::Both);
            server = ended.await.ok();
        }
        // Removing files takes time.
        spawn_blocking(|| drop(server));
    });
    Ok(reported)
}

impl Server {
    /// Answers on a thread of its own. A task that writes a file makes two requests that block on
    /// the kernel, and to hand each from thread to thread would take longer than the task.
    fn start(mut self, stream: tokio::net::UnixStream) -> io::Result<Connection> {
        let stream = Arc::new(stream.into_std()?);
        stream.set_nonblocking(false)?;

        let (hand_back, ended) = oneshot::channel();
        let (runtime, own) = (Handle::current(), Arc::clone(&stream));
        std::thread::Builder::new().name("allhands-folder".into()).spawn(move || {
            _ = self.run(&own, &runtime);
            _ = own.shutdown(Shutdown::Both);
            _ = hand_back.send(self);
        })?;
        Ok(Connection { stream, ended })
    }

    fn run(&mut self, mut stream: &UnixStream, runtime: &Handle) -> io::Result<()> {
        let (mut requests, alarm) = (BufReader::new(stream), self.alarm.clone());
        loop {
            let (mut length, mut bytes) = ([0; 4], Vec::new());
            requests.read_exact(&mut length)?;
            let length = u32::from_le_bytes(length).min(REQUEST_BYTES_MAX);
            (&mut requests).take(length.into()).read_to_end(&mut bytes)?;
            let request = codec::decode_snapshot(&bytes).map_err(io::Error::other)?;

            let reply = runtime.block_on(alarm.killed.run_until_cancelled(self.answer(request)));
            let reply = reply.ok_or(io::ErrorKind::ConnectionAborted)??;
            stream.write_all(&[&(reply.len() as u32).to_le_bytes(), &reply[..]].concat())?;
        }
    }

    async fn answer(&mut self, request: Request) -> io::Result<Vec<u8>> {
        match (request, &mut self.versions) {
            (Request::Ask { question }, _) => match &self.program {
                Some(program) => encode(&program.ask(question).await),
                None => encode(&None::<Vec<u8>>),
            },
            (Request::Replace, _) => {
                self.alarm.raise(Fault::Outdated).await;
                Err(io::ErrorKind::ConnectionAborted.into())
            }
            (request, Some(versions)) => versions.answer(request).await,
            (_, None) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

fn encode(reply: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    codec::encode(reply, &mut bytes).map(|()| bytes).map_err(io::Error::other)
}

fn to_path(bytes: Vec<u8>) -> PathBuf {
    OsString::from_vec(bytes).into()
}

fn to_bytes(path: PathBuf) -> Vec<u8> {
    path.into_os_string().into_vec()
}

impl Versions {
    async fn answer(&mut self, request: Request) -> io::Result<Vec<u8>> {
        if let (Request::TakeUsages, Some(layer)) = (&request, self.layer.clone()) {
            return encode(&self.describe_usages(layer.take_usages()));
        }

        let reply: FullReply = match self.handle(request).await {
            Ok(paths) => self.describe(paths),
            Err(error) => (Err(Cause::Unlent { message: error.to_string() }), Vec::new()),
        };
        if self.sends_attributes { encode(&reply) } else { encode(&reply.0) }
    }

    /// Returns the paths for the reply.
    async fn handle(&mut self, request: Request) -> io::Result<Vec<PathBuf>> {
        match (request, self.layer.clone()) {
            (Request::Show { version }, _) => self.show(version, SortedSet::new()).await,
            (Request::ShowExcept { version, kept }, _) => {
                self.show(version, kept.into_iter().map(to_path).collect()).await
            }
            (Request::WantAttributes, _) => {
                self.sends_attributes = true;
                Ok(Vec::new())
            }
            (Request::MasterCopy { path }, _) => {
                let path = to_path(path);
                let folder = Arc::clone(&self.access.folder);
                let entry = folder.contents.history().get(self.access.version, &path).cloned();
                if let Some(Entry::File(file)) = entry {
                    let master_copy =
                        folder.master_copies.get(&folder.contents, path.as_ref(), file);
                    self.master_copies.insert(path.clone(), master_copy.await?);
                }
                Ok(vec![path])
            }
            (Request::TakeChanges, Some(layer)) => {
                Ok(layer.take_usages().changes.into_keys().collect())
            }
            (Request::Revert { paths, kept_directories }, Some(layer)) => {
                let [paths, kept] =
                    [paths, kept_directories].map(|all| all.into_iter().map(to_path).collect());
                self.master_copies.clear();
                layer.revert(paths, kept);
                Ok(Vec::new())
            }
            _ => Err(io::Error::other("the workspace is not mounted")),
        }
    }

    async fn show(&mut self, version: u32, kept: SortedSet<PathBuf>) -> io::Result<Vec<PathBuf>> {
        let folder = Arc::clone(&self.access.folder);
        if let Way::InPlace = self.access.way {
            folder.has_diverged.store(true, Ordering::Relaxed);
            self.alarm.raise(Fault::Outdated).await;
        }
        folder.contents.fetch_history(version).await.map_err(io::Error::other)?;
        let updates = match self.layer.clone() {
            Some(layer) => {
                let changed = layer.show(version, &kept);
                if self.sends_attributes { changed } else { Vec::new() }
            }
            None => self.fetch_master_copies(version).await?,
        };
        self.access.version = version;
        Ok(updates)
    }

    /// Fetches the files in which `version` differs. Returns the paths of all differences.
    async fn fetch_master_copies(&mut self, version: u32) -> io::Result<Vec<PathBuf>> {
        let contents = &self.access.folder.contents;
        let paths = contents.history().differences(self.access.version, version);
        let mut fetches = JoinSet::new();
        let mut fetched = Vec::new();
        for path in paths.iter().cloned() {
            let entry = contents.history().get(version, &path).cloned();
            let Some(Entry::File(file)) = entry else { continue };
            if fetches.len() == FETCHES_MAX {
                fetched.extend(fetches.join_next().await.transpose()?.transpose()?);
            }
            let folder = Arc::clone(&self.access.folder);
            fetches.spawn(async move {
                let master_copy =
                    folder.master_copies.get(&folder.contents, path.as_os_str(), file).await;
                master_copy.map(|master_copy| (path, master_copy))
            });
        }
        while let Some(one) = fetches.join_next().await {
            fetched.push(one??);
        }
        for path in &paths {
            self.master_copies.remove(path);
        }
        self.master_copies.extend(fetched);
        Ok(paths)
    }

    fn item(&self, history: &History, path: &Path) -> Item {
        match history.get(self.access.version, path) {
            None => Item::Nothing,
            Some(Entry::Directory { .. }) => Item::Directory,
            Some(Entry::Link(target)) => Item::Link { target: target.as_bytes().into() },
            Some(Entry::File(_)) => {
                let master_copy =
                    self.master_copies.get(path).map(|it| it.0.as_os_str().as_bytes());
                Item::File { master_copy: master_copy.unwrap_or_default().into() }
            }
        }
    }

    fn describe(&self, paths: Vec<PathBuf>) -> FullReply {
        let history = self.access.folder.contents.history();
        let items = paths.iter().map(|it| (to_bytes(it.clone()), self.item(&history, it)));
        let attributes = paths.iter().map(|it| history.get(self.access.version, it)?.attributes());
        (Ok(items.collect()), attributes.collect())
    }

    fn describe_usages(&self, LayerUsages { changes, open, withheld }: LayerUsages) -> Usages {
        let history = self.access.folder.contents.history();
        let describe = |(path, usage): (PathBuf, _)| {
            let entry = history.get(self.access.version, &path);
            let changed_at =
                if let Some(Entry::File(file)) = entry { file.changed_at } else { None };
            ChangedItem {
                item: self.item(&history, &path),
                attributes: entry.and_then(Entry::attributes),
                changed_at_ns: changed_at.map(|time| time.as_nanos() as u64),
                path: to_bytes(path),
                usage,
            }
        };

        Usages {
            changes: changes.into_iter().map(describe).collect(),
            open: open.into_iter().map(to_bytes).collect(),
            withheld: withheld.into_iter().map(|(path, it)| (to_bytes(path), it)).collect(),
        }
    }
}
