//! Which cluster a call uses if it names none.
//!
//! A program has one default cluster. In a test binary, each `#[allhands::test]` has its own, for
//! its thread and for those that allhands starts for it. All other threads there share one more.

use std::cell::Cell;
use std::ffi::OsString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allhands_portable::sync::{Mutex, MutexGuard};
use allhands_variables::ALLHANDS_CLUSTER;

use super::Cluster;
use crate::error::{Error, ErrorKind, Result};
use crate::init_check;

static OF_PROCESS: DefaultCluster = DefaultCluster::new(false);

thread_local! {
    static OF_TEST: Cell<Option<&'static DefaultCluster>> = const { Cell::new(None) };
}

/// The place of a default cluster.
#[derive(Debug)]
pub(crate) struct DefaultCluster {
    cluster: Mutex<Option<Cluster>>,
    /// Whether no other cluster may be started in place of one that has ended.
    is_chosen: AtomicBool,
    /// Whether a test has asked for the cluster and the cache that the shell names.
    is_from_env: bool,
}

impl DefaultCluster {
    const fn new(is_from_env: bool) -> Self {
        Self { cluster: Mutex::new(None), is_chosen: AtomicBool::new(false), is_from_env }
    }

    /// The one of this thread.
    pub(crate) fn current() -> &'static Self {
        OF_TEST.get().unwrap_or(&OF_PROCESS)
    }

    /// Makes this the default of the current thread, for as long as the guard lives.
    pub(crate) fn enter(&'static self) -> EnteredDefault {
        EnteredDefault(OF_TEST.replace(Some(self)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Cluster>> {
        self.cluster.lock()
    }

    /// Returns the cluster, which it starts or joins if necessary.
    pub(super) fn get(&self, lease: Option<Duration>) -> Result<Cluster> {
        let mut place = self.lock();
        if let Some(cluster) = place.as_ref().filter(|cluster| !cluster.link().has_ended()) {
            return Ok(cluster.clone());
        }

        // The environment may name another cluster, or none.
        if self.is_chosen.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::DefaultEnded));
        }

        let cluster = Cluster::from_variables(self.variable(), None, lease)?;
        *place = Some(cluster.clone());
        Ok(cluster)
    }

    /// Makes `cluster` the default for good, and returns the one before it.
    pub(super) fn choose(&self, cluster: Option<Cluster>) -> Option<Cluster> {
        let mut place = self.lock();
        self.is_chosen.store(true, Ordering::Relaxed);
        std::mem::replace(&mut place, cluster)
    }

    /// Whether calls go to other processes than this one's. This starts nothing.
    pub(crate) fn is_remote(&self) -> bool {
        match &*self.lock() {
            Some(cluster) => !cluster.is_embedded(),
            None => self.variable().is_some(),
        }
    }

    /// Whether the cluster and the cache of the user's shell are out of bounds.
    pub(super) fn is_isolated(&self) -> bool {
        !self.is_from_env && init_check::is_test_binary()
    }

    fn variable(&self) -> Option<OsString> {
        std::env::var_os(ALLHANDS_CLUSTER).filter(|_| !self.is_isolated())
    }
}

/// Gives a thread its earlier default back when it is dropped.
#[derive(Debug)]
pub(crate) struct EnteredDefault(Option<&'static DefaultCluster>);

impl Drop for EnteredDefault {
    fn drop(&mut self) {
        OF_TEST.set(self.0);
    }
}

/// The default cluster of one test, which ends when this is dropped.
#[derive(Debug)]
#[must_use = "keep this guard until the test ends"]
pub struct TestCluster {
    default: &'static DefaultCluster,
    _entered: EnteredDefault,
}

impl TestCluster {
    pub(crate) fn enter(is_from_env: bool) -> Self {
        // Threads may outlive the test, and these are only a few bytes.
        let default = Box::leak(Box::new(DefaultCluster::new(is_from_env)));
        Self { default, _entered: default.enter() }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Other tests may share a cluster that this one has chosen. That ends with its last handle.
        let is_own = !self.default.is_chosen.load(Ordering::Relaxed);
        if let Some(cluster) = self.default.choose(None).filter(|_| is_own) {
            cluster.0.end();
        }
    }
}
