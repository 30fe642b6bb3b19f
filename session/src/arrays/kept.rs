//! Maps that an executor keeps for tasks that may follow. Those that were used least recently go first, and all of them
//! when its worker needs their room.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread;

use rustix::process::{Resource, getrlimit};

use super::whole::Whole;

/// How many: each holds an open file, and most of those that this process may have are for its tasks.
static MAPS_MAX: LazyLock<usize> = LazyLock::new(|| {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 4).map_or(128, |maps| maps.min(128))
});

/// How long they are together, in bytes.
const BYTES_MAX: u64 = 8 << 30;

static KEPT: Mutex<Vec<Arc<Whole>>> = Mutex::new(Vec::new());

/// When a map was used last, in uses of all of them.
#[derive(Debug, Default)]
pub struct Used(AtomicU64);

impl Used {
    pub fn now(&self) {
        static USES: AtomicU64 = AtomicU64::new(1);
        self.0.store(USES.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    fn at(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Keeps `whole`, and lets go of others for it if need be.
pub fn keep(whole: &Arc<Whole>) {
    let mut kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    // A file in place that was changed or removed is of no use to any task, and its map keeps its space.
    let mut gone: Vec<_> = kept.extract_if(.., |kept| kept.check().is_err()).collect();
    while !kept.is_empty() && (kept.len() >= *MAPS_MAX || bytes(&kept) + whole.length() > BYTES_MAX)
    {
        let oldest = (0..kept.len()).min_by_key(|at| kept[*at].used().at()).unwrap_or(0);
        gone.push(kept.swap_remove(oldest));
    }
    kept.push(Arc::clone(whole));
    drop(kept);
    if !gone.is_empty() {
        // Of an array that nobody else has any more this gives back its space, gibibytes perhaps: the task need not wait for it.
        // Where there is no thread, it does.
        _ = thread::Builder::new().name("allhands-unmap".into()).spawn(move || drop(gone));
    }
}

/// Lets go of all of them: what tasks use at the moment stays mapped as long as they do.
pub fn let_go() {
    let gone = std::mem::take(&mut *KEPT.lock().unwrap_or_else(PoisonError::into_inner));
    drop(gone);
}

fn bytes(kept: &[Arc<Whole>]) -> u64 {
    kept.iter().map(|whole| whole.length()).sum()
}
