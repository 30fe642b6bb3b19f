//! Finds what shell text needs from its surroundings: programs, scripts, variables and `files`. It
//! runs nothing, so it sees only what is written out.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

pub(crate) mod files;
pub(super) mod lexer;
pub(crate) mod programs;
#[cfg(test)]
mod tests;
pub(super) mod word;

use lexer::{Item, Simple, lex};
use programs::{Code, has_flag, invocations, is_among, is_builtin, is_shell, split_flags};
use word::Word;

/// How many levels of `sh -c` are followed.
pub(super) const SHELLS_MAX: usize = 4;

/// Each list is in the order of the text, without repetitions. A word with braces is in none, since
/// it may be a replacement string.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Scan {
    /// Without builtins, and without the functions that the text defines.
    pub(crate) commands: Vec<OsString>,
    /// The files of `bash FILE` and `source FILE`.
    pub(crate) scripts: Vec<OsString>,
    /// The files of other interpreters, as in `python FILE`.
    pub(crate) other_scripts: Vec<OsString>,
    /// The code that the text itself gives those, as in `python -c CODE`.
    pub(crate) other_code: Vec<Vec<u8>>,
    /// Those that are expanded where the text has not certainly assigned them.
    pub(crate) variables: Vec<String>,
    /// Those that it may assign, for itself or for a command.
    pub(crate) assigned: Vec<String>,
}

pub(crate) fn scan(text: &[u8]) -> Scan {
    let mut scanner = Scanner::default();
    scanner.text(text, 0);
    let Scanner { mut found, functions, .. } = scanner;
    found.commands.retain(|command| !functions.iter().any(|name| name == command.as_bytes()));
    found
}

/// The words that `code` in another language may look up among the variables: the strings and keys
/// in its lines with `env`, as in `os.environ["A"]`, `$ENV{A}` or `process.env.A`.
pub(crate) fn variables_in_other_code(code: &[u8]) -> impl Iterator<Item = &[u8]> {
    let has_env = |line: &&[u8]| line.windows(3).any(|part| part.eq_ignore_ascii_case(b"env"));
    let lines = code.split(|byte| *byte == b'\n').filter(has_env);
    let code = lines.filter(|line| !line.trim_ascii_start().starts_with(b"#"));

    let keys = code.flat_map(|line| line.split(|byte| b"\"'{.".contains(byte)).skip(1));
    keys.filter_map(|key| key.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_').next())
}

#[derive(Default)]
struct Scanner {
    found: Scan,
    assigned: Vec<Vec<u8>>,
    /// How many variables were assigned at each open [`Item::Begin`].
    blocks: Vec<usize>,
    functions: Vec<Vec<u8>>,
}

impl Scanner {
    fn text(&mut self, text: &[u8], shells: usize) {
        for item in lex(text) {
            match item {
                Item::Command(command) => self.command(&command, shells),
                Item::Use(name) => self.use_variable(name),
                Item::Set(name) => self.assigned.push(name.into()),
                Item::Function(name) => self.functions.push(name),
                Item::Begin => self.blocks.push(self.assigned.len()),
                Item::End => self.assigned.truncate(self.blocks.pop().unwrap_or(0)),
            }
        }
    }

    fn use_variable(&mut self, name: String) {
        let is_assigned = self.assigned.iter().any(|known| known == name.as_bytes());
        if !is_assigned && !self.found.variables.contains(&name) {
            self.found.variables.push(name);
        }
    }

    fn command(&mut self, Simple { words, .. }: &Simple, shells: usize) {
        let before = self.assigned.len();
        self.assign(words.iter().map_while(Word::assigned_name));
        let prefix = before..self.assigned.len();
        self.start(words, shells);
        if prefix.len() < words.len() {
            // In `A=1 b`, the variable is set only for `b`.
            self.assigned.drain(prefix);
        }
    }

    fn start(&mut self, words: &[Word], shells: usize) {
        for (word, arguments) in invocations(words) {
            if !is_builtin(&word.text) {
                add(&mut self.found.commands, word);
            }
            if let Some(name) = word.base_name() {
                self.arguments(name, arguments, shells);
            }
        }
    }

    fn arguments(&mut self, name: &[u8], arguments: &[Word], shells: usize) {
        let texts = arguments.iter().map(|word| &word.text[..]);
        match name {
            b"eval" if shells < SHELLS_MAX => {
                self.inner_text(&Vec::from_iter(texts).join(&b' '), shells);
            }
            b"find" if shells < SHELLS_MAX => {
                let starts = |word: &Word| is_among(&word.text, "-exec -execdir");
                for started in arguments.split(starts).skip(1) {
                    self.start(started, shells + 1);
                }
            }
            b"env" | b"export" | b"readonly" => {
                self.assign(arguments.iter().filter_map(Word::assigned_name));
            }
            b"local" | b"declare" | b"typeset" => {
                self.assign(
                    arguments.iter().map(|word| word.assigned_name().unwrap_or(&word.text)),
                );
            }
            b"read" | b"mapfile" | b"readarray" | b"unset" => self.assign(texts),
            b"for" | b"select" => self.assign(texts.take(1)),
            b"getopts" => self.assign(texts.skip(1).take(1)),
            b"printenv" => {
                texts.for_each(|it| self.use_variable(String::from_utf8_lossy(it).into()))
            }
            b"test" | b"[" | b"[[" => {
                for pair in arguments.windows(2).filter(|pair| pair[0].text == b"-v") {
                    self.use_variable(String::from_utf8_lossy(&pair[1].text).into());
                }
            }
            b"printf" if has_flag(split_flags(arguments, "").0, b"v") => self.assign(texts.take(2)),
            _ if is_shell(name) || matches!(name, b"." | b"source") => {
                match programs::code(name, arguments) {
                    Some(Code::Text([script])) if shells < SHELLS_MAX => {
                        self.inner_text(&script.text, shells);
                    }
                    Some(Code::File(script)) => add(&mut self.found.scripts, script),
                    _ => {}
                }
            }
            _ => match programs::code(name, arguments) {
                Some(Code::Text(code)) => {
                    self.found.other_code.extend(code.iter().map(|word| word.text.clone()));
                }
                Some(Code::File(script)) => add(&mut self.found.other_scripts, script),
                Some(Code::Stream) | None => {}
            },
        }
    }

    /// What an inner shell assigns is gone when it ends.
    fn inner_text(&mut self, text: &[u8], shells: usize) {
        let (assigned, blocks) = (self.assigned.clone(), std::mem::take(&mut self.blocks));
        self.text(text, shells + 1);
        (self.assigned, self.blocks) = (assigned, blocks);
    }

    fn assign<'a>(&mut self, names: impl Iterator<Item = &'a [u8]>) {
        for name in names {
            self.assigned.push(name.into());
            let name = String::from_utf8_lossy(name).into_owned();
            if !self.found.assigned.contains(&name) {
                self.found.assigned.push(name);
            }
        }
    }
}

fn add(list: &mut Vec<OsString>, word: &Word) {
    if let Some(text) = word.path().map(OsString::from_vec)
        && !list.contains(&text)
    {
        list.push(text);
    }
}
