//! Finds out whether the worker's disks hang, are full or have turned read-only, by writing a small
//! file now and then.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use allhands_common::net::spawn::spawn;
use allhands_common::wire::measurement::DiskFault;
use allhands_os::disk::is_full;
use allhands_store::blobs::Store;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// The pause between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A probe that takes longer than this counts as hung. A disk that is merely overloaded may take as
/// long, and its worker then gets no new tasks for a while.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The data that a probe writes. It is too large to be stored inline in an inode, so the write
/// needs a disk block.
const PROBE_DATA: [u8; 4096] = [0; 4096];

/// Probes the directory of `store` and `scratch`, and reports each change until the receiver is
/// dropped.
pub(crate) fn watch(store: Store, scratch: PathBuf) -> mpsc::Receiver<Option<DiskFault>> {
    let (changes, receiver) = mpsc::channel(1);
    let data = store.dir().parent().unwrap_or_else(|| store.dir()).to_owned();
    spawn(async move {
        let mut reporter = Reporter { changes, last_fault: None };
        while !reporter.changes.is_closed() {
            sleep(PROBE_INTERVAL).await;
            let fault = match reporter.probe(&data, Some(store.clone())).await {
                None => reporter.probe(&scratch, None).await,
                fault => fault,
            };
            reporter.report(fault).await;
        }
    });
    receiver
}

struct Reporter {
    changes: mpsc::Sender<Option<DiskFault>>,
    last_fault: Option<DiskFault>,
}

impl Reporter {
    /// Writes a file in `directory`, and returns the fault if that fails. A hung write is reported
    /// while it still hangs. On a full disk, `store` evicts unneeded blobs.
    async fn probe(&mut self, directory: &Path, store: Option<Store>) -> Option<DiskFault> {
        let (done, mut written) = oneshot::channel();
        let file = directory.join("probe");
        let evicts = move || store.as_ref().is_some_and(Store::evict_one);
        // A hung write on the runtime's blocking pool would keep the process from exiting, so use a
        // dedicated thread.
        let thread = thread::Builder::new().name("allhands-probe".into());
        thread.spawn(move || _ = done.send(write_probe_file(&file, evicts))).ok()?;
        let directory = directory.display();
        let written = match timeout(PROBE_TIMEOUT, &mut written).await {
            Ok(written) => written,
            Err(_) => {
                let description = format!("its disk hangs: a write in {directory} does not end");
                self.report(Some(DiskFault { description, hangs: true })).await;
                written.await
            }
        };
        let error = written.ok()?.err()?;
        Some(DiskFault {
            description: format!("its disk fails: {error}, in {directory}"),
            hangs: false,
        })
    }

    async fn report(&mut self, fault: Option<DiskFault>) {
        if fault == self.last_fault {
            return;
        }
        match &fault {
            Some(DiskFault { description, .. }) => {
                tracing::warn!(
                    "this worker gets no tasks that another can run, because {description}"
                );
            }
            None => tracing::info!("the disk works again"),
        }
        self.last_fault.clone_from(&fault);
        // This fails only if the worker's loop has ended.
        _ = self.changes.send(fault).await;
    }
}

fn write_probe_file(path: &Path, evicts: impl Fn() -> bool) -> io::Result<()> {
    loop {
        let written = File::create(path).and_then(|mut file| {
            file.write_all(&PROBE_DATA)?;
            file.sync_data()
        });
        _ = fs::remove_file(path);
        match written {
            Err(error) if is_full(&error) && evicts() => {}
            written => return written,
        }
    }
}
