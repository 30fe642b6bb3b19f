//! Standard output: data for people or for programs. Everything else goes to standard error.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::io::{self, Write};
use std::path::Path;

use allhands_history::formatting::{escaped, is_direction_mark};
use allhands_os::proc;
use allhands_os::shell::quote_lossy;
use allhands_variables::ALLHANDS_CLUSTER;
use rustix::process::getppid;
use serde::Serialize;

/// Prints `data` as one line of JSON, or as text. Control characters in text are escaped, because
/// it contains names from users.
pub(crate) fn print<T: Serialize + Display>(data: &T, json: bool) -> anyhow::Result<()> {
    print_json_or_text(data, data, json)
}

/// Like [`print`], but the text form is passed separately from the data.
pub(crate) fn print_json_or_text(
    data: &impl Serialize,
    text: &dyn Display,
    json: bool,
) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    if json {
        serde_json::to_writer(&mut out, data).map_err(io::Error::from)?;
        writeln!(out)?;
    } else {
        for line in text.to_string().split_inclusive('\n') {
            let text = line.trim_end_matches('\n');
            write!(out, "{}{}", printable(text), &line[text.len()..])?;
        }
    }
    Ok(out.flush()?)
}

/// Prints one line.
pub(crate) fn print_line(text: impl Display) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}

/// Prints bytes unchanged, for another program to read.
pub(crate) fn print_raw(text: &[u8]) -> anyhow::Result<()> {
    Ok(io::stdout().write_all(text)?)
}

/// The terminal's width, or a default if there is no terminal.
pub(crate) fn terminal_width() -> usize {
    const DEFAULT_WIDTH: usize = 120;
    let asked = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let size = || rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col.into());
    asked.or_else(size).filter(|columns| *columns > 0).unwrap_or(DEFAULT_WIDTH)
}

/// Prints a message to standard error, ignoring failures.
pub(crate) fn notice(text: impl Display) {
    // A single write keeps readers of a redirected standard error from seeing half a line.
    let _ = io::stderr().write_all(format!("{text}\n").as_bytes());
}

/// Rows under a heading, in columns as wide as their widest cell.
#[derive(Debug)]
pub(crate) struct Table<const N: usize> {
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(heading: [&str; N]) -> Self {
        Self { rows: vec![heading.map(str::to_owned)] }
    }

    pub(crate) fn add_row(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| printable(&cell).into_owned()));
    }
}

impl<const N: usize> Display for Table<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = |column: usize| {
            self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
        };
        let widths: [usize; N] = std::array::from_fn(width);
        for row in &self.rows {
            let cells: Vec<String> =
                row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            writeln!(f, "{}", cells.join("  ").trim_end())?;
        }
        Ok(())
    }
}

/// Escapes control characters and direction marks, so that untrusted text stays on one line, and
/// can neither control the terminal nor reverse the surrounding text.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |letter| letter.is_control() || is_direction_mark(letter))
}

/// Indents all lines but the first, so that a multi-line error reads as one item.
pub(crate) fn hanging_indent(text: &str) -> String {
    text.trim_end().replace('\n', "\n    ")
}

/// Returns the shell command that sets `ALLHANDS_CLUSTER` to `dir`, in the syntax of the shell that
/// started this process.
///
/// The shell is detected from the parent process, not from `SHELL`, because csh users also run sh
/// scripts.
pub(crate) fn export_command(dir: &Path) -> String {
    let shell = getppid().and_then(|parent| proc::executable(parent.as_raw_pid()));
    let name = shell.as_deref().and_then(Path::file_name).unwrap_or_default();
    match name.to_string_lossy().trim_end_matches(" (deleted)").ends_with("csh") {
        true => format!("setenv {ALLHANDS_CLUSTER} {}", quote_lossy(dir)),
        false => format!("export {ALLHANDS_CLUSTER}={}", quote_lossy(dir)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_is_escaped_for_the_terminal() {
        assert_eq!(printable("job \u{1b}[2J7"), "job \\u{1b}[2J7");
        assert_eq!(printable("a\u{202e}txt.exe"), "a\\u{202e}txt.exe");
        assert_eq!(printable("über 7"), "über 7");
    }

    #[test]
    fn columns_are_aligned_and_lines_end_without_blanks() {
        let mut table = Table::new(["id", "name"]);
        table.add_row(["1234".into(), "ä".into()]);
        assert_eq!(table.to_string(), "id    name\n1234  ä\n");
    }
}
