//! Writes a word so that a shell reads it as text.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// Quotes `word` for sh, bash, zsh and csh. A word that needs no quotes gets none.
pub fn quote(word: impl AsRef<OsStr>) -> OsString {
    let word = word.as_ref();
    if word.to_str().is_some_and(is_plain) {
        return word.to_owned();
    }

    let mut quoted = vec![b'\''];
    for &byte in word.as_bytes() {
        match byte {
            // csh expands `!` even inside quotes, so that is escaped outside them too.
            b'\'' | b'!' => quoted.extend([b'\'', b'\\', byte, b'\'']),
            _ => quoted.push(byte),
        }
    }
    quoted.push(b'\'');
    OsString::from_vec(quoted)
}

/// Like [`quote`], as text. Bytes that are not UTF-8 become replacement characters.
pub fn quote_lossy(word: impl AsRef<OsStr>) -> String {
    quote(word).to_string_lossy().into_owned()
}

fn is_plain(word: &str) -> bool {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-:=,@+".contains(letter);
    // An empty word would vanish, and zsh replaces `=ls` by the path of `ls`.
    !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_words_that_need_quotes_get_them() {
        for (word, quoted) in [
            ("/tmp/ä-b_1", "/tmp/ä-b_1"),
            ("--flag=1", "--flag=1"),
            ("", "''"),
            ("=ls", "'=ls'"),
            ("/tmp/a b", "'/tmp/a b'"),
            ("a!b", r"'a'\!'b'"),
            ("it's", r"'it'\''s'"),
        ] {
            assert_eq!(quote_lossy(word), quoted);
        }
    }

    #[test]
    fn shell_reads_any_bytes_back() {
        let word = OsString::from_vec((1..=u8::MAX).collect());
        let mut script = OsString::from("printf %s ");
        script.push(quote(&word));

        let printed = Command::new("sh").arg("-c").arg(script).output().unwrap();
        assert_eq!(printed.stdout, word.as_bytes());
    }
}
