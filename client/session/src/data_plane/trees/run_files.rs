//! What lets the tasks of a named run tell its own changes to files from those of others.

use std::path::Path;

use allhands_calls::error::Error;
use allhands_common::options::Inputs;
use allhands_common::path::PathBytes;
use allhands_os::sync::Mutex;
use allhands_store::folder::Check;
use allhands_store::folder::runs::RunLog;
use allhands_store::folder::writes::WriteLog;

use super::NamedPaths;
use super::folders::NAMED_PATHS_MAX;
use crate::run_logs;

/// One start of a named run. It must be kept until that ends.
#[derive(Debug)]
pub struct RunFiles {
    paths: NamedPaths,
    logs: Mutex<Logs>,
}

#[derive(Debug, Default)]
struct Logs {
    /// Follows the named paths, wherever the tasks run.
    of_folder: Option<RunLog>,
    /// Follows all files, if the tasks run on this machine.
    of_writes: Option<WriteLog>,
}

impl RunFiles {
    /// Begins a start of the run `name`. Changes to an interpreter's shared `script` do not count.
    ///
    /// # Errors
    /// A named file or directory cannot be read.
    pub fn begin(
        name: &str,
        paths: NamedPaths,
        script: Option<&Path>,
        is_remote: bool,
    ) -> Result<Self, Error> {
        let of_folder = paths.begin_run(name, script, is_remote)?;

        // Without that directory there is no cache either, and the program is told so.
        let of_writes = (!is_remote).then(|| WriteLog::begin(&run_logs::directory(), name).ok());
        Ok(Self { paths, logs: Mutex::new(Logs { of_folder, of_writes: of_writes.flatten() }) })
    }

    pub fn add_to(&self, inputs: &mut Inputs) {
        // The digest does not cover the directories that stand in for a longer list.
        let is_listed = self.paths.files.len() + self.paths.shared.len() <= NAMED_PATHS_MAX;
        let logs = self.logs.lock();
        inputs.run_files = logs.of_folder.as_ref().filter(|_| is_listed).map(|log| log.digest);
        inputs.write_log = logs.of_writes.as_ref().map(|log| PathBytes::new(&log.path));
    }

    /// What has stood for the named files in the keys of releases up to 0.1.5. This may read them.
    ///
    /// # Errors
    /// A file or directory cannot be read.
    pub fn released_digest(&self) -> Result<Option<[u8; 16]>, Error> {
        match &self.logs.lock().of_folder {
            Some(log) => Ok(Some(log.digest)),
            None => self.paths.has_inputs().then(|| self.paths.digest(Check::Walk)).transpose(),
        }
    }

    /// Lets this process resume the run.
    pub fn fail(&self) {
        if let Some(log) = &self.logs.lock().of_folder {
            log.fail();
        }
    }

    /// Ends the start now. An interpreter may not drop its objects until much later.
    pub fn end(&self, is_complete: bool) {
        if !is_complete {
            self.fail();
        }
        *self.logs.lock() = Logs::default();
    }
}
