//! Decides how a value is quoted at each replacement string.
//!
//! GNU parallel quotes a value alike wherever it goes. In `"out/{}"` that leaves stray quotes, and
//! in `'{}'` it undoes the quoting. So where quotes hold one word, we keep the value as text
//! instead. But those stray quotes are what protects it in `sh -c "{}"`, so they stay wherever the
//! word may be read as code.
//!
//! No rule for that is exact: `convert "{}"` and `tool "{}"` differ only in what the program does
//! with its argument. Both get the value as one word, as they would from a bare `{}`. The lists
//! below add GNU parallel's protection for the programs that are known to run that word.

use crate::parallel::scan::SHELLS_MAX;
use crate::parallel::scan::lexer::{Item, Redirection, Simple, lex};
use crate::parallel::scan::programs::{Code, code, invocations, is_among, is_shell};
use crate::parallel::scan::word::{EXPANSION, PLACEHOLDER, Quotes, Word};

/// Commands that give their arguments or their input to a shell.
const EVALUATORS: &str = "eval trap alias at batch watch script flock tmux screen sem";
/// More of them, whose names mean nothing else and so count after any command, as in `srun ssh`.
const DISTINCT_EVALUATORS: &str = "ssh rsh su runuser parallel sbatch qsub bsub";

/// Looks up the body of an exported function.
pub(super) type Functions<'a> = &'a dyn Fn(&[u8]) -> Option<Vec<u8>>;

/// For each placeholder in `text`, the quotes around it. `None` is any place where a value is
/// quoted as if there were none, although there may be.
pub(super) fn find(text: &[u8], functions: Functions<'_>) -> Vec<Option<Quotes>> {
    let items = lex(text);
    let evaluates = evaluates(&items, functions, 0);
    let mut known = Vec::new();
    let mut add = |word: &Word, is_text: bool| {
        known.extend(
            word.placeholders.iter().filter(|(_, quotes)| is_text || *quotes == Quotes::None),
        );
    };
    for Simple { words, redirections } in commands(&items) {
        let code = Vec::from_iter(code_texts(words).flat_map(|(_, text)| text));
        for word in words {
            add(word, !evaluates && !code.iter().any(|&code| std::ptr::eq(code, word)));
        }
        for (kind, target) in redirections {
            add(target, !evaluates || *kind != Redirection::HereString);
        }
    }
    let quotes_at = |offset| known.iter().find(|&&(at, _)| at == offset).map(|&(_, quotes)| quotes);
    memchr::memchr_iter(PLACEHOLDER, text).map(quotes_at).collect()
}

fn commands(items: &[Item]) -> impl Iterator<Item = &Simple> {
    items.iter().filter_map(|item| match item {
        Item::Command(command) => Some(command),
        _ => None,
    })
}

/// The interpreters among the words, with their code. Any command may start one, as `srun` does.
fn code_texts(words: &[Word]) -> impl Iterator<Item = (&[u8], &[Word])> {
    words.iter().enumerate().filter_map(|(index, word)| {
        let name = word.base_name()?;
        match code(name, &words[index + 1..])? {
            Code::Text(text) => Some((name, text)),
            Code::File(_) | Code::Stream => None,
        }
    })
}

/// Whether any word could come to be run, by way of a pipe, a file, a variable or an argument.
fn evaluates(items: &[Item], functions: Functions<'_>, depth: usize) -> bool {
    let inner = |text: &[u8]| depth == SHELLS_MAX || evaluates(&lex(text), functions, depth + 1);
    let is_written = |script: &Word| {
        let mut redirections = commands(items).flat_map(|command| &command.redirections);
        redirections.any(|(_, file)| file.text == script.text)
    };
    commands(items).any(|Simple { words, .. }| {
        let mentions =
            |names| words.iter().filter_map(Word::base_name).any(|name| is_among(name, names));
        let runs_data = invocations(words).any(|(word, arguments)| match word.base_name() {
            // A command whose name is computed could be any.
            None => true,
            Some(name) => {
                is_among(name, EVALUATORS)
                    || (name == b"env" && arguments.iter().any(|word| word.text.starts_with(b"-S")))
                    || match code(name, arguments) {
                        Some(Code::Stream) => true,
                        Some(Code::File(script)) => is_written(script),
                        _ => false,
                    }
                    || functions(name).is_some_and(|body| inner(&body))
            }
        });
        runs_data
            || mentions(DISTINCT_EVALUATORS)
            // As in `| docker exec -i box sh`.
            || words.last().and_then(Word::base_name).is_some_and(is_shell)
            || code_texts(words).any(|(name, text)| {
                let is_computed = |word: &Word| word.text.contains(&EXPANSION);
                mentions("xargs")
                    || text.iter().any(is_computed)
                    || (is_shell(name) && text.iter().any(|script| inner(&script.text)))
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_text(pattern: &str) -> bool {
        let functions = |name: &[u8]| match name {
            b"harmless" => Some(b"() { wc \"$1\"\n}".into()),
            b"again" => Some(b"() { eval \"wc $1\"\n}".into()),
            _ => None,
        };
        let places = find(pattern.replace("{}", "\0").as_bytes(), &functions);
        matches!(places[..], [Some(Quotes::Single | Quotes::Double)])
    }

    #[test]
    fn one_quoted_word_is_text() {
        for pattern in [
            r#"wc "{}""#,
            "wc -c '{}'",
            r#"convert --out="$HOME/out/{}.png""#,
            r#"echo "is $(basename "{}")""#,
            r#"[ -f "{}" ] && [[ -d x ]]"#,
            r#"x="{}"; wc "$x""#,
            r#"bash run.sh -c "{}""#,
            r#"python3 -u fit.py -c "{}""#,
            r#"perl -pe 's/a/b/' "{}""#,
            r#"awk -F, -v name="{}" '{print $1}'"#,
            r#"ssh host date > "{}""#,
            r#"$HOME/bin/tool "{}""#,
            r#"harmless "{}""#,
        ] {
            assert!(is_text(pattern), "{pattern}");
        }
    }

    #[test]
    fn what_may_be_code_is_not() {
        for pattern in [
            r#"echo "a {}""#,
            r#"run "cat<{}""#,
            r#"echo "'{}'""#,
            r#"echo "${}""#,
            r#"echo "\{}""#,
            r#"echo ${x:-"{}"}"#,
            r#"echo `echo "{}"`"#,
            r#"echo # "{}""#,
            "cat <<E\n\"{}\"\nE",
            r#"sh -c "{}""#,
            r#"conda run /bin/bash -o pipefail -ec "{}""#,
            r#"sh -c '$1' _ "{}""#,
            r#"eval "{}""#,
            r#"nice ssh host wc "{}""#,
            r#"echo "{}" | sh"#,
            r#"echo "{}" | xargs -I% sh -c 'echo %'"#,
            r#"echo "{}" > job; sh job"#,
            r#"bash <<< "{}""#,
            r#". <(echo "{}")"#,
            r#"x="{}"; $x"#,
            r#"x="{}"; sh -c "echo $x""#,
            r#"cd x; "{}""#,
            r#"python3.12 -c "{}""#,
            r#"Rscript -e 1 -e "{}""#,
            r#"awk "{}""#,
            r#"again "{}""#,
        ] {
            assert!(!is_text(pattern), "{pattern}");
        }
    }
}
