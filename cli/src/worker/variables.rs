//! The environment variables that the operator of a worker gives to its tasks.

use std::collections::BTreeMap;
use std::ffi::OsString;

use allhands_variables::PREFIX;
use anyhow::{Context as _, ensure};

pub(super) type Variables = BTreeMap<OsString, OsString>;

/// These describe the worker's process, and would be wrong in a task.
const NOT_INHERITED: [&str; 6] = ["HOME", "LOGNAME", "OLDPWD", "PWD", "USER", "XDG_RUNTIME_DIR"];

/// Applies the flags `--inherit-env` and `--env` to the worker's `own` variables.
pub(super) fn for_tasks(
    own: &Variables,
    inherits: bool,
    named: &[String],
) -> anyhow::Result<Variables> {
    let mut all = if inherits { own.clone() } else { Variables::new() };
    all.retain(|name, _| {
        let name = name.to_string_lossy();
        // One of the worker's own settings may be its join token.
        !name.starts_with(PREFIX) && !NOT_INHERITED.contains(&&*name)
    });
    for flag in named {
        if let Some((name, value)) = flag.split_once('=') {
            ensure!(!name.is_empty(), "--env has a value without a name: write NAME=VALUE");
            all.insert(name.into(), value.into());
            continue;
        }
        ensure!(
            !flag.starts_with(PREFIX),
            "--env {flag}: tasks do not get the worker's own settings; write {flag}=VALUE"
        );
        let value = own.get(&OsString::from(flag)).with_context(|| {
            format!("--env {flag}: the worker has no such variable; set it, or write {flag}=VALUE")
        })?;
        all.insert(flag.into(), value.clone());
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_get_named_or_inherited_variables_but_never_the_token() {
        let own =
            ["ALLHANDS_TOKEN", "AWS_ROLE_ARN", "HOME", "PROXY"].map(|it| (it.into(), "1".into()));
        let given = |inherits, flag: &str| {
            let all = for_tasks(&own.clone().into(), inherits, &[flag.into()]);
            all.map_or_else(|error| error.to_string(), |all| format!("{all:?}"))
        };
        assert_eq!(given(false, "PROXY"), r#"{"PROXY": "1"}"#);
        assert_eq!(given(true, "PROXY=a=b"), r#"{"AWS_ROLE_ARN": "1", "PROXY": "a=b"}"#);
        assert!(given(true, "ALLHANDS_TOKEN").contains("the worker's own settings"));
        assert!(given(true, "MISSPELT").contains("no such variable"));
    }
}
