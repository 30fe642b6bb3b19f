//! Clusters that serve one test after the other. Starting a cluster and sending it this program
//! takes longer than most tests do.

use std::ops::Deref;
use std::sync::{Mutex, mpsc};
use std::thread;

use crate::support::{Dev, MOUNT_NAMESPACE, can_unshare};

/// An idle cluster of a debug build takes about a fifteenth of a core.
const IDLE_MAX: usize = 3;

/// The clusters that no test is using, each with the arguments that started it. The first has been
/// idle for longest.
static IDLE: Mutex<Vec<(String, Dev)>> = Mutex::new(Vec::new());

/// A cluster that one test has to itself, and that others may use before and after it. The test
/// must not stop or reconfigure its processes, or count its jobs.
pub(crate) struct Reused {
    arguments: String,
    /// `None` only during `drop`.
    dev: Option<Dev>,
}

impl Reused {
    /// A cluster with one coordinator and `workers` workers of one slot, started with `flags`.
    pub(crate) fn new(workers: u32, flags: &str) -> Self {
        let arguments = format!("--coordinators 1 --workers {workers} --slots 1 {flags}");
        let idle = IDLE.lock().unwrap().extract_if(.., |(other, _)| *other == arguments).next();
        let dev = idle.map_or_else(|| start(arguments.clone()), |(_, dev)| dev);
        Self { arguments, dev: Some(dev) }
    }

    /// Like [`new`](Self::new), for a test whose workers must not see the program's directory. If
    /// the system cannot hide it, reports a skip and returns `None`.
    pub(crate) fn hidden(workers: u32, flags: &str) -> Option<Self> {
        can_unshare(MOUNT_NAMESPACE).then(|| Self::new(workers, flags))
    }
}

impl Deref for Reused {
    type Target = Dev;

    fn deref(&self) -> &Dev {
        self.dev.as_ref().unwrap()
    }
}

impl Drop for Reused {
    fn drop(&mut self) {
        // Reuse the cluster only after a success, because a failed test may have left it in any
        // state.
        if thread::panicking() {
            return;
        }

        let mut idle = IDLE.lock().unwrap();
        idle.push((self.arguments.clone(), self.dev.take().unwrap()));
        if idle.len() > IDLE_MAX {
            idle.remove(0);
        }
    }
}

/// Stops the idle clusters, and removes their directories.
pub(crate) fn stop_all() {
    IDLE.lock().unwrap().clear();
}

fn start(arguments: String) -> Dev {
    let (sender, started) = mpsc::channel();
    thread::spawn(move || {
        sender.send(Dev::start(&arguments.split_whitespace().collect::<Vec<_>>())).unwrap();
        // Keep this thread alive, because the kernel kills the cluster when the thread that started
        // it ends.
        loop {
            thread::park();
        }
    });
    started.recv().expect("the cluster should have started")
}
