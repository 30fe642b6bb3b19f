//! A session: this process's stay at a cluster, and the thread that speaks for it.
//!
//! [`core`] decides what is said; the loop here ([`run`]) owns links and clocks and does it. It can be
//! spawned wherever `spawn_local` works: the embedded cluster shares its thread with it, because each wake of
//! another thread costs as much as everything else that a short call does. A caller hands a batch over
//! through its [`outbox`] and finds the outcomes in its [`inbox`]; what has changed is put into the
//! session's list, with one wake however many changes there are.
//!
//! Nothing here survives the process. What a client leaves behind ends with its lease.

mod asking;
pub mod caller;
pub mod data;
pub mod data_plane;
mod deliveries;
pub mod detached;
#[cfg(feature = "embedded")]
mod embedded;
pub mod fetching;
pub mod holdings;
pub mod home;
pub mod inbox;
pub mod left;
pub mod link;
pub mod listeners;
pub mod needs;
pub mod outbox;
pub mod outcomes;
pub mod program;
pub mod recipe;
mod shell;
pub mod submits;
pub mod thread;
mod workers;
pub mod writer;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{RecvError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use allhands_common::blob::BlobRef;
use allhands_common::caching::{CacheKey, Caching};
use allhands_common::id::{BlobId, ClusterId};
use allhands_common::limit::SESSION_KEEPS_MAX;
use allhands_common::wire::client::{Keep, Offer};
use allhands_common::wire::data::Holder;
#[cfg(feature = "embedded")]
use allhands_server::cache::{Found, Lookup};
use tokio::sync::{Notify, mpsc};

pub use crate::error::NoLink;
use allhands_scheduler::client::{End, Event, Purpose};
use asking::Asking;
use detached::DetachedJobs;
pub use fetching::CannotLoad;
use fetching::Word;
use holdings::Received;
use listeners::Listeners;
use outbox::Outbox;
pub use shell::{Beginning, run};
use workers::Workers;

use crate::arrays::elsewhere::Keeper;

#[cfg(feature = "embedded")]
use crate::arrays::whole::{Stored, Whole};
#[cfg(feature = "embedded")]
use crate::notice::notice;
use crate::promise::Outcome;

/// The callers' side of a session.
#[derive(Debug, Default)]
pub struct Session {
    state: Mutex<State>,
    /// Calls that are submitted one by one.
    submits: submits::Submits,
    /// Wakes the session's loop.
    bell: Notify,
    /// Wakes who waits for the first attach, or for what there is instead.
    attached: Condvar,
    /// Slots of the cluster, as last heard.
    slots: AtomicU32,
    /// Whether any task has ended.
    has_run: AtomicBool,
    /// Results that workers keep for this process.
    handles: AtomicU32,
    workers: Mutex<Workers>,
    /// What it takes to run tasks again.
    budget: recipe::Budget,
    /// Who listens to what tasks say.
    pub listeners: Listeners,
    /// What it is there for, once it has begun.
    purpose: OnceLock<Purpose>,
    detached: DetachedJobs,
    asking: Asking,
    /// Cached results of an embedded cluster.
    #[cfg(feature = "embedded")]
    lookup: OnceLock<Lookup>,
}

/// Whether what was lost is there again, or why not.
type Remade = Result<(), String>;

#[derive(Debug, Default)]
struct State {
    /// Batches with changes that the loop has not seen.
    notes: Vec<Arc<Outbox>>,
    /// Blobs that are offered (or, `None`, not any more) and the loop has not seen, in order.
    offers: Vec<(BlobId, Option<Offer>)>,
    /// Who dials workers that want them.
    wanted: Option<mpsc::Sender<(BlobId, Holder)>>,
    /// Who fetches results from workers.
    fetching: Option<mpsc::UnboundedSender<Word>>,
    /// Questions to the leader who has a blob, and which of them are over, in order.
    wants: Vec<Event>,
    /// Results on which there is one handle more, ...
    keeps: Vec<Keep>,
    /// ... or fewer.
    let_go: Vec<BlobId>,
    /// Results that have come, or cannot be had, and the loop has not seen.
    fetched: Vec<(BlobId, Result<Arc<Received>, CannotLoad>)>,
    /// Lost ones whose tasks are to be run again, and who waits for that.
    lost: Vec<(BlobId, SyncSender<Remade>)>,
    /// The last handle is gone.
    closing: bool,
    /// Why the loop has ended: nobody will look at `notes` again.
    ended: Option<End>,
    /// A leader has taken the session, once.
    attached: bool,
    /// Why links are not there, by address.
    causes: Vec<Option<NoLink>>,
    /// How many coordinators there are.
    coordinators: usize,
}

impl State {
    /// No address will ever have a leader for this process, unless somebody does something.
    fn is_hopeless(&self) -> bool {
        let refused = |cause: &Option<NoLink>| cause.as_ref().is_some_and(|c| !c.retry_can_help);
        !self.causes.is_empty() && self.causes.iter().all(refused)
    }
}

impl Session {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why coordinators could not go on, as far as they have said.
    fn last_words(&self) -> Option<String> {
        let state = self.state();
        state.causes.iter().flatten().find_map(|cause| cause.last_words.clone())
    }

    /// What the workers are called.
    pub fn workers(&self) -> MutexGuard<'_, Workers> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What it is there for.
    pub fn purpose(&self) -> Purpose {
        self.purpose.get().copied().unwrap_or(Purpose::Own)
    }

    /// Puts a batch into the list of what the loop looks at.
    pub fn note(&self, outbox: &Arc<Outbox>) {
        let mut state = self.state();
        if let Some(end) = state.ended.clone() {
            drop(state);
            outbox.inbox.end(outbox.part, end);
            return;
        }
        state.notes.push(Arc::clone(outbox));
        drop(state);
        self.bell.notify_one();
    }

    /// Offers a blob to the cluster, or says that it was changed.
    pub fn offer(&self, offer: Offer) {
        self.offers(offer.blob.id, Some(offer));
    }

    /// Offers a blob no more.
    pub fn withdraw(&self, blob: BlobId) {
        self.offers(blob, None);
    }

    fn offers(&self, blob: BlobId, offer: Option<Offer>) {
        let mut state = self.state();
        if state.ended.is_some() {
            return;
        }
        state.offers.push((blob, offer));
        drop(state);
        self.bell.notify_one();
    }

    /// From now on, whoever wants a blob that is offered is put into `wanted`.
    pub fn tell_wanted(&self, wanted: mpsc::Sender<(BlobId, Holder)>) {
        self.state().wanted = Some(wanted);
    }

    /// From now on, what there is to be fetched is put into `fetching`.
    fn tell_fetching(&self, fetching: mpsc::UnboundedSender<Word>) {
        self.state().fetching = Some(fetching);
    }

    /// Tells whoever fetches results; `false` if there is nobody.
    fn order(&self, word: Word) -> bool {
        let state = self.state();
        state.fetching.as_ref().is_some_and(|fetching| fetching.send(word).is_ok())
    }

    /// Asks the leader who has a blob; `pass_on`: those who were named cannot be reached.
    fn want(&self, blob: BlobRef, pass_on: bool) {
        self.state().wants.push(Event::Want { blob, pass_on });
        self.bell.notify_one();
    }

    /// Does so no more.
    fn unwant(&self, blob: BlobId) {
        self.state().wants.push(Event::Unwant { blob });
        self.bell.notify_one();
    }

    /// One more handle on a result that workers keep, if that is not one too many.
    fn may_keep(&self) -> bool {
        let most = SESSION_KEEPS_MAX as u32;
        let one_more = |handles: u32| (handles < most).then_some(handles + 1);
        self.handles.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_ok()
    }

    /// A result is here, or cannot be had.
    fn fetched(&self, blob: BlobId, result: Result<Arc<Received>, CannotLoad>) {
        self.state().fetched.push((blob, result));
        self.bell.notify_one();
    }

    /// Has the task run again that has left a blob which nobody has any more, and waits until that has left it anew.
    pub fn make_again(&self, blob: BlobId) -> Remade {
        let ended = || Err("the session has ended".to_owned());
        let (tell, told) = sync_channel(1);
        let mut state = self.state();
        if state.ended.is_some() {
            return ended();
        }
        state.lost.push((blob, tell));
        drop(state);
        self.bell.notify_one();
        told.recv().unwrap_or_else(|RecvError| ended())
    }

    /// The last handle is gone: detach and end. How many executions end with that, which nobody has cancelled.
    pub fn close(&self) -> usize {
        let first = !std::mem::replace(&mut self.state().closing, true);
        let ends_job = first && self.purpose() == Purpose::Own;
        let left = if ends_job { self.left_running() } else { 0 };
        self.bell.notify_one();
        left
    }

    /// Whether nothing will come of any call any more.
    pub fn has_ended(&self) -> bool {
        self.state().ended.is_some()
    }

    /// A cached result that this process can read itself, for its cluster.
    #[cfg(feature = "embedded")]
    pub fn recall(&self, cluster: ClusterId, caching: &Caching, key: &CacheKey) -> Option<Outcome> {
        let lookup = self.lookup.get()?;
        let found = lookup.find(caching, key);
        if found.is_none()
            && let Some(why) = lookup.refusal()
        {
            notice(format_args!(
                "results are not cached: {why} (`ALLHANDS_CACHE` names another place)"
            ));
        }
        let Found { tag, codec, value: bytes, blobs } = found?;
        let arrays = blobs.into_iter().map(|blob| Whole::claimed(Stored::here(cluster, blob)));
        Some(Outcome { tag, codec, bytes, arguments: None, arrays: arrays.collect(), error: None })
    }

    /// A cached result that this process can read itself: it has none.
    #[cfg(not(feature = "embedded"))]
    pub const fn recall(&self, _: ClusterId, _: &Caching, _: &CacheKey) -> Option<Outcome> {
        None
    }

    /// What this process has read of the cache itself counts as used.
    pub fn count_recalled(&self) {
        #[cfg(feature = "embedded")]
        if let Some(lookup) = self.lookup.get() {
            lookup.count();
        }
    }

    /// Slots of the cluster, as last heard.
    pub fn slots(&self) -> u32 {
        self.slots.load(Ordering::Relaxed)
    }

    /// Waits for the first attach; else says why there is none, by address.
    ///
    /// # Errors
    /// No leader has taken the session in time, or none can.
    pub fn wait_attached(&self, patience: Duration) -> Result<(), Vec<Option<NoLink>>> {
        let until = Instant::now() + patience;
        let mut state = self.state();
        while !state.attached && state.ended.is_none() && !state.is_hopeless() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.attached.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        if state.attached { Ok(()) } else { Err(state.causes.clone()) }
    }
}

impl Keeper for Session {
    fn keep(&self, keep: Keep) -> bool {
        if !self.may_keep() {
            return false;
        }
        self.state().keeps.push(keep);
        self.bell.notify_one();
        true
    }

    fn let_go_of(&self, blob: BlobId) {
        self.handles.fetch_sub(1, Ordering::Relaxed);
        let mut state = self.state();
        if state.ended.is_some() {
            return;
        }
        state.let_go.push(blob);
        drop(state);
        self.bell.notify_one();
    }
}
