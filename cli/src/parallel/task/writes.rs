//! Tells the workspace which files a command has written. A script may compute a name that no text
//! shows, and a file that it leaves outside the folder would be lost in silence.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

use allhands::interpreter::workspace;
use allhands_os::observe::Call;
use allhands_os::sync::Mutex;
use allhands_os::write_watch::{self, Writing};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    path: PathBuf,
    writing: Writing,
    was_there: bool,
}

/// What has been written since the last report. A process runs one command at a time.
static WRITTEN: Mutex<BTreeSet<Write>> = Mutex::new(BTreeSet::new());

/// Watches the commands that this thread starts from now on, if it runs on a cluster.
pub(super) fn watch() {
    static WATCH: Once = Once::new();
    if workspace::is_observed() {
        let remember = |writing, path: &Path| {
            let write = Write { path: path.into(), writing, was_there: path.exists() };
            WRITTEN.lock().insert(write);
        };
        WATCH.call_once(|| write_watch::watch_thread(false, remember));
    }
}

/// Call this after the command has ended.
pub(super) fn report() {
    let written = std::mem::take(&mut *WRITTEN.lock());
    for Write { path, writing, was_there } in written {
        let path = path.as_os_str().as_bytes();
        match writing {
            Writing::Append => workspace::note_call(Call::Appends(path)),
            // Its reads are not seen, so it may have made the new contents from the old.
            Writing::Truncate | Writing::RenameOnto if was_there => {
                workspace::note_call(Call::Overwrites(path));
            }
            Writing::Truncate | Writing::RenameOnto => workspace::note_call(Call::Replaces(path)),
            Writing::Create => {}
            Writing::Remove | Writing::Test => continue,
        }
        workspace::note_call(Call::Writes(path));
    }
}
