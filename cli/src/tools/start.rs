//! The worker's side: makes the variables with which commands find their tools, or refuses.
//!
//! A tool's libraries must not replace those of the worker's own commands. So each tool with a name
//! gets a *launcher* on `PATH`, which sets `LD_LIBRARY_PATH` for it alone. All commands get only
//! the system libraries that the worker lacks, and those that all of them get on the user's
//! machine.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use allhands_common::hex;
use allhands_common::net::random;
use allhands_common::options::process::{self, placement, surroundings};
use allhands_common::options::released::LIBRARIES_CHECK;
use allhands_common::options::{BatchOptions, RunContext};
use allhands_os::shell;
use allhands_store::tree::{is_system_path, under_root};
use allhands_variables::ALLHANDS_WORKER_NAME;
use anyhow::{Context, bail, ensure};

use super::lookup::{find_in, is_executable};
use super::plan::{self, Inheritance, Launcher, Plan};

/// The start script of anything but Python, after its first line. It prints the variables that the
/// shell was given, since a shell drops those with odd names, such as exported functions.
pub(crate) fn start_script() -> String {
    format!("{LIBRARIES_CHECK}\ncat /proc/$$/environ || exit 78\n")
}

const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

pub(crate) type CommandVariables = BTreeMap<OsString, OsString>;

/// Runs the job's start script, which prints variables, each followed by a zero byte. Returns the
/// variables of the job's commands, or why this worker cannot run them.
pub(crate) fn start(mut script: Command) -> anyhow::Result<CommandVariables> {
    let plan: Option<Plan> = surroundings().tools.as_deref().map(plan::decode).transpose()?;
    if plan.is_some() {
        // The helper has added all libraries of the tree, as for a single executable.
        script.env_remove(LIBRARY_PATH);
        script.envs(std::env::var_os(LIBRARY_PATH).map(|own| (LIBRARY_PATH, own)));
    }

    let ended = script.stdin(Stdio::null()).output();
    let ended = ended.context("cannot execute the program's start script")?;
    ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr).trim());

    let mut variables = parse_variables(&ended.stdout);
    if let Some(plan) = plan {
        prepare(&plan, &Tree::of_this_worker(), &mut variables)?;
        pass_on(plan, &mut variables)?;
    }
    Ok(variables)
}

fn parse_variables(printed: &[u8]) -> CommandVariables {
    let entries = printed.split(|byte| *byte == 0).filter_map(|entry| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name).into(), OsStr::from_bytes(&value[1..]).into()))
    });
    entries.collect()
}

fn prepare(plan: &Plan, tree: &Tree, variables: &mut CommandVariables) -> anyhow::Result<()> {
    // Python's start script does not look at this tree.
    if let Some(error) = &placement().trees.libraries.error {
        bail!("{error}");
    }
    let worker = std::env::var(ALLHANDS_WORKER_NAME).unwrap_or_default();
    if let (Some(obstacle), Some(_)) = (&plan.relocation_obstacle, &tree.root) {
        let why = placement().relocation_reason.as_deref().unwrap_or_default();
        bail!(
            "worker {worker} relocates your files, because {why}. There, {obstacle}. Use a worker \
             that `allhands status` shows with `paths=same`"
        );
    }

    let place =
        |directories: &[OsString]| Vec::from_iter(directories.iter().map(|one| tree.place(one)));
    let mut first = Vec::from_iter(write_launchers(plan, tree)?);
    first.extend(place(&plan.path_start));
    let mut last = place(&plan.path_end);
    // A script may call `allhands`, which `up` has not installed in a directory on PATH.
    let own = PathBuf::from(own_executable());
    last.extend(own.parent().filter(|_| own.ends_with(super::ALLHANDS)).map(PathBuf::from));
    extend_list(variables, "PATH", first, last);
    extend_list(variables, LIBRARY_PATH, tree.libraries_for_all(plan), Vec::new());

    for (name, value) in &plan.variables {
        variables.entry(name.clone()).or_insert_with(|| tree.relocate(value, &plan.prefixes));
    }
    if let Some(cache) = tree.bytecode_cache()
        && !plan.prefixes.is_empty()
    {
        variables.entry("PYTHONPYCACHEPREFIX".into()).or_insert_with(|| cache.into());
    }

    let search_path = variables.get(OsStr::new("PATH")).cloned().unwrap_or_default();
    let missing = plan.required.iter().filter(|name| find_in(&search_path, name).is_none());
    let missing: Vec<_> = missing.map(|name| name.to_string_lossy()).collect();
    ensure!(
        missing.is_empty(),
        "worker {worker} has no {}: install that there, or send yours with `--tool {}`",
        missing.join(" and no "),
        missing.join(" --tool ")
    );
    Ok(())
}

/// Lets the program of `run` name these tools in its own calls.
fn pass_on(plan: Plan, variables: &mut CommandVariables) -> anyhow::Result<()> {
    let mut tree = BatchOptions::default();
    tree.surroundings.trees.libraries = surroundings().trees.libraries.clone();
    if tree.surroundings.trees.libraries.stamp.is_none() && plan.launchers.is_empty() {
        return Ok(());
    }

    // The start script may have filled in other parts of the context.
    let mut context = RunContext::take_from(&mut process::select_own(variables.clone()));
    let inheritance = Inheritance { plan: Plan { required: Vec::new(), ..plan }, tree };
    context.tools = Some(plan::encode(&inheritance)?);
    variables.extend(process::environment(context.into_variables()));
    Ok(())
}

/// Returns their directory, which the worker removes with the executor's `TMPDIR`.
fn write_launchers(plan: &Plan, tree: &Tree) -> anyhow::Result<Option<PathBuf>> {
    if plan.launchers.is_empty() {
        return Ok(None);
    }
    let directory =
        std::env::temp_dir().join(format!("tools-{}", hex::encode(&random::bytes::<4>()?)));
    let shown = directory.display();
    fs::create_dir(&directory).with_context(|| format!("cannot create {shown}"))?;
    for launcher in &plan.launchers {
        let file = directory.join(&launcher.name);
        fs::write(&file, launcher_text(launcher, plan, tree))
            .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o755)))
            .with_context(|| format!("cannot write {}", file.display()))?;
        ensure!(
            is_executable(&file),
            "cannot execute files in {shown}: start the worker with another TMPDIR"
        );
    }
    Ok(Some(directory))
}

fn launcher_text(launcher: &Launcher, plan: &Plan, tree: &Tree) -> Vec<u8> {
    // Other shells drop exported functions.
    let shell = if is_executable("/bin/bash".as_ref()) { "/bin/bash" } else { "/bin/sh" };
    let mut text = format!("#!{shell}\n").into_bytes();
    let own = launcher.library_directories.as_deref();
    let libraries = own.map(|own| tree.libraries_for_tool(own, plan)).unwrap_or_default();
    if !libraries.is_empty() {
        text.extend(b"export LD_LIBRARY_PATH=");
        text.extend(shell::quote(join(&libraries)).as_bytes());
        text.extend(b"\"${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}\"\n");
    }

    let mut words: Vec<OsString> = Vec::new();
    if let Some((interpreter, option)) = &launcher.interpreter {
        words.push(tree.place(interpreter).into());
        words.extend(option.clone());
    }
    words.push(match launcher.is_of_worker {
        true if Path::new(&launcher.path).is_relative() => own_executable(),
        true => launcher.path.clone(),
        false => tree.place(&launcher.path).into(),
    });

    text.extend(b"exec ");
    for word in words {
        text.extend(shell::quote(word).as_bytes());
        text.push(b' ');
    }
    text.extend(b"\"$@\"\n");
    text
}

fn own_executable() -> OsString {
    placement().worker_command.as_deref().map(Into::into).unwrap_or_default()
}

fn extend_list(
    variables: &mut CommandVariables,
    name: &str,
    start: Vec<PathBuf>,
    end: Vec<PathBuf>,
) {
    let mut all = Vec::new();
    let present = variables.get(OsStr::new(name)).map(|list| split(list)).unwrap_or_default();
    for directory in [start, present, end].concat() {
        if !all.contains(&directory) {
            all.push(directory);
        }
    }
    variables.extend((!all.is_empty()).then(|| (name.into(), join(&all))));
}

fn split(list: &OsStr) -> Vec<PathBuf> {
    std::env::split_paths(list).filter(|path| !path.as_os_str().is_empty()).collect()
}

fn join(paths: &[PathBuf]) -> OsString {
    Vec::from_iter(paths.iter().map(|path| path.as_os_str())).join(OsStr::new(":"))
}

/// Where this worker has the tree of the tools.
#[derive(Debug)]
struct Tree {
    /// The worker's copy, unless it sees the user's own files.
    copy: Option<PathBuf>,
    /// The same, if the copy does not appear at the original paths.
    root: Option<PathBuf>,
    /// The directories of its libraries, or else the user's `LD_LIBRARY_PATH`.
    libraries: Vec<PathBuf>,
    /// What the worker offers to the commands of any task.
    for_commands: Vec<PathBuf>,
}

impl Tree {
    fn of_this_worker() -> Self {
        let placed = &placement().trees.libraries;
        let list = |text: &Option<String>| split(text.as_deref().unwrap_or_default().as_ref());
        Self {
            copy: placed.copy.as_deref().map(Into::into),
            root: placed.root().map(|root| root.to_path_buf()),
            libraries: list(&placed.library_path),
            for_commands: list(&placement().command_library_path),
        }
    }

    fn place(&self, path: &OsStr) -> PathBuf {
        match &self.root {
            Some(root) if Path::new(path).is_absolute() => under_root(root, path),
            Some(_) | None => path.into(),
        }
    }

    /// Corrects the paths in the value of a variable that lie in one of `prefixes`.
    fn relocate(&self, value: &OsStr, prefixes: &[OsString]) -> OsString {
        let parts = value.as_bytes().split(|byte| *byte == b':').map(|part| {
            let path = Path::new(OsStr::from_bytes(part));
            let moves = prefixes.iter().any(|prefix| path.starts_with(prefix));
            if moves {
                self.place(path.as_os_str()).into_os_string().into_vec()
            } else {
                part.into()
            }
        });
        OsString::from_vec(parts.collect::<Vec<_>>().join(&b':'))
    }

    /// The copy is read-only and has no bytecode. All copies share a cache for that, which Python's
    /// start script uses too.
    fn bytecode_cache(&self) -> Option<PathBuf> {
        let copy = self.copy.as_ref()?;
        let cache = copy.with_file_name("bytecode");
        Some(if self.root.is_some() { cache } else { under_root(&cache, copy) })
    }

    fn libraries_for_all(&self, plan: &Plan) -> Vec<PathBuf> {
        let Some(copy) = &self.copy else { return self.libraries.clone() };
        let relocated = if self.root.is_some() { &plan.directories_of_paths[..] } else { &[] };
        let shared = || plan.searched_directories.iter().chain(relocated);
        let is_for_all = |directory: &&PathBuf| {
            !directory.starts_with(copy) || shared().any(|one| under_root(copy, one) == **directory)
        };
        self.for_commands.iter().filter(is_for_all).cloned().collect()
    }

    /// The tool's children inherit these, so its `own` directories are left out where it finds them
    /// by itself.
    fn libraries_for_tool(&self, own: &[OsString], plan: &Plan) -> Vec<PathBuf> {
        let Some(copy) = &self.copy else { return Vec::new() };
        let is_searched = |directory: &PathBuf| {
            let original = Path::new("/").join(directory.strip_prefix(copy).unwrap_or(directory));
            is_system_path(&original) || plan.searched_directories.contains(&original.into())
        };
        let (searched, others): (Vec<_>, Vec<_>) =
            self.libraries.iter().cloned().partition(is_searched);
        // Another tool's library of the same name would come before its `RUNPATH`.
        let is_hidden = |directory: &PathBuf| {
            let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
            entries.any(|entry| searched.iter().any(|one| one.join(entry.file_name()).exists()))
        };
        let own = own.iter().map(|directory| under_root(copy, directory));
        let mut all: Vec<_> = own.filter(|one| self.root.is_some() || is_hidden(one)).collect();
        all.extend(searched);
        // The modules of an interpreter may have absolute paths to their libraries too.
        if self.root.is_some() && !plan.prefixes.is_empty() {
            all.extend(others);
        }
        all
    }
}
