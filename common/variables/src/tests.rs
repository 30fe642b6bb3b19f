//! Keeps the table equal to what the product uses, and makes the manual's page from it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{PREFIX, TABLE};

const PAGE: &str = "docs/reference/variables.md";

/// The files and directories that have the product's code.
const SOURCES: [&str; 11] = [
    "ansible/roles",
    "cli",
    "client",
    "common",
    "coordinator",
    "packaging",
    "python/allhands",
    "python/build.rs",
    "python/src",
    "python/wheel",
    "worker",
];

pub(super) struct Variable {
    pub(super) name: &'static str,
    pub(super) audience: Audience,
    pub(super) comment: &'static [&'static str],
}

/// The section of the page that has a variable.
#[derive(PartialEq)]
pub(super) enum Audience {
    Shell,
    OptionEnv,
    Worker,
    Internal,
}

#[test]
fn manual_has_every_public_variable() {
    let [shell, option_env, worker] =
        [Audience::Shell, Audience::OptionEnv, Audience::Worker].map(markdown_table);
    let page = format!(include_str!("page.txt"), shell, option_env, worker);
    if std::env::var_os("UPDATE_MANUAL").is_some() {
        fs::write(root().join(PAGE), &page).unwrap();
    }
    assert!(
        fs::read_to_string(root().join(PAGE)).unwrap() == page,
        "{PAGE} is outdated: run `just manual`"
    );
}

#[test]
fn table_has_every_variable_that_the_product_names() {
    let mut unknown = BTreeSet::new();
    for (path, text) in sources() {
        let names = names_in(&text).filter(|name| TABLE.iter().all(|known| known.name != *name));
        unknown.extend(names.map(|name| format!("{name} in {}", path.display())));
    }
    assert!(unknown.is_empty(), "add these to common/variables/src/lib.rs: {unknown:#?}");
}

#[test]
fn product_uses_every_variable_of_the_table() {
    let mut unused: BTreeSet<_> = TABLE.iter().map(|variable| variable.name).collect();
    for (_, text) in sources() {
        for name in text.lines().filter(|line| !is_comment(line)).flat_map(names_in) {
            unused.remove(name);
        }
    }
    assert!(unused.is_empty(), "remove these from common/variables/src/lib.rs: {unused:#?}");
}

#[test]
fn rust_code_takes_the_names_from_the_table() {
    let literal = format!("\"{PREFIX}");
    let spells_a_name = |(path, text): &(PathBuf, String)| {
        path.extension().is_some_and(|extension| extension == "rs")
            && text.lines().any(|line| line.contains(&literal) && !is_comment(line))
    };
    let paths: Vec<_> = sources().into_iter().filter(spells_a_name).map(|(path, _)| path).collect();
    assert!(paths.is_empty(), "these should use a constant of `allhands_variables`: {paths:#?}");
}

#[test]
fn names_are_whole_words() {
    let text = r#"${ALLHANDS_A_1:-} __ALLHANDS_TASK `ALLHANDS_*` b"ALLHANDS_B,ALLHANDS_C""#;
    assert_eq!(names_in(text).collect::<Vec<_>>(), ["ALLHANDS_A_1", "ALLHANDS_B", "ALLHANDS_C"]);
}

fn markdown_table(audience: Audience) -> String {
    let mut table = "| Variable | Meaning | Default |\n|---|---|---|".to_owned();
    for Variable { name, comment, .. } in TABLE.iter().filter(|row| row.audience == audience) {
        // Each line of a comment begins with a space.
        let text = comment.concat();
        let (meaning, default) = text.split_once(" Default:").unwrap_or((&text, ""));
        table += &format!("\n| `{name}` |{meaning} |{default} |");
    }
    table
}

fn names_in(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with(PREFIX) && *word != PREFIX)
}

fn is_comment(line: &str) -> bool {
    ["//", "# ", "#: "].iter().any(|start| line.trim_start().starts_with(start))
}

/// The path and text of each of the product's files, without tests, this crate, and the
/// files that have the variables of earlier releases.
fn sources() -> Vec<(PathBuf, String)> {
    let skipped = [
        "tests",
        "tests.rs",
        "__pycache__",
        "common/variables",
        "common/src/options/released.rs",
        "_shipping/launch.sh",
    ];
    let mut unread: Vec<_> = SOURCES.iter().map(|path| root().join(path)).collect();
    let mut sources = Vec::new();
    while let Some(path) = unread.pop() {
        // An editor's files are hidden, and the extension module is built beside the sources.
        if skipped.iter().any(|name| path.ends_with(name))
            || path.file_name().unwrap().as_encoded_bytes().starts_with(b".")
            || path.extension().is_some_and(|extension| extension == "so" || extension == "md")
        {
            continue;
        }
        if path.is_dir() {
            unread.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if let Ok(text) = fs::read_to_string(&path) {
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            sources.push((path, code.to_owned()));
        }
    }
    sources
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}
