//! Signal handling. The first SIGTERM or Ctrl-C requests a graceful shutdown, and the second ends
//! the process at once. SIGURG also requests a graceful shutdown, but never forces an exit.

use std::future::Future;
use std::io;

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::{exit, systemd};

/// Completes at the first signal. Must be called inside a tokio runtime.
pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut urgent = signal(SignalKind::from_raw(Signal::URG.as_raw()))?;
    let (sender, mut requested) = watch::channel(false);
    tokio::spawn(async move {
        let mut was_signalled = false;
        loop {
            let counts = tokio::select! {
                _ = terminate.recv() => true,
                _ = interrupt.recv() => true,
                _ = urgent.recv() => false,
            };
            if counts && std::mem::replace(&mut was_signalled, true) {
                exit_immediately();
            }
            sender.send_replace(true);
            systemd::report_stopping();
        }
    });
    Ok(async move {
        // This fails only if the task above is gone, which means that the runtime is shutting down.
        let _ = requested.wait_for(|requested| *requested).await;
    })
}

#[expect(
    clippy::exit,
    clippy::disallowed_methods,
    reason = "asked twice: whoever waits for an orderly end has lost patience with it"
)]
fn exit_immediately() -> ! {
    std::process::exit(exit::INTERRUPTED.into())
}
