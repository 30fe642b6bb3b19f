//! Finds the files that a script or a tool says it has missed. Nobody observes such a command, and
//! in a pipeline, or without `set -e`, it may well succeed without them.

/// What the C library says of a missing file.
const MISSING: &[u8] = b"No such file or directory";

/// A longer line is no complaint, but a progress bar or the like.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Reads a standard error as it comes. Tools write one message in several pieces.
#[derive(Debug, Default)]
pub(crate) struct Complaints {
    unfinished_line: Vec<u8>,
}

impl Complaints {
    pub(crate) fn push(&mut self, bytes: &[u8], report: impl FnMut(&[u8])) {
        let text = &mut self.unfinished_line;
        text.extend(bytes);
        let end = memchr::memrchr(b'\n', text).map_or(0, |at| at + 1);
        missed_paths(&text[..end]).for_each(report);

        text.drain(..end.max(text.len().saturating_sub(LINE_BYTES_MAX)));
    }
}

pub(crate) fn missed_paths(stderr: &[u8]) -> impl Iterator<Item = &[u8]> {
    stderr.split(|&byte| byte == b'\n').flat_map(paths_in_line)
}

/// A message has the path in quotes, or else just before its cause.
fn paths_in_line(line: &[u8]) -> Vec<&[u8]> {
    // Dash shortens the cause.
    let cause = memchr::memmem::find(line, MISSING);
    let Some(at) = cause.or_else(|| Some(line.strip_suffix(b"No such file")?.len())) else {
        return Vec::new();
    };

    let quoted = line.split(|byte| b"'\"".contains(byte)).skip(1).step_by(2);
    let before = line[..at].strip_suffix(b": ").filter(|text| !text.ends_with(b"'"));
    let last_word = before.and_then(|text| text.rsplit(|&byte| byte == b' ').next());
    quoted.chain(last_word).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complaint_may_come_in_pieces() {
        let (mut complaints, mut paths) = (Complaints::default(), Vec::new());
        for piece in ["done\ncat: ", "a", ": No such file or directory", "\n", "more\n"] {
            complaints.push(piece.as_bytes(), |path| paths.push(path.to_owned()));
        }
        assert_eq!(paths, [b"a"]);
    }

    #[test]
    fn complaints_name_the_missed_file() {
        for (line, paths) in [
            ("cat: ../a: No such file or directory", &["../a"][..]),
            ("ls: cannot access '../a b': No such file or directory", &["../a b"]),
            ("FileNotFoundError: [Errno 2] No such file or directory: '../a'", &["../a"]),
            ("s.sh: 1: cannot open ../a: No such file", &["../a"]),
            ("  cannot open file 'a.csv': No such file or directory", &["a.csv"]),
            ("reading '../a'", &[]),
        ] {
            let paths = Vec::from_iter(paths.iter().map(|path| path.as_bytes()));
            assert_eq!(paths_in_line(line.as_bytes()), paths, "{line}");
        }
    }
}
