//! Counts what the commands of running calls [may read](crate::reads::commands).

use std::path::{Path, PathBuf};

use allhands_common::path::PathBytes;
use allhands_store::digests::Version;
use rustix::fs::FileType;

use super::Recorder;
use crate::reads::commands;
use crate::reads::facts::{Fact, State, Subject};
use crate::reads::observer::{PathEvent, Use, is_users};
use crate::reads::variables::{self, SALT};

impl Recorder {
    pub(super) fn on_command(&mut self) {
        self.running().for_each(|call| call.has_started_command = true);

        // The command may be a process of a pool, which runs more of the call's own code.
        let named = self.constants.iter().filter(|path| path.is_absolute());
        for path in named.cloned().collect::<Vec<_>>() {
            self.add_mentioned_file(&path);
        }
    }

    pub(super) fn on_passed(&mut self, path: &PathBytes, fact: Fact) {
        if fact.state == State::Directory {
            for call in self.running() {
                call.passed_directories.insert(path.clone(), fact.was_absolute);
            }
            return;
        }

        self.add(Subject::File(path.clone()), fact, None);
        self.running().for_each(|call| _ = call.passed.insert(path.clone()));

        let Some(script) = commands::script_text(path) else { return };
        self.add_variables_of(&script);

        let here = std::env::current_dir().unwrap_or_default();
        for word in commands::words(&script) {
            self.add_mentioned_file(&PathBuf::from_iter(here.join(word).components()));
        }
    }

    pub(super) fn on_code_word(&mut self, word: &[u8]) {
        self.add_variables_of(word);

        let here = std::env::current_dir().unwrap_or_default();
        let was_absolute = word.starts_with(b"/");
        for path in commands::matched_paths(word, &here).iter().filter(|it| is_users(it)) {
            self.presume(Use::Passed, path, was_absolute);
            // A file that appears beside the matches may match too.
            self.presume(Use::Listed, path.parent().unwrap_or(path), was_absolute);
        }
    }

    fn add_variables_of(&mut self, code: &[u8]) {
        let names = commands::variable_names(code).into_iter();
        for id in names.filter(|name| variables::is_input(name, true)).map(variables::id_of) {
            self.add(Subject::Variable(id), variables::state_now(id, *SALT).into(), None);
        }
    }

    /// Counts a file that a command may have read, unless it may as well have written it.
    fn add_mentioned_file(&mut self, path: &Path) {
        let begun_ns = self.running().map(|call| call.begun_ns).min().unwrap_or(i64::MAX);
        let is_input = |it: Version| it.kind == FileType::RegularFile && it.modified_ns < begun_ns;

        let is_module = || self.modules.contains(&PathBytes::new(path));
        if Version::of(path).is_ok_and(is_input) && is_users(path) && !is_module() {
            self.presume(Use::Opened, path, false);
        }
    }

    fn presume(&mut self, how: Use, path: &Path, was_absolute: bool) {
        let seen = Version::of(path).ok().map(Into::into);
        self.on_path(PathEvent {
            how,
            path: PathBytes::new(path),
            was_absolute,
            seen,
            thread: None,
        });
    }
}
