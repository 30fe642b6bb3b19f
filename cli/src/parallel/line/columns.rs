//! Splits a line into columns, for `--colsep` and `--header`.

use anyhow::{anyhow, ensure};
use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;

#[derive(Debug)]
pub(super) enum Columns {
    One,
    /// What `--header` implies. These columns keep their spaces.
    Tabs,
    Separated(Box<(PikeVM, thompson::pikevm::Cache)>),
}

impl Columns {
    pub(super) fn separated_by(pattern: &str) -> anyhow::Result<Self> {
        let cure = r"put a backslash before a special character, as in '\|'";
        let separator = PikeVM::builder()
            .syntax(syntax::Config::new().unicode(false).utf8(false))
            .thompson(thompson::Config::new().utf8(false))
            .build(pattern)
            .map_err(|error| {
                let message = format!("`--colsep '{pattern}'` is not a regular expression: {cure}");
                match std::error::Error::source(&error) {
                    Some(cause) => anyhow!("{message}\n{cause}"),
                    None => anyhow!(message),
                }
            })?;
        ensure!(
            !separator.get_nfa().has_empty(),
            "`--colsep '{pattern}'` is a regular expression that matches between any two \
             characters: {cure}, or write `+` for `*`"
        );
        let cache = separator.create_cache();
        Ok(Self::Separated(Box::new((separator, cache))))
    }

    pub(super) fn push_names(&mut self, line: &[u8], names: &mut Vec<Vec<u8>>) {
        self.split(line, |name| names.push(name.into()));
    }

    pub(super) fn push_values(&mut self, line: &[u8], values: &mut Vec<Vec<u8>>) {
        let trims = matches!(self, Self::Separated(_));
        self.split(line, |value| {
            values.push(if trims { value.trim_ascii() } else { value }.into())
        });
    }

    fn split(&mut self, line: &[u8], mut visit: impl FnMut(&[u8])) {
        match self {
            Self::One => visit(line),
            Self::Tabs => line.split(|&byte| byte == b'\t').for_each(visit),
            Self::Separated(separated) => {
                let (separator, cache) = &mut **separated;
                let mut start = 0;
                for captures in separator.captures_iter(cache, line) {
                    let Some(found) = captures.get_match() else { continue };
                    visit(&line[start..found.start()]);
                    // As in GNU parallel, what a group captures is a column, too.
                    for group in captures.iter().skip(1) {
                        visit(group.map_or(&[], |span| &line[span]));
                    }
                    start = found.end();
                }
                visit(&line[start..]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_split_and_trimmed() {
        for (pattern, line, expected) in [
            (",", " a ,,b,", &["a", "", "b", ""][..]),
            (",", "", &[""]),
            (r"\t", "a b\tc", &["a b", "c"]),
            (r"\s+", " a  b", &["", "a", "b"]),
            (r"\||→", "a|b→c", &["a", "b", "c"]),
            ("(,)", "a,b", &["a", ",", "b"]),
        ] {
            let mut values = Vec::new();
            Columns::separated_by(pattern).unwrap().push_values(line.as_bytes(), &mut values);
            assert_eq!(values, Vec::from_iter(expected.iter().map(|value| value.as_bytes())));
        }
        for pattern in ["", "|", " *", "("] {
            assert!(Columns::separated_by(pattern).is_err(), "{pattern}");
        }
    }
}
