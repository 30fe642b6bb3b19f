//! Finds the words of shell text that stand for files. Nobody observes a command, so these are all
//! that tells whether it has missed a file of the user's. A word that is only printed or matched
//! must not be among them, since it would fail a command that is right.

use super::SHELLS_MAX;
use super::lexer::{Item, Redirection, Simple, lex};
use super::programs::{Code, code, has_flag, invocations, is_among, is_shell, split_flags};
use super::word::{EXPANSION, Word};

/// Commands that open none of their arguments.
const TEXT_COMMANDS: &str = ": basename case exit expr false let return seq sleep tr true";

/// More of them, whose output may be the name of a file for another command.
const PRINTERS: &str = "dirname echo printf";

/// Commands whose first operand is a pattern or a program.
const MATCHERS: &str = "awk egrep fgrep gawk grep jq mawk rg sed zgrep";

/// A path as the command's first directory has it. One in the home begins with `~/`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Mention {
    /// A command may read or write it.
    Path(Vec<u8>),
    /// The shell searches for it.
    Pattern(Vec<u8>),
    Appended(Vec<u8>),
    /// The shell's `test` asks about it.
    Tested(Vec<u8>),
}

/// Looks up the body of an exported function.
pub(crate) type Bodies<'a> = &'a dyn Fn(&[u8]) -> Option<&'a [u8]>;

pub(crate) fn mentions(text: &[u8], bodies: Bodies<'_>) -> Vec<Mention> {
    let directory = Some(Vec::new());
    let mut finder = Finder { found: Vec::new(), bodies, called: Vec::new(), directory };
    finder.text(text, 0);
    finder.found
}

/// What stands between quotes in `code` of another language.
pub(crate) fn strings(code: &[u8]) -> impl Iterator<Item = &[u8]> {
    code.split(|byte| matches!(byte, b'"' | b'\'')).skip(1).step_by(2)
}

struct Finder<'a> {
    found: Vec<Mention>,
    bodies: Bodies<'a>,
    called: Vec<Vec<u8>>,
    /// What `cd` has put before each relative path. `None` if only the running shell knows.
    directory: Option<Vec<u8>>,
}

impl Finder<'_> {
    fn text(&mut self, text: &[u8], shells: usize) {
        let items = lex(text);
        let uses_printed_names = uses_printed_names(text, &items);
        let mut outer_directories = Vec::new();

        for item in &items {
            match item {
                Item::Command(command) => self.command(command, uses_printed_names, shells),
                Item::Begin => outer_directories.push(self.directory.clone()),
                // A `cd` in the block may have been skipped, or have been that of a subshell.
                Item::End if outer_directories.pop().as_ref() != Some(&self.directory) => {
                    self.directory = None;
                }
                Item::End | Item::Use(_) | Item::Set(_) | Item::Function(_) => {}
            }
        }
    }

    fn command(&mut self, command: &Simple, uses_printed_names: bool, shells: usize) {
        let Simple { words, redirections } = command;
        for (kind, target) in redirections {
            if *kind != Redirection::HereString {
                self.path(target);
                self.pattern(target);
            }
            if *kind == Redirection::Append {
                self.add(target.path(), Mention::Appended);
            }
        }

        let assignments = words.iter().take_while(|word| word.assigned_name().is_some());
        assignments.for_each(|word| self.path(word));

        // The shell expands a pattern whatever the command does with it.
        let Some((program, arguments)) = invocations(words).last() else { return };
        let name = program.base_name().unwrap_or_default();
        if !is_among(name, "case [[") {
            arguments.iter().for_each(|word| self.pattern(word));
        }
        if program.text.contains(&b'/') {
            self.path(program);
        }

        if !is_among(name, TEXT_COMMANDS) && (uses_printed_names || !is_among(name, PRINTERS)) {
            self.arguments(name, arguments, shells);
        }
    }

    fn arguments(&mut self, name: &[u8], arguments: &[Word], shells: usize) {
        let texts = match code(name, arguments) {
            _ if is_among(name, MATCHERS) => pattern_among(name, arguments),
            _ if name == b"eval" => arguments,
            Some(Code::Text(texts)) => texts,
            Some(Code::File(_) | Code::Stream) | None => &[],
        };
        let is_text = |word: &Word| texts.as_ptr_range().contains(&std::ptr::from_ref(word));
        arguments.iter().filter(|word| !is_text(word)).for_each(|word| self.path(word));

        let operands = split_flags(arguments, "").1;
        let code = Vec::from_iter(texts.iter().map(|word| &word.text[..])).join(&b' ');
        match name {
            b"cd" | b"pushd" | b"popd" => {
                let target = operands.first().and_then(Word::path);
                let target = target.and_then(|target| self.resolve(target));
                self.directory = target.map(|target| [&target[..], b"/"].concat());
            }
            b"test" | b"[" | b"[[" => {
                arguments.iter().for_each(|word| self.add(word.path(), Mention::Tested));
            }
            b"tee"
                if has_flag(arguments, b"a")
                    || arguments.iter().any(|word| word.text == b"--append") =>
            {
                operands.iter().for_each(|file| self.add(file.path(), Mention::Appended));
            }
            _ if shells == SHELLS_MAX || is_among(name, MATCHERS) => {}
            _ if is_shell(name) || name == b"eval" => self.inner_text(&code, shells),
            // In another language, the name of a file is a string.
            _ if !code.is_empty() => {
                for string in strings(&code).filter(|string| !string.contains(&EXPANSION)) {
                    self.add(Some(string.into()), Mention::Path);
                }
            }
            _ => self.function(name, shells),
        }
    }

    fn function(&mut self, name: &[u8], shells: usize) {
        if let Some(body) = (self.bodies)(name)
            && !self.called.iter().any(|called| called == name)
        {
            self.called.push(name.into());
            self.text(body, shells + 1);
        }
    }

    fn inner_text(&mut self, text: &[u8], shells: usize) {
        let directory = self.directory.clone();
        self.text(text, shells + 1);
        self.directory = directory;
    }

    /// Of a word that is computed, the directory before the computed part is known.
    fn path(&mut self, word: &Word) {
        let text = with_directory(word);
        let known = match text.iter().position(|&byte| byte == EXPANSION) {
            Some(at) => &text[..text[..at].iter().rposition(|&byte| byte == b'/').unwrap_or(0)],
            None => &text[..],
        };

        // As in `--input=FILE` and `if=FILE`.
        let value = known.iter().position(|&byte| byte == b'=').map(|at| &known[at + 1..]);
        for path in [known].into_iter().chain(value).filter(|path| !path.starts_with(b"-")) {
            self.add(Some(path.into()), Mention::Path);
        }
    }

    fn pattern(&mut self, word: &Word) {
        let text = with_directory(word);
        let mut expansions = text.split(|&byte| byte == EXPANSION).skip(1).peekable();
        if expansions.peek().is_some()
            && expansions.all(|rest| matches!(rest, [b'*' | b'?' | b']', ..]))
        {
            let pattern = text.iter().copied().filter(|&byte| byte != EXPANSION).collect();
            self.add(Some(pattern), Mention::Pattern);
        }
    }

    fn add(&mut self, path: Option<Vec<u8>>, mention: fn(Vec<u8>) -> Mention) {
        let path = path.filter(|path| !path.is_empty());
        self.found.extend(path.and_then(|path| self.resolve(path)).map(mention));
    }

    fn resolve(&self, path: Vec<u8>) -> Option<Vec<u8>> {
        if path.starts_with(b"/") || path.starts_with(b"~/") {
            return Some(path);
        }
        Some([&self.directory.as_ref()?[..], &path].concat())
    }
}

/// The text of `word`, with `~` for a leading `$HOME`, and `.` for `$PWD`.
fn with_directory(word: &Word) -> Vec<u8> {
    match (word.directory, &word.text[..]) {
        (Some(directory), [EXPANSION, rest @ ..]) if rest.starts_with(b"/") => {
            [&[directory], rest].concat()
        }
        _ => word.text.clone(),
    }
}

/// The argument of one of the [`MATCHERS`] that is no file, unless a flag has taken its place.
fn pattern_among<'a>(name: &[u8], arguments: &'a [Word]) -> &'a [Word] {
    let with_value = if name.ends_with(b"awk") { "-F -v" } else { "-A -B -C -m" };
    let (flags, operands) = split_flags(arguments, with_value);
    let gives_pattern = |flag: &Word| {
        let name = flag.text.split(|&byte| byte == b'=').next().unwrap_or_default();
        name == b"--file" || name != flag.text && is_among(name, "--regexp --expression")
    };

    if has_flag(flags, b"f") || flags.iter().any(gives_pattern) {
        return &[];
    }
    operands.get(..1).unwrap_or_default()
}

/// Whether a command may take the names of its files from the output of another.
fn uses_printed_names(text: &[u8], items: &[Item]) -> bool {
    let substitutes = text.contains(&b'`') || text.windows(2).any(|pair| pair == b"$(");
    items.iter().any(|item| {
        let Item::Command(Simple { words, .. }) = item else { return false };
        invocations(words).any(|(program, arguments)| {
            let name = program.base_name().unwrap_or_default();
            let takes_files = !is_among(name, TEXT_COMMANDS) && !is_among(name, PRINTERS);
            let is_computed =
                |word: &Word| word.path().is_none() && word.text.starts_with(&[EXPANSION]);
            is_among(name, "read xargs")
                || substitutes && takes_files && arguments.iter().any(is_computed)
        })
    })
}
