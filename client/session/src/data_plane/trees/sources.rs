//! The trees that this process has named. Any of its sessions may be asked for them.

use std::collections::VecDeque;
use std::io;
use std::path::{self, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use allhands_calls::error::Error;
use allhands_common::id::TreeId;
use allhands_common::net::random;
use allhands_store::tree::scan::{Scan, scan};
use allhands_store::tree::{Kind, Selection, contents, digest, stamp};

/// Most trees that are remembered. Each version of the listed files is one.
const SOURCES_MAX: usize = 256;

/// The most recently used is last.
static SOURCES: Mutex<VecDeque<Arc<Source>>> = Mutex::new(VecDeque::new());

#[derive(Debug)]
pub(super) struct Source {
    pub(super) id: TreeId,
    selection: Selection,
    scan: OnceLock<Result<Scan, String>>,
}

impl Source {
    /// What people call it.
    pub(super) const fn name(&self) -> &'static str {
        if self.selection.library_path.is_some() { "the Python environment" } else { "the files" }
    }

    /// The first call blocks.
    pub(super) fn scan(&self) -> Result<&Scan, String> {
        let scanned =
            self.scan.get_or_init(|| scan(&self.selection).map_err(|error| error.to_string()));
        scanned.as_ref().map_err(String::clone)
    }
}

/// Names an environment, without looking into it. Returns the value of its variable.
///
/// # Errors
/// The system gives no random bytes.
pub fn environment(selection: Selection) -> io::Result<String> {
    Ok(add(Source { id: TreeId(random::bytes()?), selection, scan: OnceLock::new() }))
}

/// Names files and folders as they are now, with the working directory. Returns the value of their variable, which changes
/// when they do.
///
/// # Errors
/// One of them cannot be read.
pub fn files(paths: &[PathBuf]) -> Result<String, Error> {
    let named = || {
        let selection = select(paths)?;
        let scan = scan(&selection)?;
        Ok(add(Source { id: TreeId(digest(&scan.listing)), selection, scan: Ok(scan).into() }))
    };
    named().map_err(|error: io::Error| Error::files(error.to_string()))
}

/// A digest of the paths and contents of files and folders. Blocks.
///
/// # Errors
/// One of them cannot be read.
pub fn digest_files(paths: &[PathBuf]) -> Result<[u8; 16], Error> {
    let digest = select(paths).and_then(|selection| contents::digest_of(&scan(&selection)?));
    digest.map_err(|error| Error::files(error.to_string()))
}

fn select(paths: &[PathBuf]) -> io::Result<Selection> {
    let here = std::env::current_dir().ok().map(|here| Ok((here.into(), Kind::Empty)));
    let roots = paths.iter().map(|path| Ok((path::absolute(path)?.into(), Kind::Own)));
    Ok(Selection { roots: roots.chain(here).collect::<io::Result<_>>()?, library_path: None })
}

fn add(source: Source) -> String {
    let stamp = stamp::of(source.id, &source.selection);
    let mut all = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|other| other.id != source.id);
    if all.len() == SOURCES_MAX {
        // An environment is named once, and needed to the end.
        let oldest = all.iter().position(|other| other.selection.library_path.is_none());
        all.remove(oldest.unwrap_or(0));
    }
    all.push_back(Arc::new(source));
    stamp
}

pub(super) fn get(tree: TreeId) -> Option<Arc<Source>> {
    let all = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    all.iter().find(|source| source.id == tree).cloned()
}
