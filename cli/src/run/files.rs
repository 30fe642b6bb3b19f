//! Fetches the files that a program has written, by reading the result of its driver.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use allhands::interpreter::{self, warnings};
use allhands::{Cause, TaskError};
use allhands_calls::outputs::collection::{Collection, Redirection, newest_change};
use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_os::hex;
use anyhow::{Context, anyhow, bail};
use tokio::task::spawn_blocking;

use super::driver::{self, Ending};
use super::follow::Ended;
use super::{connect_as_program, summary};
use crate::operator::{AdminClient, AdminError};
use crate::output;

#[derive(Debug, Clone, Copy)]
pub(super) enum Target<'a> {
    /// This process has made the job, and so has named the paths itself.
    OwnPaths,
    CurrentFolder,
    Folder(&'a Path),
}

/// What a job that begins now tells whoever collects it: the paths in which the program may replace
/// files, and when those have last changed.
pub(super) fn describe(replaceable: &[PathBuf]) -> String {
    let time =
        newest_change(replaceable).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{} {}", time.as_nanos(), hex::encode_paths(replaceable))
}

/// Reads what [`describe`] has written.
fn parse_description(description: &str) -> Option<(SystemTime, Vec<PathBuf>)> {
    let (nanoseconds, paths) = description.split_once(' ')?;
    let newest_change = SystemTime::UNIX_EPOCH + Duration::from_nanos(nanoseconds.parse().ok()?);
    Some((newest_change, hex::decode_paths(paths)))
}

/// Writes the job's files, and returns the program's exit status.
pub(super) async fn fetch(
    client: &AdminClient,
    job: JobId,
    ended: Ended,
    target: Target<'_>,
    keeps_both: bool,
) -> anyhow::Result<u8> {
    let status = ended.status(job)?;
    let from = common_folder(&ended.outputs);
    let redirection = match target {
        Target::OwnPaths => None,
        Target::CurrentFolder => {
            let here = std::env::current_dir().context("cannot find the current folder")?;
            if here != from && here.starts_with(&from) && !ended.outputs.is_empty() {
                bail!(
                    "job {job} writes outside the current folder: allow that with `--into {}`, or \
                     name another folder",
                    output::quote_path(&from)
                );
            }
            Some(redirection(from, here))
        }
        Target::Folder(folder) => {
            let made = std::fs::create_dir_all(folder).and_then(|()| folder.canonicalize());
            Some(redirection(
                from,
                made.with_context(|| format!("cannot use {}", folder.display()))?,
            ))
        }
    };
    let (newest_change, mut replaceable) =
        parse_description(&ended.collection).context("the job is damaged")?;
    // The program has seen nothing of another folder.
    if redirection.as_ref().is_some_and(|it| it.from != it.to) {
        replaceable.clear();
    }
    let AdminResponse::Job(view) = client.request(&AdminRequest::Job(job)).await? else {
        return Err(AdminError::Unexpected.into());
    };
    let name = summary::record_name(job, &view.summary.name);
    let report = Arc::default();
    let collection =
        Collection { redirection, newest_change, replaceable, job, name, keeps_both, report };
    let read = spawn_blocking({
        let (client, collection) = (client.clone(), collection.clone());
        move || read_result(&client, job, collection)
    });
    let read = read.await?;
    for warning in warnings::take_pending() {
        output::notice(format_args!("allhands: {warning}"));
    }
    let read = read.with_context(|| format!("cannot fetch the files of job {job}"))?;
    let Ending { is_in_place } = read.map_err(|error| explain(&error, &collection, status))?;
    if !matches!(target, Target::OwnPaths) {
        match is_in_place {
            true => output::notice(
                "allhands: no files are fetched: the worker sees the program's folder, so the \
                 program has written there",
            ),
            false => summary::print(&collection.name, status, &collection.report()),
        }
    }
    Ok(status)
}

fn read_result(
    client: &AdminClient,
    job: JobId,
    collection: Collection,
) -> anyhow::Result<Result<Ending, TaskError>> {
    driver::register_reader();
    let mut job = interpreter::collect(&connect_as_program(client)?, job, collection)?;
    Ok(job.results().next().context("it has no call")?.result())
}

fn explain(error: &TaskError, collection: &Collection, status: u8) -> anyhow::Error {
    let Collection { job, newest_change, keeps_both, .. } = *collection;
    let conflicts = &collection.report().conflicts;
    let why = match error.cause() {
        Some(Cause::BadResult { message }) => {
            let conflicts = match conflicts.is_empty() || keeps_both {
                true => String::new(),
                false => summary::explain_conflicts(job, conflicts, newest_change),
            };
            format!(
                "{message}{conflicts}. `allhands collect --into NEW_FOLDER {job}` gives you all \
                 the program's files"
            )
        }
        Some(Cause::ResultLost { .. }) => "the workers that kept them are lost".into(),
        _ => error.to_string(),
    };
    anyhow!("job {job} has exited with status {status}, but none of its files was written: {why}")
}

/// Files below `from` stay at their paths if those are below `to`.
fn redirection(from: PathBuf, to: PathBuf) -> Redirection {
    Redirection { from: if from.starts_with(&to) { to.clone() } else { from }, to }
}

/// The innermost path that contains all `outputs`. The program's own folder is one, or is in one.
fn common_folder(outputs: &[PathBuf]) -> PathBuf {
    let mut folders = outputs.iter().take(1).flat_map(|first| first.ancestors());
    let common = folders.find(|folder| outputs.iter().all(|it| it.starts_with(folder)));
    common.unwrap_or_else(|| "/".as_ref()).into()
}
