//! Writes or removes one output file atomically, without following symbolic links.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::hash::BuildHasher;
use std::io::{self, BufReader, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Iter, Path, PathBuf};

use allhands_os::proc;
use allhands_store::tree::under_root;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, fchmod, linkat, mkdirat, openat, renameat, statat,
    unlinkat,
};
use rustix::io::Errno;

const DIRECTORY_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Where an output file goes: its open parent directory, and its file name.
pub(super) struct Destination {
    directory: OwnedFd,
    name: OsString,
}

impl Destination {
    /// Opens the parent directory of `path`, creating it if necessary. `output` is the declared
    /// output that contains `path`. Unless `root` is empty, both paths are resolved below `root`.
    pub(super) fn open(root: &Path, output: &Path, path: &Path) -> io::Result<Self> {
        let (start, mut names) = split(root, output, path)?;
        let open = || rustix::fs::open(&start, DIRECTORY_FLAGS, Mode::empty());
        let mut directory = match open() {
            Err(Errno::NOENT) => fs::create_dir_all(&start).and_then(|()| Ok(open()?))?,
            directory => directory?,
        };
        let name = names.next_back().ok_or(io::ErrorKind::InvalidFilename)?.to_owned();
        for name in names {
            directory = open_or_create_directory(&directory, name)?;
        }
        Ok(Self { directory, name })
    }

    /// Like [`Self::open`], but creates nothing. Returns `None` if nothing is at `path`.
    pub(super) fn find(
        root: &Path,
        output: &Path,
        path: &Path,
    ) -> io::Result<Option<(Self, Metadata)>> {
        let (start, mut names) = split(root, output, path)?;
        let name = names.next_back().ok_or(io::ErrorKind::InvalidFilename)?.to_owned();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = rustix::fs::open(start, DIRECTORY_FLAGS, Mode::empty())
            .and_then(|top| names.try_fold(top, |at, name| openat(at, name, flags, Mode::empty())))
            .and_then(|at| Ok((openat(&at, &name, flags, Mode::empty())?, at)));
        match found {
            Ok((it, directory)) => Ok(Some((Self { directory, name }, File::from(it).metadata()?))),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn remove_file(&self) -> io::Result<()> {
        Ok(unlinkat(&self.directory, &self.name, AtFlags::empty())?)
    }

    pub(super) fn remove_directory_if_empty(&self) -> io::Result<()> {
        match unlinkat(&self.directory, &self.name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn make_directory(&self) -> io::Result<()> {
        open_or_create_directory(&self.directory, &self.name).map(drop)
    }

    /// Opens the file that is at this destination now, if any.
    pub(super) fn existing_file(&self) -> Option<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat(&self.directory, &self.name, flags, Mode::empty()).ok().map(File::from)
    }

    /// Atomically writes the file from `bytes`, and checks its `length`. A new file gets `mode`,
    /// less the umask. If a file is replaced, its permissions are preserved.
    pub(super) fn write(
        &self,
        bytes: &mut dyn Read,
        length: Option<u64>,
        mode: u32,
    ) -> io::Result<()> {
        let mode = Mode::from_raw_mode(mode);
        let temporary = temporary_name();
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        // An unnamed file leaves nothing behind if this process is killed.
        let nameless = openat(&self.directory, ".", flags | OFlags::TMPFILE, mode);
        let is_nameless = nameless.is_ok();
        let named = flags | OFlags::CREATE | OFlags::EXCL;
        let mut file =
            File::from(nameless.or_else(|_| openat(&self.directory, &temporary, named, mode))?);
        let mut write = || {
            let written =
                io::copy(&mut BufReader::with_capacity(128 << 10, &mut *bytes), &mut file)?;
            if length.is_some_and(|length| length != written) {
                return Err(io::Error::other("the task's archive is truncated"));
            }
            let before = statat(&self.directory, &self.name, AtFlags::SYMLINK_NOFOLLOW);
            if let Ok(stat) = before
                && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
            {
                // Some file systems have no modes.
                _ = fchmod(&file, Mode::from_raw_mode(stat.st_mode & 0o777));
            }
            let link = |name: &OsStr| {
                let path = proc::descriptor_path(file.as_fd());
                linkat(CWD, path, &self.directory, name, AtFlags::SYMLINK_FOLLOW)
            };
            match is_nameless {
                true if before.is_err() && link(&self.name).is_ok() => return Ok(()),
                true => link(temporary.as_ref())?,
                // A network file system may not report a full disk until the file is synced.
                false => file.sync_data()?,
            }
            Ok(renameat(&self.directory, &temporary, &self.directory, &self.name)?)
        };
        write().inspect_err(|_| _ = unlinkat(&self.directory, &temporary, AtFlags::empty()))
    }
}

/// The directory above `output`, and the names that lead from there to `path`.
fn split<'a>(root: &Path, output: &Path, path: &'a Path) -> io::Result<(PathBuf, Iter<'a>)> {
    let above = output.parent().ok_or(io::ErrorKind::InvalidFilename)?;
    let start = if root.as_os_str().is_empty() { above.into() } else { under_root(root, above) };
    Ok((start, path.strip_prefix(above).map_err(io::Error::other)?.iter()))
}

/// The name is random, because containers and machines that share a directory have equal thread
/// ids.
#[expect(clippy::disallowed_types, reason = "its random keys are what is wanted")]
fn temporary_name() -> String {
    format!(".allhands-{:016x}", std::hash::RandomState::new().hash_one(std::process::id()))
}

/// Opens the directory `name` in `directory`, and makes it if need be.
fn open_or_create_directory(directory: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let open = || openat(directory, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty());
    let opened = match open() {
        Err(Errno::NOENT) => match mkdirat(directory, name, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => open(),
            Err(error) => Err(error),
        },
        opened => opened,
    };
    opened.map_err(|error| match error {
        Errno::NOTDIR | Errno::LOOP => io::Error::other(format!(
            "{} is a file or a link on the program's machine, and no folder: remove it, or name \
             it in the outputs too",
            name.display()
        )),
        error => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_file_of_another_container_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("output");
        let theirs = directory.path().join(temporary_name());
        fs::write(&path, "old").unwrap();
        fs::write(&theirs, "theirs").unwrap();
        let destination = Destination::open(Path::new(""), &path, &path).unwrap();
        destination.write(&mut &b"ours"[..], None, 0o666).unwrap();
        assert_eq!([path, theirs].map(|it| fs::read_to_string(it).unwrap()), ["ours", "theirs"]);
    }
}
