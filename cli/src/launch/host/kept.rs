//! Keeps the promised results of named runs while their cluster is stopped.
//!
//! Large results are on workers, whose files or machines go away. So a coordinator's host exports
//! them before it stops, and imports them once it runs again and the cluster has a worker. A file is
//! removed only after all of it was imported, so there may be several.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands_common::net::host_port::ADMIN_IDENTITY;
use allhands_common::net::random;
use anyhow::ensure;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Plan, STATE_DIR, admin_client, ready_workers};
use crate::operator::AdminClient;
use crate::saved_results::{self, ResultFilter};
use crate::{directory, output};

const EXTENSION: &str = "results";
const EXPORT_FAILURE_FILE: &str = "export-trouble";
const IMPORT_FAILURE_FILE: &str = "import-trouble";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The first pause after a failed import. It doubles, because each try reads the whole file.
const FIRST_BACKOFF: Duration = Duration::from_secs(10);

/// What a host tells `allhands up` about the results that it has kept.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeptResults {
    None,
    Waiting,
    ImportFailed(String),
}

pub(super) fn state(dir: &Path) -> KeptResults {
    if files(dir).is_empty() {
        return KeptResults::None;
    }
    fs::read_to_string(dir.join(IMPORT_FAILURE_FILE))
        .map_or(KeptResults::Waiting, KeptResults::ImportFailed)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join(STATE_DIR)).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|one| one == EXTENSION)).collect()
}

/// Exports the promised results, and returns the new file.
pub(super) async fn export(dir: &Path, operator: &AdminClient) -> anyhow::Result<PathBuf> {
    let name = format!("{:016x}.{EXTENSION}", u64::from_le_bytes(random::bytes()?));
    let file = dir.join(STATE_DIR).join(name);
    let filter = ResultFilter { only_promised: true, ..ResultFilter::default() };
    output::notice(saved_results::export(operator, filter, &file).await?);
    // An earlier failure has done no harm.
    take_export_failure(dir);
    Ok(file)
}

pub(super) fn record_export_failure(dir: &Path, error: &anyhow::Error) {
    record_failure(&dir.join(EXPORT_FAILURE_FILE), error);
}

/// Why the host could not export when its cluster was idle. This is reported only once.
pub(super) fn take_export_failure(dir: &Path) -> Option<String> {
    let path = dir.join(EXPORT_FAILURE_FILE);
    fs::read_to_string(&path).ok().inspect(|_| _ = fs::remove_file(&path))
}

fn record_failure(path: &Path, error: &anyhow::Error) {
    let text = format!("{error:#}");
    output::notice(&text);
    // On a full disk, nothing more can be done.
    _ = directory::write_private(path, text.as_bytes());
}

/// Returns a future that imports the files that exist at this call, and then stays pending.
pub(super) fn restore(dir: &Path, plan: &Plan) -> impl Future<Output = Infallible> {
    let files = files(dir);
    let failure_path = dir.join(IMPORT_FAILURE_FILE);
    // The file usually does not exist.
    _ = fs::remove_file(&failure_path);
    async move {
        let mut backoff = FIRST_BACKOFF;
        let mut waiting = VecDeque::from(files);
        while let Some(file) = waiting.pop_front() {
            if let Err(error) = import(dir, plan, &file).await {
                record_failure(&failure_path, &error.context(file.display().to_string()));
                waiting.push_back(file);
                sleep(backoff).await;
                backoff *= 2;
            }
        }
        std::future::pending().await
    }
}

async fn import(dir: &Path, plan: &Plan, file: &Path) -> anyhow::Result<()> {
    let operator = admin_client(dir, plan, ADMIN_IDENTITY)?;
    while ready_workers(&operator).await.unwrap_or(0) == 0 {
        sleep(POLL_INTERVAL).await;
    }
    let report = saved_results::import(&operator, file).await?;
    ensure!(report.is_complete(), "{}", report.to_string().trim().replace('\n', "; "));
    output::notice(report);
    Ok(fs::remove_file(file)?)
}
