//! Finds out what a command line needs on a worker.
//!
//! | the command is | it runs with |
//! |---|---|
//! | Python, or a script for it | its environment, which Python [describes](DESCRIBE) itself |
//! | one of the system's, such as `sh` | the worker's own of that name |
//! | another script | that file |
//! | any other file | that file, and the shared libraries that it links |
//!
//! The two in the middle may start Python, so they get the one on `PATH` if that has allhands.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};

use allhands::interpreter::{RootKind, Selection, trees};
use allhands_common::options::variables::{LIBRARIES_TREE, PYTHON_TREE, Variables};
use anyhow::{Context, bail, ensure};
use rustix::fs::{Access, access};
use serde::Deserialize;

use super::driver::Executable;

const DESCRIBE: &str = "from allhands._driver import describe; describe()";

const SYSTEM_DIRECTORIES: [&str; 4] = ["/bin", "/sbin", "/usr/bin", "/usr/sbin"];

/// These run the script that their first argument names.
const SHELLS: [&str; 4] = ["bash", "dash", "sh", "zsh"];

/// Tools that build or install the real program, with what to write instead.
const TOOLS: [(&str, &str); 6] = [
    ("cargo", "cargo build --release && allhands run target/release/NAME"),
    ("conda", "conda run allhands run python …"),
    ("pipenv", "pipenv run allhands run python …"),
    ("pixi", "pixi run allhands run python …"),
    ("poetry", "poetry run allhands run python …"),
    ("uv", "uv run allhands run python …"),
];

/// The start script of anything but Python. See [`super::driver`].
const START_SCRIPT: &str = r#"[ -z "${ALLHANDS_LIBRARIES_TREE_ERROR:-}" ] || { echo "$ALLHANDS_LIBRARIES_TREE_ERROR" >&2; exit 78; }
exec cat /proc/self/environ
"#;

#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: String,
    pub(super) executable: Executable,
    pub(super) arguments: Vec<OsString>,
    /// The script and the modules beside it.
    pub(super) code: Vec<PathBuf>,
    pub(super) start_script: String,
    /// Whether it can run on any kind of processor.
    pub(super) is_portable: bool,
    /// The variables that name its trees.
    pub(super) variables: Variables,
}

/// A program that needs nothing of this machine.
impl Default for Program {
    fn default() -> Self {
        Self {
            name: String::new(),
            executable: Executable::OfWorker(OsString::new()),
            arguments: Vec::new(),
            code: Vec::new(),
            start_script: START_SCRIPT.into(),
            is_portable: true,
            variables: Variables::new(),
        }
    }
}

/// What `python/allhands/_driver.py` prints.
#[derive(Deserialize)]
struct PythonDescription {
    name: String,
    script_argument: Option<usize>,
    code: Vec<PathBuf>,
    start_script: String,
    is_portable: bool,
    variables: BTreeMap<String, String>,
    /// The installed files, the standard library, the packages and the editable ones.
    roots: Option<[Vec<PathBuf>; 4]>,
}

impl Program {
    pub(super) fn find(command: &[OsString]) -> anyhow::Result<Self> {
        let (typed, arguments) = command.split_first().context("no command is given")?;
        let path = find_executable(typed)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some((_, instead)) = TOOLS.iter().find(|(tool, _)| *tool == name) {
            bail!("cannot run {name} on workers, which lack what it needs. Write `{instead}`");
        }
        if is_python(&path) {
            return Self::python(&path, arguments.to_vec());
        }
        if let Some((python, options)) = python_of_script(&path) {
            let arguments = options.into_iter().chain([path.into()]).chain(arguments.to_vec());
            return Self::python(&find_executable(&python)?, arguments.collect());
        }
        let is_of_system =
            path.parent().is_some_and(|it| SYSTEM_DIRECTORIES.iter().any(|one| it == *one));
        let (executable, code) = if is_of_system {
            let script = arguments.first().filter(|_| SHELLS.contains(&name.as_str()));
            let script = script.map(Path::new).filter(|script| script.is_file());
            (Executable::OfWorker(typed.clone()), script.map(path::absolute).transpose()?)
        } else if first_line(&path).is_some_and(|line| line.starts_with("#!")) {
            (Executable::Script(path.clone().into()), Some(path::absolute(path)?))
        } else {
            return Self::native(name, path::absolute(path)?, typed, arguments.to_vec());
        };
        let python = find_executable("python3".as_ref()).ok().filter(|it| has_allhands(it));
        let mut program = match python {
            Some(python) => Self::python(&python, vec!["-c".into(), "".into()])?,
            None => Self::default(),
        };
        program.code.extend(code);
        Ok(Self { name, executable, arguments: arguments.to_vec(), ..program })
    }

    fn native(
        name: String,
        path: PathBuf,
        typed: &OsStr,
        arguments: Vec<OsString>,
    ) -> anyhow::Result<Self> {
        let stamp = register([(path.clone(), RootKind::Installed)])?;
        Ok(Self {
            name,
            executable: Executable::Sent { path: path.into(), typed: typed.into() },
            arguments,
            is_portable: false,
            variables: vec![(LIBRARIES_TREE.into(), stamp)],
            ..Self::default()
        })
    }

    fn python(python: &Path, arguments: Vec<OsString>) -> anyhow::Result<Self> {
        let mut describe = Command::new(python);
        let described = describe.args(["-P", "-c", DESCRIBE]).args(&arguments).stdin(Stdio::null());
        let shown = python.display();
        let described = described.output().with_context(|| format!("cannot start {shown}"))?;
        let errors = String::from_utf8_lossy(&described.stderr);
        ensure!(
            !errors.contains("No module named 'allhands") && !errors.contains("option: -P"),
            "{shown} lacks allhands {}: install it there, or activate the program's environment",
            env!("CARGO_PKG_VERSION")
        );
        ensure!(described.status.success(), "{}", errors.trim());
        // The environment's hooks may have printed before.
        let line = described.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        let description: PythonDescription = serde_json::from_slice(line.unwrap_or_default())
            .with_context(|| {
                format!("cannot read the paths of the environment of {shown}, which must be UTF-8")
            })?;
        let PythonDescription { name, script_argument, code, start_script, is_portable, .. } =
            description;
        let mut variables = Variables::from_iter(description.variables);
        if let Some(roots) = description.roots {
            let kinds =
                [RootKind::Installed, RootKind::StandardLibrary, RootKind::Packages, RootKind::Own];
            let roots = roots.into_iter().zip(kinds);
            let roots = roots.flat_map(|(paths, kind)| paths.into_iter().map(move |it| (it, kind)));
            variables.push((PYTHON_TREE.into(), register(roots)?));
        }
        let executable = Executable::Python { script_argument };
        Ok(Self { name, executable, arguments, code, start_script, is_portable, variables })
    }
}

/// Registers a tree of `roots` and the libraries that they link. Returns its stamp.
fn register(roots: impl IntoIterator<Item = (PathBuf, RootKind)>) -> anyhow::Result<String> {
    let roots = roots.into_iter().map(|(path, kind)| (path.into(), kind)).collect();
    let search = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let library_path = Some(std::env::split_paths(&search).map(Into::into).collect());
    Ok(trees::environment(Selection { roots, library_path })?)
}

/// Finds a command as a shell does.
fn find_executable(name: &OsStr) -> anyhow::Result<PathBuf> {
    let is_executable = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    let shown = name.display();
    if name.as_bytes().contains(&b'/') {
        let path = Some(PathBuf::from(name)).filter(is_executable);
        return path.with_context(|| format!("{shown} is no executable file"));
    }
    let search = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&search).map(|it| it.join(name)).find(is_executable);
    found.with_context(|| match Path::new(name).extension() {
        Some(extension) if extension == "py" && !name.as_bytes().contains(&b' ') => {
            format!("{shown} is no command: write `python {shown}`")
        }
        _ if name.as_bytes().contains(&b' ') => {
            format!(
                "cannot find the command '{shown}': leave out the quotes, or put `sh -c` before it"
            )
        }
        _ => format!("cannot find the command {shown} on PATH"),
    })
}

fn is_python(path: &Path) -> bool {
    let version = path.file_name().and_then(|name| name.to_str()?.strip_prefix("python"));
    version
        .is_some_and(|it| it.trim_end_matches('t').chars().all(|c| c == '.' || c.is_ascii_digit()))
}

fn has_allhands(python: &Path) -> bool {
    let mut import = Command::new(python);
    import.args(["-P", "-c", "import allhands._driver"]).stdin(Stdio::null());
    import.output().is_ok_and(|ended| ended.status.success())
}

fn first_line(file: &Path) -> Option<String> {
    let mut line = String::new();
    BufReader::new(File::open(file).ok()?.take(4096)).read_line(&mut line).ok()?;
    Some(line)
}

/// The Python that the first line of `script` names, and its options.
fn python_of_script(script: &Path) -> Option<(OsString, Vec<OsString>)> {
    let line = first_line(script)?;
    let words = line.strip_prefix("#!")?.split_whitespace();
    let mut words = words.skip_while(|word| word.ends_with("/env") || *word == "-S");
    let python = words.next().filter(|word| is_python(word.as_ref()))?;
    Some((python.into(), words.map(Into::into).collect()))
}
