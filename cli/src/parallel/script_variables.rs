//! Refuses text that uses a variable which this shell has, and which is not sent. An interpreter
//! copies its whole environment at its start, so no worker could see it miss one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use allhands_os::shell::quote_lossy;
use allhands_os::variables::{is_ambient, is_excused};
use allhands_variables::{ALLHANDS_ENV, ALLHANDS_WITHOUT_ENV};
use allhands_worker::pool::THREAD_VARIABLES;
use anyhow::ensure;

use super::scan::{Scan, scan, variables_in_other_code};
use super::scripts::{self, Language, Script, Start};

/// The variables that a command has on a worker too, with a value that is right there.
const WORKER_VARIABLES: [&str; 17] = [
    "_",
    "CUDA_VISIBLE_DEVICES",
    "HOME",
    "HOSTNAME",
    "LANG",
    "LANGUAGE",
    "LD_LIBRARY_PATH",
    "LOGNAME",
    "OLDPWD",
    "PARALLEL_SEQ",
    "PATH",
    "PWD",
    "SHELL",
    "SHLVL",
    "TMPDIR",
    "TZ",
    "USER",
];

/// How many levels of scripts are followed, since they may name each other.
const DEPTH_MAX: usize = 4;

/// How many scripts are remembered, since the input of a line may be endless.
const KNOWN_SCRIPTS_MAX: usize = 4096;

/// Fails if one of the `scripts` of a program uses a variable of this shell that is not `sent`.
pub(crate) fn check_scripts(scripts: &[PathBuf], sent: &[(String, String)]) -> anyhow::Result<()> {
    let mut withheld = Withheld::of_program(sent);
    for script in scripts {
        let used = withheld.script(Start::AsProgram, script.as_os_str(), 0);
        refuse_if_any(&quote_lossy(script), &used.missing)?;
    }
    Ok(())
}

/// The variables of this shell that stay here.
pub(crate) struct Withheld {
    names: BTreeSet<String>,
    /// Whether a script in Python is stopped at its read, which is exact.
    observes_python: bool,
    /// Also by their depth, since less is followed from a deeper one.
    scripts: BTreeMap<(Start, OsString, usize), Usage>,
}

/// What a script, and those that it names, do with withheld variables.
#[derive(Clone, Default)]
struct Usage {
    missing: BTreeSet<String>,
    assigned: BTreeSet<String>,
}

impl Withheld {
    pub(crate) fn new<'a>(sent: impl Iterator<Item = &'a str>) -> Self {
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let mut names = BTreeSet::from_iter(names.filter(|name| !is_excused(name)));
        for name in sent.chain(WORKER_VARIABLES).chain(THREAD_VARIABLES) {
            names.remove(name);
        }
        names.retain(|name| !name.starts_with("LC_"));
        Self { names, observes_python: false, scripts: BTreeMap::new() }
    }

    /// For a program of `allhands run`.
    pub(crate) fn of_program(sent: &[(String, String)]) -> Self {
        Self { observes_python: true, ..Self::new(sent.iter().map(|(name, _)| name.as_str())) }
    }

    /// Fails if a command of a line, or a script that it names, uses one of them.
    pub(crate) fn check_line(&mut self, line: &Scan) -> anyhow::Result<()> {
        let (own, of_scripts) = self.usage(line, 0);
        refuse_if_any("the line", &own.missing)?;
        of_scripts.iter().try_for_each(|(name, missing)| refuse_if_any(&quote_lossy(name), missing))
    }

    /// Returns the usage of `text` itself, and what each of its scripts misses.
    fn usage<'a>(
        &mut self,
        text: &'a Scan,
        depth: usize,
    ) -> (Usage, Vec<(&'a OsStr, BTreeSet<String>)>) {
        let among = |all: &[String]| -> BTreeSet<String> {
            all.iter().filter(|name| self.names.contains(*name)).cloned().collect()
        };
        let mut own = Usage { missing: among(&text.variables), assigned: among(&text.assigned) };
        for code in &text.other_code {
            own.missing.extend(&self.missing_in_other_code(code) - &own.assigned);
        }
        let mut of_scripts = Vec::new();

        // Only the line's own commands are looked up and sent.
        let is_sent = |(start, _): &(Start, _)| depth == 0 || *start != Start::ByName;
        for (start, name) in scripts::named_in(text).filter(is_sent) {
            let script = self.script(start, name, depth);
            of_scripts.push((name, &script.missing - &own.assigned));

            // A sourced file sets variables for all that follows it.
            if start == Start::ByShell {
                own.missing.retain(|name| !script.assigned.contains(name));
                own.assigned.extend(script.assigned);
            }
        }
        (own, of_scripts)
    }

    fn script(&mut self, start: Start, name: &OsStr, depth: usize) -> Usage {
        let key = (start, name.to_owned(), depth);
        if let Some(known) = self.scripts.get(&key) {
            return known.clone();
        }

        let usage = match (depth < DEPTH_MAX).then(|| Script::read(start, name)).flatten() {
            Some(Script { text, language: Language::Shell }) => self.shell_script(&text, depth),
            Some(Script { language: Language::Python, .. }) if self.observes_python => {
                Usage::default()
            }
            Some(Script { text, .. }) => {
                Usage { missing: self.missing_in_other_code(&text), ..Usage::default() }
            }
            None => Usage::default(),
        };

        if self.scripts.len() == KNOWN_SCRIPTS_MAX {
            self.scripts.clear();
        }
        self.scripts.insert(key, usage.clone());
        usage
    }

    fn shell_script(&mut self, text: &[u8], depth: usize) -> Usage {
        let named = scan(text);
        let (mut usage, of_scripts) = self.usage(&named, depth + 1);

        // Scripts adapt to any terminal or scheduler, whereas a line is typed for this shell.
        usage.missing.retain(|name| !is_ambient(name.as_bytes()));
        usage.missing.extend(of_scripts.into_iter().flat_map(|(_, missing)| missing));
        usage
    }

    fn missing_in_other_code(&self, code: &[u8]) -> BTreeSet<String> {
        let names = variables_in_other_code(code).filter_map(|name| str::from_utf8(name).ok());
        let withheld = names.filter_map(|name| self.names.get(name));
        withheld.filter(|name| !is_ambient(name.as_bytes())).cloned().collect()
    }
}

fn refuse_if_any(user: &str, missing: &BTreeSet<String>) -> anyhow::Result<()> {
    let names = Vec::from_iter(missing.iter().map(String::as_str));
    let (list, them) = (names.join(","), if names.len() == 1 { "it" } else { "them" });
    ensure!(
        names.is_empty(),
        "{user} uses ${}, which your shell has. Variables stay on your machine, since they may be \
         secrets. To send {them}, add `--env {list}` or set {ALLHANDS_ENV}={list}. To do without \
         {them}, set {ALLHANDS_WITHOUT_ENV}={list}",
        names.join(" and $")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn scripts_miss_only_what_nobody_has_set_for_them() {
        let folder = tempfile::tempdir().unwrap();
        let at = |text: &str| text.replace('@', &format!("{}/", folder.path().display()));
        for (name, text) in [
            ("uses", "#!/usr/bin/env bash\necho ${A:-1} $UNSET"),
            ("sets", "A=1; echo $A"),
            ("perl", "#!/usr/bin/perl\nprint $A"),
            ("s.py", "import os\nos.environ.get('A')"),
            ("t.py", "A = os.getenv('AB')  \n# os.environ['A']\nprint('A')"),
            ("sources", "#!/bin/sh\n. @sets; echo $A; @uses"),
            ("calls", "#!/bin/sh\n@calls; @uses"),
            ("data.txt", "echo $A"),
        ] {
            fs::write(folder.path().join(name), at(text)).unwrap();
        }

        for (line, user) in [
            ("echo $A", Some("the line")),
            ("@uses", Some("uses")),
            ("@calls", Some("calls")),
            ("bash @data.txt", Some("data.txt")),
            ("python @s.py", Some("s.py")),
            ("perl -e 'print $ENV{A}'", Some("the line")),
            ("[[ -v A ]]", Some("the line")),
            ("A=2 python @s.py; python @t.py", None),
            ("A=2 @uses; @sets; @perl; @sources; cat @data.txt", None),
        ] {
            let mut withheld =
                Withheld { names: ["A".into()].into(), ..Withheld::new([].into_iter()) };
            let error = withheld.check_line(&scan(at(line).as_bytes())).err();
            let said = error.map(|error| error.to_string());
            let found = said.as_deref().and_then(|said| said.split_once(" uses $A,"));
            assert_eq!(found.and_then(|(path, _)| path.rsplit('/').next()), user, "{line}");
        }
    }
}
