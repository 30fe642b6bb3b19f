//! Describes the user's executable to the cluster, and reads its bytes when a coordinator requests
//! them.
//!
//! The file is opened only once, so rebuilding the program while it runs has no effect: the hash
//! and the uploaded bytes always match the running process.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};

use allhands_calls::command_line;
use allhands_common::blob::Manifest;
use allhands_common::options::surroundings::Build;
use allhands_common::program::{Piece, Platform, Program, ProgramId};
use allhands_os::proc::OWN_EXECUTABLE;
use allhands_os::sync::Mutex;
use allhands_store::program::builds::Builds;
use allhands_store::program::compression::compress;
use allhands_store::program::patch::Patcher;
use allhands_store::program::{encode_manifest, id_of, manifest_of, map, read_chunk};
use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::libraries;
use crate::progress::Progress;

/// A launcher script that is sent instead of the executable when an interpreter, such as Python,
/// has loaded this library.
#[derive(Debug)]
pub struct Script {
    /// The program's display name.
    pub name: String,
    /// The script that remote workers start. It begins with `#!`.
    pub text: String,
    /// The interpreter that an embedded cluster starts to run tasks.
    pub interpreter: PathBuf,
    /// Whether the script needs no native code from this machine, and so runs on any CPU
    /// architecture.
    pub is_portable: bool,
}

/// The launcher script. If this process is an interpreter, the script is set before the first
/// session starts.
pub static SCRIPT: OnceLock<Script> = OnceLock::new();

/// The name of a session's own job, if a script has chosen one.
pub static JOB_NAME: Mutex<Option<String>> = Mutex::new(None);

/// This process's executable.
#[derive(Debug)]
pub struct Executable {
    file: File,
    /// The list of the file's chunk hashes. It is `None` for an embedded cluster, which does not
    /// fetch the file.
    manifest: Option<Manifest>,
    pub program: Program,
}

impl Executable {
    /// Opens the executable for a remote cluster, and names it by its content hash.
    ///
    /// # Errors
    /// The file cannot be read, or is not one that the cluster can run.
    pub fn for_remote() -> io::Result<Self> {
        let _progress = Progress::begin("reading this program");
        let mut file = match SCRIPT.get() {
            Some(script) => memory_file(script.text.as_bytes())?,
            None => File::open(OWN_EXECUTABLE)?,
        };
        Program::check_size(file.metadata()?.len())
            .map_err(|reason| io::Error::new(io::ErrorKind::FileTooLarge, reason))?;
        let mut bytes = map(&file)?;
        let glibc = match SCRIPT.get() {
            Some(script) => Platform::PORTABLE.filter(|_| script.is_portable),
            None => allhands_os::elf::glibc_needed(&bytes).map_err(io::Error::other)?,
        };
        if let Some(appendix) = command_line::executable_trailer() {
            file = memory_file(&[&bytes, appendix].concat())?;
            bytes = map(&file)?;
        }
        let manifest = Manifest::from_data(&bytes).map_err(io::Error::other)?;
        let program = describe_program(id_of(&manifest), manifest.bytes(), glibc);
        Ok(Self { file, manifest: Some(manifest), program })
    }

    /// Opens the executable for the embedded cluster, which starts the running file directly. The
    /// program's id is derived from the file's metadata, so the file need not be read before the
    /// first task.
    ///
    /// # Errors
    /// The file or its metadata cannot be read.
    #[cfg(feature = "embedded")]
    pub fn for_embedded() -> io::Result<Self> {
        use std::os::unix::fs::MetadataExt;

        let file = File::open(OWN_EXECUTABLE)?;
        let data = file.metadata()?;
        let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 executable in place");
        for number in [data.dev(), data.ino(), data.size()] {
            hasher.update(&number.to_le_bytes());
        }
        for number in [data.mtime(), data.mtime_nsec(), data.ctime(), data.ctime_nsec()] {
            hasher.update(&number.to_le_bytes());
        }
        let program = describe_program(ProgramId(*hasher.finalize().as_bytes()), data.size(), None);
        Ok(Self { file, manifest: None, program })
    }

    /// The executable of a session that runs no tasks, and so uploads nothing.
    pub(crate) fn empty() -> io::Result<Self> {
        let program = describe_program(ProgramId([0; 32]), 0, None);
        Ok(Self { file: memory_file(&[])?, manifest: None, program })
    }

    /// Reads a piece of the file, for a coordinator. A patch refers to `base`. Blocks.
    pub(crate) fn read_piece(
        &self,
        piece: Piece,
        base: Option<&File>,
        patcher: &Patcher,
    ) -> io::Result<Bytes> {
        let unsent = "an upload of the executable was requested, although the program runs on this \
             machine only; this is a bug in allhands";
        let manifest = self.manifest.as_ref().ok_or_else(|| io::Error::other(unsent))?;
        match piece {
            Piece::Manifest => encode_manifest(manifest),
            Piece::Chunk(chunk) => read_chunk(&self.file, chunk),
            Piece::Compressed { chunk, .. } => compress(&self.file, chunk),
            Piece::Patch { chunk, .. } => {
                // A patch need not refer to its base, so a copy that is gone does no harm.
                let diff = |base| patcher.diff(&self.file, chunk, base);
                diff(base).or_else(|_| diff(None))
            }
        }
    }

    /// Saves a copy of the executable, so that the next build can be uploaded as a delta against
    /// it. This blocks.
    pub(crate) fn save_copy(&self, builds: &Builds) -> io::Result<()> {
        builds.save_copy(self.program.id, &self.file)
    }
}

/// Returns an id for this build. It is the executable's content hash, combined with the hashes of
/// the program's shared libraries, if any.
pub fn own_build_id() -> Option<ProgramId> {
    own_build().map(|build| build.program)
}

/// Identifies this build. The files are read only once.
pub fn own_build() -> Option<Build> {
    static BUILD: LazyLock<Option<Build>> = LazyLock::new(|| {
        let _progress = Progress::begin("reading this program");
        let of_file = |path: &Path| Some(id_of(&manifest_of(&File::open(path).ok()?).ok()?));

        let program = of_file(OWN_EXECUTABLE.as_ref())?;
        let mut build = Build { program, shared_libraries: [0; 32] };
        for library in libraries::non_system() {
            let ProgramId(library) = of_file(library)?;
            build.program = ProgramId(blake3::keyed_hash(&build.program.0, &library).into());
            build.shared_libraries = blake3::keyed_hash(&build.shared_libraries, &library).into();
        }
        Some(build)
    });
    *BUILD
}

fn memory_file(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("allhands-program", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file)
}

fn describe_program(id: ProgramId, bytes: u64, glibc: Option<(u16, u16)>) -> Program {
    let platform =
        Platform { arch: std::env::consts::ARCH.into(), os: std::env::consts::OS.into(), glibc };
    Program { id, bytes, platform, name: program_name() }
}

/// The executable's file name.
pub fn program_name() -> String {
    if let Some(script) = SCRIPT.get() {
        return script.name.clone();
    }
    let path = std::env::current_exe().ok();
    let name = path.as_deref().and_then(|path| path.file_name());
    name.map_or_else(|| "program".into(), |name| name.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use allhands_store::program::Assembly;

    use super::*;

    #[test]
    fn executable_reassembled_from_its_chunks_has_the_expected_hash_and_size() {
        let executable = Executable::for_remote().unwrap();
        let id = executable.program.id;
        let bytes = executable.program.bytes;
        let directory = tempfile::tempdir().unwrap();
        let read = |piece| executable.read_piece(piece, None, &Patcher::default());
        let manifest = read(Piece::Manifest).unwrap();
        let assembly = Assembly::begin(directory.path(), id, &manifest, bytes).unwrap();
        for chunk in assembly.missing_chunks() {
            assembly.add_chunk(chunk, read(Piece::Chunk(chunk)).unwrap()).unwrap();
        }
        assert_eq!(assembly.finish().unwrap().bytes(), bytes);
        assert_eq!(own_build_id(), Some(id));
        assert!(read(Piece::Chunk(u32::MAX)).is_err());
    }
}
