//! Tells the workspace which files a command has used, as far as its text and its complaints show.
//! This takes the place of the observer, which would take every word of the text for a file.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use allhands::interpreter::trees::expand_home;
use allhands::interpreter::workspace;
use allhands_common::options::process::placement;
use allhands_os::observe::{Call, unobserved};

use super::Instructions;
use crate::complaints::missed_paths;
use crate::parallel::scan::files::{Mention, mentions};
use crate::parallel::scripts::mentions_of_scripts;
use crate::parallel::shell::function_name;

/// Call this before the command starts.
pub(super) fn report_text(text: &[u8], instructions: &Instructions) {
    let bodies = |name: &[u8]| {
        let mut variables = instructions.variables.iter();
        let (_, body) = variables.find(|(variable, _)| function_name(variable) == Some(name))?;
        Some(body.as_ref()?.as_bytes())
    };
    if !workspace::is_observed() {
        return;
    }
    let mut all = mentions(text, &bodies);
    all.extend(unobserved(|| mentions_of_scripts(text)));

    workspace::note_call(Call::StartsCommand);
    for mention in &all {
        match mention {
            Mention::Path(path) => workspace::note_call(Call::PassesArgument(&expand(path))),
            Mention::Pattern(pattern) => workspace::note_call(Call::Searches(&expand(pattern))),
            Mention::Appended(_) | Mention::Tested(_) => {}
        }
    }

    // A mount sees for itself which files are read.
    let sees_reads = placement().mount_holder.is_some();
    let is_empty = |path: &[u8]| {
        let stat = unobserved(|| fs::metadata(OsStr::from_bytes(&expand(path))));
        !stat.is_ok_and(|stat| stat.len() > 0)
    };
    for path in appended_and_named(&all) {
        if !sees_reads || all.contains(&Mention::Tested(path.into())) && is_empty(path) {
            workspace::note_call(Call::Inspects(&expand(path)));
        }
    }
}

/// The files that are appended to, and also named for something else. The rows may then depend on
/// what was there, as a header does.
fn appended_and_named(all: &[Mention]) -> impl Iterator<Item = &[u8]> {
    let count = |mention: Mention| all.iter().filter(|other| **other == mention).count();
    all.iter().filter_map(move |mention| match mention {
        Mention::Appended(path) => {
            let appends = count(Mention::Appended(path.clone()));
            (count(Mention::Path(path.clone())) > appends).then_some(&path[..])
        }
        Mention::Path(_) | Mention::Pattern(_) | Mention::Tested(_) => None,
    })
}

/// Reports the files that a script or a tool says it has missed.
pub(super) fn report_complaints(stderr: &[u8]) {
    for path in missed_paths(stderr) {
        workspace::note_call(Call::PassesArgument(path));
    }
}

fn expand(path: &[u8]) -> Vec<u8> {
    expand_home(OsStr::from_bytes(path).into()).into_os_string().into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_is_only_appended_to_is_not_inspected() {
        let all = mentions(b"echo >>a; echo >b; echo >>b; x | tee -a c >>a", &|_| None);
        assert_eq!(Vec::from_iter(appended_and_named(&all)), [b"b"]);
    }
}
