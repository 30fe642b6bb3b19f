//! The background runtime that drives timers and sockets of `async` tasks, whichever thread polls
//! the tasks.

use std::sync::OnceLock;
use std::thread;

use tokio::runtime::{Builder, Handle, Runtime};

use crate::platform::spawn_own_thread;

/// The runtime of the background thread, which lives as long as the process.
pub fn runtime() -> &'static Handle {
    static DRIVER: OnceLock<Handle> = OnceLock::new();
    DRIVER.get_or_init(|| {
        let runtime = new_runtime();
        let handle = runtime.handle().clone();
        let drive = move || runtime.block_on(std::future::pending::<()>());
        match spawn_own_thread(thread::Builder::new().name("allhands-async".into()), drive) {
            Ok(_) => handle,
            Err(error) => {
                panic!("cannot start a thread for async tasks: {error}; raise `ulimit -u`")
            }
        }
    })
}

pub fn new_runtime() -> Runtime {
    match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            panic!("cannot start a runtime for an async task: {error}; raise `ulimit -n`")
        }
    }
}
