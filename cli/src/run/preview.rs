//! The folder of a *preview*, which `collect --now` makes. A later one of the same job may replace
//! the files there, except those that the user has changed since.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use allhands_calls::outputs::collection::newest_change;
use allhands_common::id::JobId;
use anyhow::Context;

/// Has the job's id, and when the folder had last changed after the preview.
const MARKER: &str = ".allhands-look";

/// When the last preview of `job` has ended, if `folder` has one.
pub(super) fn last_time(folder: &Path, job: JobId) -> Option<SystemTime> {
    let text = fs::read_to_string(folder.join(MARKER)).ok()?;
    let nanoseconds = text.trim_end().strip_prefix(&format!("{job} "))?.parse().ok()?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanoseconds))
}

/// Records a preview. The folder must have had no other files before its first.
pub(super) fn record(folder: &Path, job: JobId) -> anyhow::Result<()> {
    let time = newest_change(&[folder.into()]).duration_since(SystemTime::UNIX_EPOCH);
    let text = format!("{job} {}\n", time.unwrap_or_default().as_nanos());
    let marker = folder.join(MARKER);
    fs::write(&marker, text).with_context(|| format!("cannot write {}", marker.display()))
}
