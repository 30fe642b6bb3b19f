//! Reads the user's scripts that a line or a program names. Nobody observes what they do, so their
//! text must tell which files and variables they need.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use allhands::interpreter::trees::expand_home;

use super::scan::files::{Mention, mentions, strings};
use super::scan::programs::is_shell;
use super::scan::{Scan, scan};
use crate::tools::lookup::{self, Interpreter, Owner};

/// How much of a script is read. What follows in a longer one is an archive that it unpacks.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// How shell text names a script.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Start {
    /// As a command's name on `PATH`.
    ByName,
    AsProgram,
    /// As the argument of a shell, or of `source`.
    ByShell,
    /// As the argument of another interpreter.
    ByInterpreter,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Language {
    Shell,
    Python,
    Other,
}

pub(crate) struct Script {
    pub(crate) text: Vec<u8>,
    pub(crate) language: Language,
}

/// The scripts that `text` may start.
pub(crate) fn named_in(text: &Scan) -> impl Iterator<Item = (Start, &OsStr)> {
    let start_of = |name| if lookup::is_path(name) { Start::AsProgram } else { Start::ByName };
    let of_shells = text.scripts.iter().map(|name| (Start::ByShell, name.as_os_str()));
    let others = text.other_scripts.iter().map(|name| (Start::ByInterpreter, name.as_os_str()));
    of_shells.chain(others).chain(text.commands.iter().map(move |name| (start_of(name), &**name)))
}

/// The files that the scripts name which `text` names by their paths.
pub(crate) fn mentions_of_scripts(text: &[u8]) -> Vec<Mention> {
    let named = scan(text);
    let by_path = named_in(&named).filter(|(start, _)| *start != Start::ByName);
    let scripts = by_path.filter_map(|(start, name)| Script::read(start, name));
    scripts.flat_map(|script| script.mentions()).collect()
}

impl Script {
    /// Returns `None` unless `name` is a script of the user's. Those of the system and of installed
    /// packages look for many files and variables that nobody has provided for them.
    ///
    /// A file without `#!` is for the shell, unless its extension says otherwise.
    pub(crate) fn read(start: Start, name: &OsStr) -> Option<Self> {
        let path =
            if start == Start::ByName { lookup::find(name)? } else { expand_home(name.into()) };
        let path = std::path::absolute(path).ok().filter(|path| path.is_file())?;
        if !matches!(lookup::owner(&path), Owner::Nobody) {
            return None;
        }

        let mut text = Vec::new();
        let interpreter = Interpreter::of(&path)?;
        File::open(&path).ok()?.take(SCRIPT_BYTES_MAX).read_to_end(&mut text).ok()?;
        text.truncate(memchr::memchr(0, &text).unwrap_or(text.len()));

        let language = match (start, path.extension()) {
            (Start::ByShell, _) => Language::Shell,
            _ if text.starts_with(b"#!") => language_of(&interpreter),
            (_, Some(extension)) if extension == "py" => Language::Python,
            (Start::ByInterpreter, _) => Language::Other,
            (_, Some(extension)) if !is_shell(extension.as_bytes()) => Language::Other,
            _ => Language::Shell,
        };
        Some(Self { text, language })
    }

    pub(crate) fn mentions(&self) -> Vec<Mention> {
        match self.language {
            Language::Shell => mentions(&self.text, &|_| None),
            // Most other strings are text, and any word may happen to be the name of a directory.
            Language::Python | Language::Other => {
                let lines = self.text.split(|byte| *byte == b'\n');
                let code = lines.filter(|line| !line.trim_ascii_start().starts_with(b"#"));
                let is_file_name =
                    |string: &&[u8]| Path::new(OsStr::from_bytes(string)).extension().is_some();
                code.flat_map(strings)
                    .filter(is_file_name)
                    .map(|it| Mention::Path(it.into()))
                    .collect()
            }
        }
    }
}

fn language_of(interpreter: &Interpreter) -> Language {
    let program = interpreter.name_on_path().map_or(interpreter.path.as_path(), Path::new);
    match program.file_name().unwrap_or_default().as_bytes() {
        name if is_shell(name) => Language::Shell,
        name if name.starts_with(b"python") => Language::Python,
        _ => Language::Other,
    }
}
