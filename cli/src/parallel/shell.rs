//! Finds the shell that the line was written for, and the functions that it has exported.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use allhands_os::proc::{self, Stat};
use rustix::process::getppid;

use super::scan::{Scan, scan};

/// Names the shell, as for GNU parallel.
pub(crate) const SHELL_VARIABLE: &str = "PARALLEL_SHELL";

/// The shells that read our quoting as it is meant.
const SHELLS: [&str; 6] = ["bash", "dash", "ksh", "ksh93", "sh", "zsh"];

/// The shell that `PARALLEL_SHELL` names, else the nearest one that has started this process, else
/// the user's own, else bash or sh.
pub(crate) fn find() -> OsString {
    if let Some(named) = std::env::var_os(SHELL_VARIABLE).filter(|named| !named.is_empty()) {
        return named;
    }
    let parent = getppid().map(|parent| parent.as_raw_pid());
    let ancestors = std::iter::successors(parent, |child| Some(Stat::read(*child)?.parent_pid));
    let others = std::env::var_os("SHELL").into_iter().chain(["/bin/bash".into()]);
    let mut candidates = ancestors.filter_map(proc::executable).chain(others.map(PathBuf::from));
    let is_shell = |path: &PathBuf| SHELLS.iter().any(|name| path.ends_with(name)) && path.exists();
    candidates.find(is_shell).map_or_else(|| "/bin/sh".into(), Into::into)
}

/// The name by which a worker finds its own `shell`.
pub(crate) fn name_of(shell: &OsStr) -> OsString {
    match Path::new(shell).file_name().unwrap_or(shell) {
        // Debian's `sh`, which other systems have only under that name.
        name if name == "dash" => "sh".into(),
        name => name.into(),
    }
}

/// The function that bash passes on in this `variable`, if any.
pub(super) fn function_name(variable: &OsStr) -> Option<&[u8]> {
    let rest = variable.as_bytes().strip_prefix(b"BASH_FUNC_")?;
    rest.strip_suffix(b"%%").or_else(|| rest.strip_suffix(b"()"))
}

/// The functions that bash has exported, by their names.
pub(super) struct Functions(BTreeMap<OsString, Function>);

struct Function {
    /// The variable in which bash passes it on.
    variable: OsString,
    definition: OsString,
    named: Scan,
}

impl Functions {
    pub(super) fn exported() -> Self {
        let functions = std::env::vars_os().filter_map(|(variable, definition)| {
            let name = function_name(&variable)?;
            let named = scan(definition.as_bytes());
            Some((OsStr::from_bytes(name).into(), Function { variable, definition, named }))
        });
        Self(functions.collect())
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = (OsString, OsString)> {
        self.0.values().map(|function| (function.variable.clone(), function.definition.clone()))
    }

    /// What `text` names, and the exported functions that it calls. Its commands are only programs.
    pub(super) fn scan(&self, text: &[u8]) -> Scan {
        let mut all = scan(text);
        let mut unseen = std::mem::take(&mut all.commands);
        unseen.reverse();
        let mut called = BTreeSet::new();
        while let Some(name) = unseen.pop() {
            match self.0.get(&name) {
                None => all.commands.push(name),
                Some(function) if called.insert(name) => {
                    unseen.extend(function.named.commands.iter().cloned());
                    all.scripts.extend_from_slice(&function.named.scripts);
                    all.other_scripts.extend_from_slice(&function.named.other_scripts);
                    all.other_code.extend_from_slice(&function.named.other_code);
                    all.variables.extend_from_slice(&function.named.variables);
                    all.assigned.extend_from_slice(&function.named.assigned);
                }
                Some(_) => {}
            }
        }
        all
    }
}
