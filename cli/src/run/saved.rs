//! Writes the files of a [save](allhands_calls::outputs::save) into the user's folder.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use allhands::Cluster;
use allhands::interpreter::open_kept_blob;
use allhands_calls::outputs::change::Change;
use allhands_calls::outputs::collection::{Collection, Redirection};
use allhands_calls::outputs::save::{Index, OpenPacks, SavedFile};
use allhands_calls::outputs::{Destination, OutputReceiver};
use allhands_common::failure::Cause;
use allhands_common::wire::saves::Save;
use allhands_originals::{Keeper, Settings, finish_interrupted};

use super::driver::is_checkpoint;
use super::files::common_folder;
use crate::output;

#[derive(Debug)]
pub(super) struct Request {
    pub(super) save: Save,
    pub(super) outputs: Vec<PathBuf>,
    pub(super) collection: Collection,
    /// Where the files go that the program has written outside its outputs, if they are wanted.
    pub(super) stray_folder: Option<PathBuf>,
    /// Whether the files are wanted as they were found, and have nothing to do with the user's.
    pub(super) is_look: bool,
}

/// What a save says besides its files.
#[derive(Debug, Default)]
pub(super) struct Fetched {
    pub(super) is_in_place: bool,
    pub(super) warnings: Vec<String>,
    pub(super) strays: Vec<PathBuf>,
}

/// Blocks until all files are in place, or none is.
pub(super) fn fetch(cluster: &Cluster, request: Request) -> Result<Fetched, Cause> {
    let Request { save, outputs, collection, stray_folder, is_look } = request;
    let find = |blob| open_kept_blob(cluster, blob);
    let index = Index::read(save.index, &find)?;
    let packs = OpenPacks::open_all(&index, &find)?;
    let mut files = packs.read_pages(&index.pages)?;
    if is_look {
        files.retain(|file| !matches!(file.change, Change::Removal(_)));
    } else if let Some(checkpoints) = &index.checkpoints {
        // The program was lost, perhaps in the middle of a checkpoint.
        files.retain(|file| !is_checkpoint(&checkpoints.paths, &file.path));
        files.extend(packs.read_pages(&checkpoints.pages)?);
    }
    let is_stray = |file: &mut SavedFile| !outputs.iter().any(|it| file.path.starts_with(it));
    let mut stray_files: Vec<_> = files.extract_if(.., is_stray).collect();
    let strays: Vec<_> = stray_files.iter().map(|file| file.path.clone()).collect();
    if let Some(Redirection { from, to }) = &collection.redirection {
        files.iter_mut().for_each(|file| redirect(file, from, to));
    }
    if let Some(folder) = &stray_folder {
        let above = common_folder(&[&outputs[..], &strays].concat());
        stray_files.iter_mut().for_each(|file| redirect(file, &above, folder));
        files.append(&mut stray_files);
    }
    for SavedFile { change, .. } in files.iter_mut().filter(|_| is_look) {
        if let Change::File { seen_at, .. } = change {
            *seen_at = None;
        }
    }
    write(files, &packs, collection, outputs.into_iter().chain(stray_folder))?;
    Ok(Fetched { is_in_place: index.is_in_place, warnings: index.warnings, strays })
}

fn redirect(file: &mut SavedFile, from: &Path, to: &Path) {
    if let Ok(rest) = file.path.strip_prefix(from) {
        file.path = to.iter().chain(rest).collect();
    }
}

fn write(
    files: Vec<SavedFile>,
    packs: &OpenPacks,
    collection: Collection,
    allowed: impl Iterator<Item = PathBuf>,
) -> Result<(), Cause> {
    let settings = Settings::from_env(collection.name.clone());
    let settings = settings.map_err(|error| Cause::BadResult { message: error.to_string() })?;
    let notice = |text: &String| output::notice(format_args!("allhands: {text}"));
    finish_interrupted(&settings).iter().for_each(notice);
    let keeper = Arc::new(Mutex::new(Keeper::new(settings)));
    let mut receiver =
        OutputReceiver::new(Destination::Collection(Arc::clone(&keeper), collection));
    receiver.allow(allowed);
    let unpacked = receiver.unpack_save(files, packs);
    receiver.tidy().iter().for_each(notice);
    keeper.lock().unwrap_or_else(PoisonError::into_inner).close();
    unpacked
}
