//! Flushes the unfinished line that a Rust task may have left in the buffer of stdout. A flush at
//! exit would come too late, because the program does not wait for executors to exit.
//!
//! A dedicated thread flushes, because another thread may hold std's lock for ever.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use allhands_os::own_threads;
use allhands_os::sync::Mutex;

/// How long to wait for a flush. After a timeout, no new flush is requested until that one has
/// ended.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

struct Flusher {
    request: SyncSender<()>,
    done: Receiver<()>,
    has_timed_out: bool,
}

static FLUSHER: LazyLock<Mutex<Flusher>> = LazyLock::new(|| {
    let (request, asked) = sync_channel(1);
    let (tell, done) = sync_channel(1);
    let flush = move || {
        for () in asked {
            _ = (io::stdout().flush(), tell.send(()));
        }
    };
    // Without the thread, both channels are closed.
    _ = own_threads::spawn(thread::Builder::new().name("allhands-stdout".into()), flush);
    Mutex::new(Flusher { request, done, has_timed_out: false })
});

pub(crate) fn flush() {
    let Some(mut flusher) = FLUSHER.try_lock() else { return };
    if !flusher.has_timed_out || flusher.done.try_recv().is_ok() {
        _ = flusher.request.send(());
        flusher.has_timed_out = flusher.done.recv_timeout(FLUSH_TIMEOUT).is_err();
    }
}
