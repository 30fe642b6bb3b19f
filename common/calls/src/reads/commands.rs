//! Nobody sees what a command reads. This finds what its text and its scripts name.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::lookups::{
    SHELL_SEPARATORS, glob_matches_among, has_wildcard, possible_file_names, split_pattern,
};

const SCRIPT_BYTES_MAX: u64 = 256 << 10;
const SCRIPT_EXTENSIONS: [&str; 10] =
    ["R", "awk", "bash", "jl", "js", "lua", "pl", "py", "rb", "sh"];

/// The words of `code` that may be variables: those in capitals, and those after a `$`.
pub(super) fn variable_names(code: &[u8]) -> BTreeSet<&[u8]> {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_${".contains(byte);
    let is_in_capitals = |word: &[u8]| word.len() > 1 && !word.iter().any(u8::is_ascii_lowercase);

    let mut names = BTreeSet::new();
    for word in code.split(|byte| !is_in_word(byte)) {
        for (at, part) in word.split(|byte| *byte == b'$').enumerate() {
            let name = part.rsplit(|byte| *byte == b'{').next().unwrap_or_default();
            let is_name = name.first().is_some_and(|first| !first.is_ascii_digit());
            if is_name && (at > 0 || is_in_capitals(name)) {
                names.insert(name);
            }
        }
    }
    names
}

/// The words of a `script` that may be paths.
pub(super) fn words(script: &[u8]) -> BTreeSet<&Path> {
    let words = script.split(|byte| SHELL_SEPARATORS.contains(byte) || b"(),`\r\0".contains(byte));
    words.filter(|word| !word.is_empty()).map(|word| Path::new(OsStr::from_bytes(word))).collect()
}

/// The text of the file at `path`, if it is a script.
pub(super) fn script_text(path: &Path) -> Option<Vec<u8>> {
    let mut file = File::open(path).ok()?.take(2);
    let mut text = Vec::new();
    file.read_to_end(&mut text).ok()?;

    let has_extension =
        path.extension().is_some_and(|it| SCRIPT_EXTENSIONS.iter().any(|e| it == *e));
    if text != b"#!" && !has_extension {
        return None;
    }

    file.set_limit(SCRIPT_BYTES_MAX);
    file.read_to_end(&mut text).ok()?;
    Some(text)
}

/// The paths that the patterns in shell `code` match, if it runs in `directory`.
pub(super) fn matched_paths(code: &[u8], directory: &Path) -> Vec<PathBuf> {
    let patterns = possible_file_names(code, SHELL_SEPARATORS).filter(|word| has_wildcard(word));
    let matches = |pattern| {
        let (start, rest) = split_pattern(pattern);
        let start = PathBuf::from_iter(directory.join(OsStr::from_bytes(start)).components());
        glob_matches_among(&start, &String::from_utf8_lossy(rest), |_| true).collect::<Vec<_>>()
    };
    patterns.flat_map(matches).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_found_in_any_language() {
        let names = variable_names(b"echo x$rate ${Unit:-g} $1; os.environ['SEED_2'] I Word");
        assert!(names.into_iter().eq([&b"SEED_2"[..], b"Unit", b"rate"]));
    }
}
