//! The start and the end of a program whose copies become executors, and what identifies its build.

use std::ffi::OsString;
use std::fs::File;
use std::sync::LazyLock;

use allhands_calls::{command_line, observed_program, reads};
use allhands_common::caching::Caching;
use allhands_common::options::BatchOptions;
use allhands_common::options::process::{run_context, surroundings};
use allhands_common::options::surroundings::Build;
pub(crate) use allhands_executor::enter_if_executor;
pub(crate) use allhands_executor::environment::of_this_program as surroundings_of_tasks;
pub(crate) use allhands_executor::exit_if_uninitialized_executor;
use allhands_executor::{self as executor, MaxLogLevels};
use allhands_os::elf::sections::{self, Section};
use allhands_os::env_snapshot::{self, SnapshotId};
use allhands_os::proc::OWN_EXECUTABLE;
pub(crate) use allhands_os::variables::assigned as assigned_variables;
pub(crate) use allhands_session::ending::{end_lingering, fail};
pub(crate) use allhands_session::plan::exit_with;
pub(crate) use allhands_session::program::own_build_id;
pub(crate) use allhands_session::thread::random_id;
use allhands_session::{abrupt_end, ending, libraries, old_coordinators, program, run_logs};
use allhands_store::scratch::{temporary_parent, usable_bytes};

use crate::elf_image::ElfImage;

/// The C compiler's start files, std and our [hidden arguments](allhands_os::arguments) each have a
/// function that runs before `main`.
const USUAL_CONSTRUCTORS: u64 = if cfg!(target_env = "gnu") { 3 } else { 2 };

/// Begins a program with a `main`. Before `process::exit` ends it, `finish` is told whether to wait
/// for its calls.
pub(crate) fn begin_main(finish: fn(bool)) {
    libraries::record_loaded();
    ending::expect_end();
    abrupt_end::finish_with(finish);
}

/// Begins to record which files the program uses, once allhands has read its own.
pub(crate) fn observe_main() {
    observed_program::start(None);
}

pub(crate) fn begin_test() {
    run_logs::make_temporary();
}

/// Reads what the program was told now, before it can clear its variables.
pub(crate) fn read_variables() {
    run_context();
}

/// Prepares the program for its first session. With `arguments`, a copy of it becomes an executor.
pub(crate) fn prepare_for_executors(arguments: &[OsString]) {
    if !is_interpreter() {
        libraries::record_loaded();
        command_line::set(arguments);
        env_snapshot::enable();
        abrupt_end::watch();
    }
}

/// Waits for the calls that the program has submitted, unless it is failing.
pub(crate) fn wait_for_calls() {
    ending::wait_for_calls(true);
}

/// Whether this code is no part of the executable, so that no executor would have it.
pub(crate) fn is_in_shared_library() -> bool {
    ElfImage::current().is_none()
}

/// Whether this program runs a script, whose language has its own keys and settings.
pub(crate) fn is_interpreter() -> bool {
    program::SCRIPT.get().is_some()
}

/// The room for results that have not been read.
pub(crate) fn room_for_results() -> Option<u64> {
    usable_bytes(&temporary_parent()).ok()
}

/// What single calls take from their program. Those that share a batch must agree in it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Circumstances {
    environment_snapshot: Option<SnapshotId>,
    /// The program may set up its logger between two calls.
    log_levels: MaxLogLevels,
    /// Whether the call is made for another whose reads are recorded.
    is_recorded: bool,
}

impl Circumstances {
    pub(crate) fn now() -> Self {
        Self {
            environment_snapshot: SnapshotId::capture(),
            log_levels: MaxLogLevels::current(),
            is_recorded: reads::is_recording(),
        }
    }
}

/// Says in `batch` whether its tasks record what they read, which their cached results depend on.
pub(crate) fn set_recording(batch: &mut BatchOptions, caching: Option<&mut Caching>) {
    batch.inputs.storage = caching.as_deref().map(Caching::storage);
    batch.inputs.are_recorded |= caching.is_some() || reads::is_recording();

    batch.inputs.are_uncheckable = old_coordinators::exist();
    if let Some(caching) = caching.filter(|_| batch.inputs.are_uncheckable) {
        old_coordinators::tell();
        caching.refresh = true;
    }
}

/// Returns `None` if the program's files cannot be read.
pub(crate) fn this_build() -> Option<Build> {
    // An executor's own file may have the command line appended, and it has other libraries loaded.
    // It must compute the keys that its program does.
    if executor::is_executor() {
        return surroundings().build;
    }
    program::own_build()
}

/// Whether the program collects items from all its crates, before `main` as `inventory` and
/// `typetag` do, or in a section as `linkme` does. A library can then call code of the binary.
pub(crate) fn has_registries() -> bool {
    static HAS_REGISTRIES: LazyLock<bool> = LazyLock::new(|| {
        let all = File::open(OWN_EXECUTABLE).ok().and_then(|file| sections::read(&file));
        all.is_none_or(|all| all.is_empty() || all.iter().any(is_registry))
    });
    *HAS_REGISTRIES
}

fn is_registry(Section { name, place, .. }: &Section) -> bool {
    match &name[..] {
        b".init_array" => place.end - place.start > USUAL_CONSTRUCTORS * size_of::<usize>() as u64,
        b"linkme_EXEMPTIONS" | b"linkme_TASKS" | b"linkme_TESTS" => false,
        name => name.starts_with(b"linkme_"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_a_further_constructor_or_a_slice_of_another_crate() {
        let is_one = |name: &str, bytes| {
            is_registry(&Section { name: name.into(), place: 0..bytes, address: 0 })
        };

        assert!(!is_one(".init_array", USUAL_CONSTRUCTORS * 8));
        assert!(is_one(".init_array", USUAL_CONSTRUCTORS * 8 + 8));
        assert!(!is_one("linkme_TASKS", 64) && !is_one(".text", 64));
        assert!(is_one("linkme_MODELS", 8));
    }
}
