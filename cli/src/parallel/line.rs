//! Turns a line in GNU parallel's language into commands for the shell.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

use crate::args::parallel::LineArgs;
use crate::output;

mod columns;
mod pattern;
mod places;
mod product;
mod quoting;
mod reader;
mod replacement;
mod sources;
#[cfg(test)]
mod tests;

use columns::Columns;
use pattern::Pattern;
use product::Product;
use quoting::push_quoted;
use sources::{Group, Source};

use super::scan::word::Quotes;

#[derive(Debug)]
pub(crate) struct Line {
    command: Vec<Vec<u8>>,
    groups: Vec<Group>,
    columns: Columns,
    separator: u8,
    has_header: bool,
    quotes_words: bool,
    /// The value of `-N`.
    rows_per_command: Option<usize>,
    started: Instant,
}

#[derive(Debug)]
pub(crate) struct Command {
    /// It counts from 1.
    pub(crate) number: u64,
    /// For `$SHELL -c`.
    pub(crate) text: Vec<u8>,
    /// What `--tag` prints before the tab.
    pub(crate) tag: Vec<u8>,
    /// When the last of its values had been read. For those of `:::`, when the line was parsed.
    pub(crate) read_at: Instant,
}

impl Line {
    /// Opens and reads nothing.
    pub(crate) fn parse(args: &LineArgs) -> anyhow::Result<Self> {
        let length = args.words.iter().take_while(|word| !sources::is_marker(word)).count();
        let (command, sources) = args.words.split_at(length);
        let separator = if args.null { 0 } else { b'\n' };
        let line = Self {
            command: command.iter().map(|word| word.as_bytes().into()).collect(),
            groups: sources::parse(&args.arg_file, sources, separator)?,
            columns: match (&args.colsep, args.header) {
                (Some(pattern), _) => Columns::separated_by(pattern)?,
                (None, Some(())) => Columns::Tabs,
                (None, None) => Columns::One,
            },
            separator,
            has_header: args.header.is_some(),
            quotes_words: args.quote,
            rows_per_command: args.max_replace_args,
            started: Instant::now(),
        };
        // What is not supported is refused now, although the columns' names are not yet known.
        line.pattern(&[])?;
        Ok(line)
    }

    /// The command as shell text, with its replacement strings. It is empty if lines are commands.
    pub(crate) fn pattern_text(&self) -> Vec<u8> {
        if !self.quotes_words {
            return self.command.join(&b' ');
        }
        let mut text = Vec::new();
        for word in &self.command {
            push_quoted(&mut text, word, Quotes::None);
            text.push(b' ');
        }
        text.pop();
        text
    }

    pub(crate) fn reads_standard_input(&self) -> bool {
        self.groups.iter().flatten().any(Source::is_standard_input)
    }

    /// The files of `::::` and `-a`.
    pub(crate) fn files(&self) -> impl Iterator<Item = &Path> {
        self.groups.iter().flatten().filter_map(|source| match source {
            Source::File(path) => Some(path.as_path()),
            Source::Values(_) | Source::StandardInput => None,
        })
    }

    /// Opens the sources. With `--header`, it waits for their first lines.
    pub(crate) fn into_commands(mut self) -> anyhow::Result<Commands> {
        let (mut groups, mut names) = (Vec::new(), Vec::new());
        for group in std::mem::take(&mut self.groups) {
            let streams = group.into_iter().map(|source| source.open(self.separator, self.started));
            groups.push(streams.collect::<anyhow::Result<Vec<_>>>()?);
        }
        if self.has_header {
            for stream in groups.iter_mut().flatten() {
                if let Some(header) = stream.next()? {
                    self.columns.push_names(&header.bytes, &mut names);
                }
            }
            self.warn_of_unknown_column(&names);
        }
        let pattern = self.pattern(&names)?;
        Ok(Commands { line: self, pattern, product: Product::new(groups), number: 0 })
    }

    /// A table with another separator, or with a title above its header, has other names.
    fn warn_of_unknown_column(&self, names: &[Vec<u8>]) {
        let text = self.command.join(&b' ');
        if let Some(braced) = replacement::find_unknown_column(&text, names) {
            let names = Vec::from_iter(names.iter().map(|name| String::from_utf8_lossy(name)));
            output::notice(format_args!(
                "warning: `{}` names no column, so it stays in the command. The columns are \
                 {names:?}: check the first line of the input, and `--colsep`",
                String::from_utf8_lossy(braced)
            ));
        }
    }

    fn pattern(&self, names: &[Vec<u8>]) -> anyhow::Result<Pattern> {
        Pattern::new(&self.command, names, self.quotes_words, self.rows_per_command)
    }

    /// `-N0` takes a row for each command, too, but does not use it.
    fn rows_taken(&self) -> usize {
        self.rows_per_command.unwrap_or(1).max(1)
    }
}

/// Reads no further than the next command needs, and ends after an error.
#[derive(Debug)]
pub(crate) struct Commands {
    line: Line,
    pattern: Pattern,
    product: Product,
    number: u64,
}

impl Commands {
    /// The number of all commands, unless a source is a pipe. Each call reads the files once.
    pub(crate) fn total(&self) -> Option<u64> {
        let rows = self.product.count(self.line.has_header.into())?;
        Some(rows.div_ceil(self.line.rows_taken() as u64))
    }

    fn read(&mut self) -> anyhow::Result<Option<Command>> {
        let (mut values, mut read_at) = (Vec::new(), None);
        for _ in 0..self.line.rows_taken() {
            let Some(row) = self.product.next()? else { break };
            for value in row {
                self.line.columns.push_values(&value.bytes, &mut values);
                read_at = read_at.max(Some(value.read_at));
            }
        }
        let Some(read_at) = read_at else { return Ok(None) };
        if self.line.rows_per_command == Some(0) {
            values.fill(Vec::new());
        }
        self.number += 1;
        let text = self.pattern.fill(self.number, &values);
        Ok(Some(Command { number: self.number, text, tag: values.join(&b' '), read_at }))
    }
}

impl Iterator for Commands {
    type Item = anyhow::Result<Command>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}
