//! Turns a line in GNU parallel's language into commands for the shell.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

use anyhow::{bail, ensure};
use memchr::memmem;

use crate::args::parallel::LineArgs;

mod columns;
mod pattern;
mod places;
mod product;
mod quoting;
mod reader;
mod replacement;
mod rows;
mod sources;
#[cfg(test)]
mod tests;

use columns::Format;
use pattern::{Grouping, Pattern};
use product::Product;
use quoting::push_quoted;
use replacement::{VALUES, Vocabulary};
use rows::{Layout, Row, Rows};
use sources::{Group, Source};

use super::results;
use super::scan::word::Quotes;

/// Linux passes no longer argument to a program, and the shell gets a command as one.
const COMMAND_BYTES_MAX: usize = (128 << 10) - 1;

/// `--shuf` keeps all combinations in memory.
const SHUFFLED_MAX: usize = 10_000_000;

#[derive(Debug)]
pub(crate) struct Line {
    command: Vec<Vec<u8>>,
    /// What stands for the values in it.
    values: Vec<u8>,
    groups: Vec<Group>,
    layout: Layout,
    separator: u8,
    quotes_words: bool,
    is_linked: bool,
    shuffles: bool,
    grouping: Grouping,
    results: Option<Vec<u8>>,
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
    /// Where `--results` keeps its output.
    pub(crate) results: Option<Vec<u8>>,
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
            values: args.replace.as_ref().map_or(VALUES, |text| text.as_bytes()).into(),
            groups: sources::parse(&args.arg_file, sources, separator)?,
            layout: Layout {
                format: Format::of(args)?,
                has_header: args.header.is_some(),
                skips_blank_lines: args.no_run_if_empty,
            },
            separator,
            quotes_words: args.quote,
            is_linked: args.link,
            shuffles: args.shuf,
            grouping: Grouping {
                rows_per_command: args.max_replace_args.or(args.max_args),
                repeats: args.max_replace_args.is_some(),
            },
            results: args.results.as_ref().map(|path| path.as_bytes().into()),
            started: Instant::now(),
        };
        // What is not supported is refused now, although the columns' names are not yet known.
        line.pattern(&[])?;
        line.results.as_deref().map_or(Ok(()), results::check)?;
        Ok(line)
    }

    /// The command as shell text, with its replacement strings. It is empty if lines are commands.
    pub(crate) fn pattern_text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for word in &self.command {
            let word = self.with_usual_values(word);
            if self.quotes_words {
                push_quoted(&mut text, &word, Quotes::None);
            } else {
                text.extend(word);
            }
            text.push(b' ');
        }
        text.pop();
        text
    }

    /// Undoes `-I`, whose text could be taken for the name of a program or a column.
    fn with_usual_values(&self, word: &[u8]) -> Vec<u8> {
        let (mut text, mut copied) = (Vec::new(), 0);
        for start in memmem::find_iter(word, &self.values) {
            text.extend([&word[copied..start], VALUES].concat());
            copied = start + self.values.len();
        }
        text.extend(&word[copied..]);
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
        let mut groups = Vec::new();
        for group in std::mem::take(&mut self.groups) {
            let open = |source: Source| {
                Rows::open(source.open(self.separator, self.started)?, self.layout.clone())
            };
            groups.push(group.into_iter().map(open).collect::<anyhow::Result<Vec<_>>>()?);
        }

        let names = Vec::from_iter(groups.iter().flatten().flat_map(|rows| rows.names.clone()));
        self.check_names(&names)?;
        let results =
            self.results.as_deref().map(|path| Pattern::unquoted(path, self.vocabulary(&names)));
        Ok(Commands {
            pattern: self.pattern(&names)?,
            results: results.transpose()?.flatten(),
            names,
            product: Product::new(groups, self.is_linked),
            shuffled: None,
            number: 0,
            line: self,
        })
    }

    /// A table with another separator, or with a title above its header, has other names.
    fn check_names(&self, names: &[Vec<u8>]) -> anyhow::Result<()> {
        let text = self.with_usual_values(&self.command.join(&b' '));
        match replacement::find_unknown_column(&text, names).filter(|_| !names.is_empty()) {
            Some(braced) => bail!(
                "`{}` names no column. The columns are {:?}: check the first row of the input, \
                 and `--colsep`. If it is meant for a program such as awk, put a space inside the braces",
                String::from_utf8_lossy(braced),
                Vec::from_iter(names.iter().map(|name| String::from_utf8_lossy(name)))
            ),
            None => Ok(()),
        }
    }

    fn pattern(&self, names: &[Vec<u8>]) -> anyhow::Result<Pattern> {
        Pattern::new(&self.command, self.vocabulary(names), self.quotes_words, self.grouping)
    }

    fn vocabulary<'a>(&'a self, columns: &'a [Vec<u8>]) -> Vocabulary<'a> {
        Vocabulary { values: &self.values, columns }
    }

    /// `-N0` takes a row for each command, too, but does not use it.
    fn rows_taken(&self) -> usize {
        self.grouping.rows_per_command.unwrap_or(1).max(1)
    }
}

/// Reads no further than the next command needs, and ends after an error.
#[derive(Debug)]
pub(crate) struct Commands {
    line: Line,
    pattern: Pattern,
    /// For the value of `--results`, if that has a replacement string.
    results: Option<Pattern>,
    /// Those of the columns.
    names: Vec<Vec<u8>>,
    product: Product,
    /// With `--shuf`, the combinations that are left, once all are read.
    shuffled: Option<Vec<Row>>,
    number: u64,
}

impl Commands {
    /// The number of all commands, unless a source is a pipe. Each call reads the files once.
    pub(crate) fn total(&self) -> Option<u64> {
        Some(self.product.count()?.div_ceil(self.line.rows_taken() as u64))
    }

    fn read(&mut self) -> anyhow::Result<Option<Command>> {
        let mut rows = Vec::new();
        while rows.len() < self.line.rows_taken()
            && let Some(row) = self.next_row()?
        {
            rows.push(row);
        }
        let Some(read_at) = rows.iter().map(|row| row.read_at).max() else { return Ok(None) };
        self.number += 1;
        let number = self.number;

        let folder = self.results_folder(&rows);
        let mut values = Vec::from_iter(rows.into_iter().flat_map(|row| row.cells));
        self.check_columns(values.len())?;
        if self.line.grouping.uses_no_value() {
            values.fill(Vec::new());
        }

        let text = self.pattern.fill(number, &values)?;
        ensure!(
            text.len() <= COMMAND_BYTES_MAX,
            "command {number} has {} bytes, but Linux allows less than 128 KiB: pass long values \
             in files, or fewer with `-n`",
            text.len()
        );
        let file = self.results.as_ref().map(|path| path.fill(number, &values)).transpose()?;
        let (tag, results) = (values.join(&b' '), file.or(folder));
        Ok(Some(Command { number, text, tag, results, read_at }))
    }

    fn next_row(&mut self) -> anyhow::Result<Option<Row>> {
        if self.line.shuffles && self.shuffled.is_none() {
            self.shuffled = Some(self.shuffle()?);
        }

        match &mut self.shuffled {
            Some(rows) => Ok(rows.pop()),
            None => self.next_combination(),
        }
    }

    /// Reads all combinations.
    fn shuffle(&mut self) -> anyhow::Result<Vec<Row>> {
        const TOO_MANY: &str =
            "`--shuf` takes at most ten million combinations: leave it out, or split the values";

        // Counting is much quicker than combining, but a pipe cannot be counted.
        ensure!(self.product.count().is_none_or(|count| count <= SHUFFLED_MAX as u64), TOO_MANY);
        let rows = std::iter::from_fn(|| self.next_combination().transpose());
        let mut rows = rows.take(SHUFFLED_MAX + 1).collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(rows.len() <= SHUFFLED_MAX, TOO_MANY);

        fastrand::shuffle(&mut rows);
        Ok(rows)
    }

    /// The next rows of all sources, as one.
    fn next_combination(&mut self) -> anyhow::Result<Option<Row>> {
        let Some(rows) = self.product.next()? else { return Ok(None) };
        Ok(rows.cloned().reduce(|mut all, next| {
            all.cells.extend(next.cells);
            Row { read_at: all.read_at.max(next.read_at), ..all }
        }))
    }

    /// A table with another separator has one column.
    fn check_columns(&self, count: usize) -> anyhow::Result<()> {
        let is_csv = matches!(self.line.layout.format, Format::Csv { .. });
        if is_csv && self.line.grouping.rows_per_command.is_none() {
            let last = self.pattern.last_column();
            ensure!(
                last <= count,
                "the command uses `{{{last}}}`, but row 1 has only {count} of the columns: name \
                 their separator with `--colsep`, and remove any title"
            );
        }
        Ok(())
    }

    /// The folder of `--results` for these rows: each column's name and value, sorted by the names.
    fn results_folder(&self, rows: &[Row]) -> Option<Vec<u8>> {
        let mut path = [self.line.results.as_deref()?, b"/"].concat();
        for row in rows {
            let numbers = (1..).map(|number: usize| number.to_string().into_bytes());
            let columns = if self.names.is_empty() {
                Vec::from_iter(numbers.zip(&row.cells))
            } else {
                let mut named = Vec::from_iter(self.names.iter().cloned().zip(&row.cells));
                named.sort();
                named
            };

            for (name, value) in columns {
                results::push_folder(&mut path, &name);
                results::push_folder(&mut path, value);
            }
        }
        Some(path)
    }
}

impl Iterator for Commands {
    type Item = anyhow::Result<Command>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}
