//! Builds the program's command: with a task's directory and variables, but none that would make it
//! take itself for a task.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use allhands_os::proc::OWN_EXECUTABLE;
use allhands_store::tree::under_root;
use allhands_variables::{
    ALLHANDS_CACHE, ALLHANDS_CLUSTER, ALLHANDS_DRIVER_CHECKPOINTS, ALLHANDS_DRIVER_ENVIRONMENT,
    ALLHANDS_DRIVER_IN_COPY, ALLHANDS_DRIVER_INTERPRETER, ALLHANDS_DRIVER_TOOLS,
    ALLHANDS_ENVIRONMENTS, ALLHANDS_EXECUTOR, ALLHANDS_FILES, ALLHANDS_FILES_TREE_ROOT,
    ALLHANDS_IDENTITY, ALLHANDS_LIBRARIES_TREE_ROOT, ALLHANDS_OUTPUTS, ALLHANDS_PYTHON_TREE_ROOT,
    ALLHANDS_SHARE, ALLHANDS_STACK, ALLHANDS_START_SECONDS, PREFIX,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::unsendable::workspace_root;
use super::{Executable, Launch};
use crate::tools::{ALLHANDS, CommandVariables};

/// Of our own variables, those that the program gets from the start script.
const KEPT: [&str; 4] = [
    ALLHANDS_DRIVER_ENVIRONMENT,
    ALLHANDS_ENVIRONMENTS,
    ALLHANDS_START_SECONDS,
    ALLHANDS_DRIVER_TOOLS,
];

/// The settings that list paths.
const PATH_LISTS: [&str; 5] =
    [ALLHANDS_SHARE, ALLHANDS_FILES, ALLHANDS_OUTPUTS, ALLHANDS_DRIVER_CHECKPOINTS, "PYTHONPATH"];

/// `variables` are those of the start script and the tools.
pub(super) fn command(
    Launch { executable, arguments, settings }: &Launch,
    mut variables: CommandVariables,
    coordinators: &str,
    identity: &Path,
) -> Command {
    let mut arguments = arguments.clone();
    let mut command = match executable {
        Executable::Python { script_argument } => {
            if let Some(script) = script_argument.and_then(|at| arguments.get_mut(at)) {
                *script = on_worker(script.as_ref()).into();
            }
            Command::new(
                variables.get(OsStr::new(ALLHANDS_DRIVER_INTERPRETER)).cloned().unwrap_or_default(),
            )
        }
        Executable::Sent { path, typed } => {
            let mut command =
                Command::new(under_root(&root_of(ALLHANDS_LIBRARIES_TREE_ROOT), path));
            command.arg0(typed);
            command
        }
        Executable::Script(path) => Command::new(on_worker(path.as_ref())),
        Executable::OfWorker(name) if name == ALLHANDS => {
            let mut command = Command::new(OWN_EXECUTABLE);
            command.arg0(name);
            command
        }
        Executable::OfWorker(name) => Command::new(name),
    };
    if variables.contains_key(OsStr::new(ALLHANDS_DRIVER_INTERPRETER)) {
        // Through a pipe, Python would print only every few thousand bytes.
        variables.insert("PYTHONUNBUFFERED".into(), "1".into());
    }
    variables.retain(|name, _| {
        !name.as_bytes().starts_with(PREFIX.as_bytes()) || KEPT.iter().any(|kept| name == kept)
    });
    command.args(arguments).env_clear().envs(variables);
    for (name, value) in settings {
        let is_path_list = PATH_LISTS.contains(&name.as_str());
        command.env(name, if is_path_list { list_on_worker(value) } else { value.clone() });
    }
    command.env(ALLHANDS_CLUSTER, coordinators).env(ALLHANDS_IDENTITY, identity);
    command.envs(std::env::current_dir().map(|directory| ("PWD", directory)));
    // The worker finds escaped processes by the socket's path. Without the worker's id before it,
    // no program takes itself for an executor.
    if let Some((_, socket)) = std::env::var(ALLHANDS_EXECUTOR).unwrap_or_default().split_once(':')
    {
        command.env(ALLHANDS_EXECUTOR, format!("driver:{socket}"));
    }
    // Each start has a new copy of the folder, to which the records of an earlier one do not apply.
    if workspace_root().is_some() {
        command.env(ALLHANDS_CACHE, identity.with_file_name("cache"));
        command.env(ALLHANDS_DRIVER_IN_COPY, "1");
    }
    raise_stack_limit();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The directory that stands for `/` in a tree.
fn root_of(variable: &str) -> PathBuf {
    let root = std::env::var_os(variable).filter(|root| !root.is_empty());
    root.map_or_else(|| "/".into(), PathBuf::from)
}

/// Where a path of the user's machine is, which differs on a worker that relocates.
fn on_worker(path: &Path) -> PathBuf {
    if path.is_relative() {
        return path.into();
    }
    let in_environment = under_root(&root_of(ALLHANDS_PYTHON_TREE_ROOT), path);
    let named = under_root(&root_of(ALLHANDS_FILES_TREE_ROOT), path);
    if !named.exists() && in_environment.exists() { in_environment } else { named }
}

fn list_on_worker(list: &OsStr) -> OsString {
    let items = list.as_bytes().split(|byte| b":,".contains(byte)).filter(|it| !it.is_empty());
    // The program may change its directory before it reads the list. A list has no room for a
    // folder with one of its separators.
    let here = std::env::current_dir().ok();
    let here = here.filter(|it| !it.as_os_str().as_bytes().iter().any(|byte| b":,".contains(byte)));
    let resolve = |item: &[u8]| {
        let path = on_worker(OsStr::from_bytes(item).as_ref());
        match &here {
            Some(here) if !item.starts_with(b"~") => here.join(path).components().collect(),
            _ => path,
        }
    };
    let paths = items.map(|item| resolve(item).into_os_string());
    paths.collect::<Vec<_>>().join(OsStr::new(":"))
}

/// Lets the program recurse as deeply as on the user's machine, as far as the worker allows.
fn raise_stack_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Stack);
    let wanted = std::env::var(ALLHANDS_STACK).ok().and_then(|bytes| bytes.parse::<u64>().ok());
    if let Some((wanted, current)) = wanted.zip(current) {
        let current = Some(wanted.min(maximum.unwrap_or(wanted)).max(current));
        _ = setrlimit(Resource::Stack, Rlimit { current, maximum });
    }
}
