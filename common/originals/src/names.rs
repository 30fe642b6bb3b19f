//! Asks a disk how it treats a name. No list says that: it depends on the server, on the options of
//! the mount, and sometimes on the directory.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use allhands_common::planted::planted;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_os::disk::is_full;

use crate::disk::{self, Kind, Open, disk};
use crate::error::{bad_name, failure, name_clash};

/// Every disk holds a name of this length, with some to spare. eCryptfs allows only 143 bytes.
const PORTABLE_BYTES_MAX: usize = 100;
const NATIVE_BYTES_MAX: usize = 255;

/// The names of devices, which Windows refuses with any extension.
const RESERVED_NAMES: [&str; 6] = ["aux", "com", "con", "lpt", "nul", "prn"];

/// How many listings of directories [`Spellings`] remembers.
const LISTINGS_MAX: usize = 64;

/// The name of the original of `path`. It fits wherever the file's own name does.
pub(crate) fn of_original(number: u64, path: &Path) -> OsString {
    let name = path.file_name().unwrap_or_default().as_bytes();
    if planted("name_of_original_cut_anywhere") {
        let cut = &name[..name.len().min(PORTABLE_BYTES_MAX)];
        return OsStr::from_bytes(&[format!("{number}-").as_bytes(), cut].concat()).into();
    }
    let text = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let start = &text[..text.floor_char_boundary(PORTABLE_BYTES_MAX)];
    format!("{number}-{}", start.trim_end_matches(['.', ' '])).into()
}

fn is_portable(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else { return false };
    let stem = name.split('.').next().unwrap_or_default().trim_end();
    let stem = stem.strip_suffix(|last: char| last.is_ascii_digit()).unwrap_or(stem);
    name.len() <= PORTABLE_BYTES_MAX
        && name.bytes().all(|byte| matches!(byte, b' '..=b'~') && !br#"<>:"\|?*"#.contains(&byte))
        && !name.ends_with(['.', ' '])
        && !RESERVED_NAMES.iter().any(|reserved| stem.eq_ignore_ascii_case(reserved))
}

fn lowercase(name: &OsStr) -> String {
    name.to_string_lossy().to_lowercase()
}

/// A file or directory that is to be made.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewName<'a> {
    pub(crate) path: &'a Path,
    pub(crate) is_directory: bool,
}

/// Those of `names` that a disk may refuse, or take for another of them.
pub(crate) fn in_doubt<'a>(names: &[NewName<'a>]) -> Vec<NewName<'a>> {
    let mut counts = SortedMap::<_, usize>::new();
    for name in names {
        *counts.entry(lowercase(name.path.as_os_str())).or_default() += 1;
    }
    let is_in_doubt = |NewName { path, .. }: &&NewName<'_>| {
        let name = path.file_name().unwrap_or_default();
        name.len() > NATIVE_BYTES_MAX
            || counts.get(&lowercase(path.as_os_str())) != Some(&1)
            || !is_portable(name) && disk().kind(existing_parent(path)) != Kind::Native
    };
    names.iter().filter(is_in_doubt).filter(|_| !planted("names_not_tried")).copied().collect()
}

/// Makes each of `names` in its scratch directory, which stands for the nearest one that exists.
pub(crate) fn try_out(names: &[(NewName<'_>, PathBuf)]) -> io::Result<()> {
    for (at, (NewName { path, is_directory }, scratch)) in names.iter().enumerate() {
        let trial = scratch.join(path.strip_prefix(existing_parent(path)).unwrap_or(path));
        let parent = trial.parent().unwrap_or(scratch);
        let made = disk::make_directories(parent, 0o700).and_then(|()| match is_directory {
            true => disk::make_directory(&trial, 0o700),
            false => disk().open(&trial, Open::New(0o600)).map(drop),
        });
        match made {
            Ok(()) => {}
            Err(error) if is_full(&error) => return Err(failure(path, &error)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let mut earlier = names[..at].iter().map(|(other, _)| other.path);
                let folded = lowercase(path.as_os_str());
                let other = earlier.find(|other| lowercase(other.as_os_str()) == folded);
                return Err(name_clash(
                    path,
                    other.unwrap_or_else(|| "another of the task's".as_ref()),
                ));
            }
            Err(error) => return Err(bad_name(path, &error)),
        }
    }
    Ok(())
}

/// The nearest directory above `path` that exists.
pub(crate) fn existing_parent(path: &Path) -> &Path {
    path.ancestors().skip(1).find(|directory| disk::is_directory(directory)).unwrap_or(path)
}

/// Finds out how a disk that ignores case spells a path.
#[derive(Debug, Default)]
pub struct Spellings {
    listings: SortedMap<PathBuf, SortedSet<OsString>>,
}

impl Spellings {
    /// Makes the next answers exact. Otherwise a name that was listed earlier counts as still there.
    pub fn forget(&mut self) {
        self.listings.clear();
    }

    /// The existing `path`, with its names below `top` as the directories list them.
    pub fn on_disk(&mut self, path: &Path, top: &Path) -> PathBuf {
        let Ok(names) = path.strip_prefix(top) else { return path.into() };
        names.iter().fold(top.into(), |directory: PathBuf, name| {
            match self.other_spelling(&directory, name) {
                Some(other) => directory.join(other),
                None => directory.join(name),
            }
        })
    }

    fn other_spelling(&mut self, directory: &Path, name: &OsStr) -> Option<OsString> {
        let text = name.to_str()?;
        let mut variants = [text.to_uppercase(), text.to_lowercase()].into_iter();
        let may_ignore_case = variants
            .find(|variant| variant != text)
            .is_some_and(|variant| disk().stat(&directory.join(variant)).is_ok());
        // Some disks also ignore a final dot, or how an accent is encoded.
        let may_ignore_more = || !is_portable(name) && disk().kind(directory) != Kind::Native;
        if !may_ignore_case && !may_ignore_more()
            || self.listings.get(directory).is_some_and(|names| names.contains(name))
            || planted("spelling_ignored")
        {
            return None;
        }
        if self.listings.len() >= LISTINGS_MAX {
            self.forget();
        }
        self.listings.insert(directory.into(), disk().list(directory).ok()?.into_iter().collect());
        let names = self.listings.get(directory).filter(|names| !names.contains(name))?;
        let folded = lowercase(name);
        let look = |name: &OsStr| {
            let stat = disk().stat(&directory.join(name)).ok()?;
            Some((stat.is_dir(), stat.len(), stat.mtime(), stat.mtime_nsec()))
        };
        let by_case = names.iter().find(|other| lowercase(other) == folded);
        by_case.cloned().or_else(|| {
            let wanted = look(name)?;
            let mut alike = names.iter().filter(|other| look(other) == Some(wanted));
            alike.next().filter(|_| alike.next().is_none()).cloned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_an_original_is_cut_between_characters_and_never_ends_with_a_dot() {
        let name = |of: &str| of_original(7, of.as_ref()).into_string().unwrap();
        assert_eq!(name("/a/scan.tif"), "7-scan.tif");
        assert_eq!(name(&"測".repeat(70)), format!("7-{}", "測".repeat(33)));
        assert_eq!(name(&format!("{}.txt", "a".repeat(99))), format!("7-{}", "a".repeat(99)));
    }

    #[test]
    fn only_names_that_every_disk_holds_count_as_portable() {
        for name in ["run 1 (a=0.5).csv", ".hidden", "console.log", "com10"] {
            assert!(is_portable(name.as_ref()), "{name}");
        }
        for name in ["12:00.log", "a?", "end.", "end ", "NUL", "com1.txt", "é", "a\n"] {
            assert!(!is_portable(name.as_ref()), "{name}");
        }
    }
}
