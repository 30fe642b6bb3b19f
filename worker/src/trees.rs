//! Provides the [trees](allhands_store::tree) that an executor's variables name, before it starts.
//!
//! | if | the tree is |
//! |---|---|
//! | the stamp shows the program's own files | used in place, without a message |
//! | it is on the shelf | used from there |
//! | this machine has equal files at the same paths | used in place |
//! | else | linked from packs, of which the missing ones are fetched ([`download`]) |
//!
//! The agent sees only a slow start, and lends the executor's slots to others.

mod download;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use allhands_agent::{AgentConfig, Spawn};
use allhands_common::blob::BlobRef;
use allhands_common::failure::Cause;
use allhands_common::id::{JobId, TreeId};
use allhands_common::options;
use allhands_common::options::variables::{FILES_TREE, PYTHON_TREE, root_variable};
use allhands_common::wire::tree::{FromProgram, ToProgram};
use allhands_common::wire::worker::FromWorker;
use allhands_os::elf::Version;
use allhands_store::blobs::Store;
use allhands_store::tree::shelf::{Item, Key, Shelf};
use allhands_store::tree::stamp::{self, User};
use allhands_store::tree::{Listing, digest, scan, within};
use tokio::sync::{Mutex, broadcast};
use tokio::time::Instant;

use crate::fetch::Fetcher;
use crate::users::Users;
use download::Download;

/// Answers that wait for the downloads. One that is dropped is asked for again.
const ANSWERS_MAX: usize = 64;

/// How long a tree that does not fit is not tried again for its job. To find that out may take longer than the leader
/// remembers a refusal, and a task would then go from worker to worker for ever.
const UNFIT_FOR: Duration = Duration::from_secs(300);

/// The trees of a worker.
#[derive(Debug)]
pub(crate) struct Trees {
    shelf: Arc<Shelf>,
    store: Store,
    fetcher: Fetcher,
    users: Users,
    worker: String,
    glibc: Option<Version>,
    answers: broadcast::Sender<(JobId, FromProgram)>,
    /// Executors wait here for the one that provides their tree.
    leases: RefCell<BTreeMap<Key, Weak<Mutex<Option<Place>>>>>,
    unfit: RefCell<BTreeMap<(JobId, TreeId), (Instant, String)>>,
}

/// Keeps a tree on the shelf.
pub(crate) type Lease = Rc<Mutex<Option<Place>>>;

/// Where a tree is. The default is in place.
#[derive(Debug, Clone, Default)]
pub(crate) struct Place {
    tree: Option<Arc<Item>>,
    /// For `LD_LIBRARY_PATH`.
    libraries: String,
}

/// Why a tree is not here.
#[derive(Debug, thiserror::Error)]
enum TreeError {
    /// Trying again cannot help. A Python program may still run with this machine's own Python.
    #[error("{0}")]
    Unfit(String),
    #[error("{0}")]
    Failed(String),
    /// The program cannot send it. That says nothing about this worker, or about other trees.
    #[error("{0}")]
    Unsent(String),
}

impl From<io::Error> for TreeError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::Unfit(format!("{error}: free some disk space on the worker"))
            }
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl Trees {
    /// Opens the shelf in `folder`. Blocks.
    pub(crate) fn open(
        folder: &Path,
        fetcher: Fetcher,
        users: Users,
        agent: &AgentConfig,
    ) -> io::Result<Self> {
        let store = fetcher.store().clone();
        let shelf = Shelf::open(folder, &store)?;
        let (worker, glibc) = (agent.name.clone(), agent.platform.glibc);
        let (answers, leases) = (broadcast::Sender::new(ANSWERS_MAX), RefCell::default());
        Ok(Self {
            shelf,
            store,
            fetcher,
            users,
            worker,
            glibc,
            answers,
            leases,
            unfit: RefCell::default(),
        })
    }

    /// Handles a message from the program of `job`.
    pub(crate) fn hear(&self, job: JobId, message: FromProgram) {
        let FromProgram::Probe { stamp } = message else {
            // Nobody may be waiting any more.
            _ = self.answers.send((job, message));
            return;
        };
        let (fetcher, user) = (self.fetcher.clone(), self.users.any());
        tokio::spawn(async move {
            let Some(tree) = stamp::tree(&stamp) else { return };
            let is_shared = blocking(move || stamp::is_shared(&stamp, user)).await;
            let answer = ToProgram::Probed { tree, is_shared, workers: 0 };
            fetcher.send(FromWorker::Tree(job, answer)).await;
        });
    }

    /// Provides the trees of an executor, and adds their places to its variables. May be cancelled.
    ///
    /// # Errors
    /// Why the executor cannot start.
    pub(crate) async fn provide(&self, spawn: &mut Spawn) -> Result<Vec<Lease>, Cause> {
        let mut leases = Vec::new();
        let options::Trees { python, files } = spawn.options.trees.clone();
        let all = [(python, PYTHON_TREE, "Python environment"), (files, FILES_TREE, "files")];
        for (options::Tree { stamp, listing }, variable, what) in all {
            let Some(stamp) = stamp else { continue };
            let tree = stamp::tree(&stamp).unwrap_or_default();
            let lease = self.lease(digest(&(&spawn.owner, tree)));
            let place = self
                .once(&lease, (spawn.first_job, tree), self.place(spawn, listing, tree, stamp))
                .await;
            leases.push(lease);
            let (program, worker) = (&spawn.program.name, &self.worker);
            let say =
                |cause| format!("cannot bring the {what} of {program} to worker {worker}: {cause}");
            match place {
                Ok(Place { tree, libraries }) => {
                    let root = tree.map(|tree| tree.root().display().to_string());
                    spawn.options.env.push((root_variable(variable), root.unwrap_or_default()));
                    spawn.options.env.push((format!("{variable}_LIBRARIES"), libraries));
                }
                Err(TreeError::Unfit(cause)) if variable == PYTHON_TREE => {
                    spawn.options.env.push((format!("{variable}_ERROR"), say(cause)));
                }
                Err(TreeError::Unsent(cause)) => return Err(Cause::Unlent { message: say(cause) }),
                Err(error) => return Err(Cause::Program { message: say(error.to_string()) }),
            }
        }
        Ok(leases)
    }

    /// The place in `lease`, which `find` gives unless another executor has been first.
    async fn once(
        &self,
        lease: &Lease,
        of_job: (JobId, TreeId),
        find: impl Future<Output = Result<Place, TreeError>>,
    ) -> Result<Place, TreeError> {
        let mut leased_place = lease.lock().await;
        if let Some(place) = &*leased_place {
            return Ok(place.clone());
        }
        self.unfit.borrow_mut().retain(|_, (since, _)| since.elapsed() < UNFIT_FOR);
        if let Some((_, cause)) = self.unfit.borrow().get(&of_job) {
            return Err(TreeError::Unfit(cause.clone()));
        }
        let found = find.await;
        if let Err(TreeError::Unfit(cause)) = &found {
            self.unfit.borrow_mut().insert(of_job, (Instant::now(), cause.clone()));
        }
        Ok(leased_place.insert(found?).clone())
    }

    fn lease(&self, key: Key) -> Lease {
        let mut leases = self.leases.borrow_mut();
        leases.retain(|_, lease| lease.strong_count() > 0);
        let lease = leases.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        leases.insert(key, Rc::downgrade(&lease));
        lease
    }

    async fn place(
        &self,
        spawn: &Spawn,
        kept: Option<BlobRef>,
        tree: TreeId,
        stamp: String,
    ) -> Result<Place, TreeError> {
        let user = self.users.of(&spawn.owner)?;
        if blocking(move || stamp::is_shared(&stamp, user)).await {
            return Ok(Place::default());
        }
        let mut download = Download::new(self, spawn, tree);
        let listing = Arc::new(download.listing(kept).await?);
        // With the owner, so that no user's program can put files into another's tree. Only `user` may read it.
        let key = digest(&(&spawn.owner, user, &*listing));
        // Another job may be fetching the same.
        let turn = self.lease(key);
        let _turn = turn.lock().await;
        let shelf = Arc::clone(&self.shelf);
        let tree = match blocking(move || shelf.get(&key)).await {
            Some(tree) => tree,
            None if self.has_copy(&listing, user).await => return Ok(Place::default()),
            None => {
                self.check(&listing)?;
                let packs = download.packs(&listing).await?;
                let (shelf, store) = (Arc::clone(&self.shelf), self.store.clone());
                let listing = Arc::clone(&listing);
                blocking(move || shelf.assemble(key, &listing, packs, &store, user)).await?
            }
        };
        let in_tree = |folder| within(&tree.root(), folder).display().to_string();
        let libraries = listing.libraries.iter().map(in_tree).collect::<Vec<_>>().join(":");
        Ok(Place { tree: Some(tree), libraries })
    }

    /// Whether this machine has files of the same paths, lengths and times, as from the same image.
    async fn has_copy(&self, listing: &Arc<Listing>, user: Option<User>) -> bool {
        let listing = Arc::clone(listing);
        blocking(move || {
            let selection = &listing.selection;
            selection.roots.iter().all(|(path, _)| stamp::may_read(user, path.as_ref()))
                && scan::scan(selection).is_ok_and(|here| here.listing.digest == listing.digest)
        })
        .await
    }

    /// Checks that the tree could run here, and fits into an empty store.
    fn check(&self, listing: &Listing) -> Result<(), TreeError> {
        let number = |(major, minor): Version| format!("{major}.{minor}");
        if let Some((needed, file)) = &listing.glibc
            && Some(*needed) > self.glibc
        {
            let (file, needed) = (file.display(), number(*needed));
            let has = self.glibc.map_or_else(|| "none".into(), number);
            return Err(TreeError::Unfit(format!(
                "{file} needs glibc {needed}, and the worker has {has}: use a Python from uv or \
                 conda, or declare the script's dependencies (PEP 723)"
            )));
        }
        // The longest pack is here twice while it is unpacked.
        let longest = listing.packs.iter().map(|pack| pack.bytes).max().unwrap_or(0);
        let (needed, quota) = (listing.bytes().saturating_add(longest), self.store.quota_bytes());
        if needed > quota {
            let (needed, quota) = (needed.div_ceil(1_000_000), quota / 1_000_000);
            return Err(TreeError::Unfit(format!(
                "the files take {needed} MB, but the worker may store only {quota} MB: raise its \
                 --store-bytes, or send fewer files"
            )));
        }
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
