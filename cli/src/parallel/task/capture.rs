//! Takes what a command prints. Short output is part of the task's result. Long output flows into a
//! blob as it comes, so it needs neither memory nor a temporary file.

use std::io::{self, Write};
use std::os::fd::AsFd;

use allhands::{ArrayWriter, Shared};
use allhands_os::printer;
use anyhow::Context;
use serde::{Deserialize, Serialize};

/// Both streams together stay below the size from which a result becomes a blob itself.
const SHORT_BYTES_MAX: usize = 256 << 10;

/// All that a command has written to one stream.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::parallel) enum Output {
    Short(#[serde(with = "serde_bytes")] Vec<u8>),
    Long(Shared<[u8]>),
    /// The task has printed this many bytes itself.
    Printed(u64),
}

impl Output {
    pub(in crate::parallel) const fn bytes(&self) -> u64 {
        match self {
            Self::Short(bytes) => bytes.len() as u64,
            Self::Long(array) => array.len() as u64,
            Self::Printed(bytes) => *bytes,
        }
    }

    /// What is still to be printed. The first call fetches long output.
    pub(in crate::parallel) fn load(&self) -> allhands::Result<&[u8]> {
        match self {
            Self::Short(bytes) => Ok(bytes),
            Self::Long(array) => array.load(),
            Self::Printed(_) => Ok(&[]),
        }
    }
}

pub(super) enum Capture<'a> {
    Short(Vec<u8>),
    Long(ArrayWriter<u8>),
    /// Passes the output on to this executor's own stream, whose lines its program prints.
    Lines {
        is_stderr: bool,
        tag: Option<&'a [u8]>,
        is_line_open: bool,
        bytes: u64,
    },
}

/// The captures of standard output and standard error.
pub(super) fn pair(prints_lines: bool, tag: Option<&[u8]>) -> [Capture<'_>; 2] {
    [false, true].map(|is_stderr| match prints_lines {
        true => Capture::Lines { is_stderr, tag, is_line_open: false, bytes: 0 },
        false => Capture::Short(Vec::new()),
    })
}

impl Capture<'_> {
    pub(super) fn push(&mut self, new: &[u8]) -> anyhow::Result<()> {
        const NO_ROOM: &str = "cannot keep the command's output";
        match self {
            Self::Short(bytes) if bytes.len() + new.len() <= SHORT_BYTES_MAX => bytes.extend(new),
            Self::Short(bytes) => {
                bytes.extend(new);
                let mut writer = ArrayWriter::new().context(NO_ROOM)?;
                writer.push(bytes).context(NO_ROOM)?;
                *self = Self::Long(writer);
            }
            Self::Long(writer) => writer.push(new).context(NO_ROOM)?,
            Self::Lines { is_stderr, tag, is_line_open, bytes } => {
                let mut tagged = Vec::new();
                write_tagged(&mut tagged, *tag, new, is_line_open)?;
                *bytes += new.len() as u64;
                match is_stderr {
                    true => printer::write_all(io::stderr().as_fd(), &tagged)?,
                    false => printer::write_all(io::stdout().as_fd(), &tagged)?,
                }
            }
        }
        Ok(())
    }

    pub(super) fn finish(self) -> anyhow::Result<Output> {
        Ok(match self {
            Self::Short(bytes) => Output::Short(bytes),
            Self::Long(writer) => {
                Output::Long(writer.finish().context("cannot keep the command's output")?)
            }
            Self::Lines { bytes, .. } => Output::Printed(bytes),
        })
    }
}

/// Writes `text`, with `tag` and a tab before each line. As on a terminal, a carriage return begins
/// a line too.
pub(in crate::parallel) fn write_tagged(
    out: &mut impl Write,
    tag: Option<&[u8]>,
    text: &[u8],
    is_line_open: &mut bool,
) -> io::Result<()> {
    let Some(tag) = tag else { return out.write_all(text) };
    let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    for line in text.split_inclusive(is_end) {
        if !*is_line_open {
            out.write_all(tag)?;
            out.write_all(b"\t")?;
        }
        out.write_all(line)?;
        *is_line_open = !line.last().is_some_and(is_end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_tagged_once_wherever_the_text_is_cut() {
        let text = b"a\rb\n\ncd";
        for cut in 0..=text.len() {
            let (mut out, mut is_line_open) = (Vec::new(), false);
            for piece in [&text[..cut], &text[cut..]] {
                write_tagged(&mut out, Some(b"x"), piece, &mut is_line_open).unwrap();
            }
            assert_eq!(out, b"x\ta\rx\tb\nx\t\nx\tcd");
        }
    }
}
