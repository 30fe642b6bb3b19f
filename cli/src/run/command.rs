//! Finds out how a command line starts on a worker. [`Tools`] says what goes with its command.
//!
//! A Python that has allhands, or a script for it, [describes](DESCRIBE) its environment itself, so
//! that its tasks can use the same copy. A command of the system or another script may start
//! Python, so they get the one on `PATH` if that has allhands.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};

use allhands::interpreter::RootKind;
use allhands_common::options::{BatchOptions, Variables};
use anyhow::{Context, bail, ensure};
use serde::Deserialize;

use super::driver::Executable;
use crate::tools::lookup::{self, Interpreter, is_python};
use crate::tools::{ALLHANDS, Entry, Tools, register, start_script};

const DESCRIBE: &str =
    r"from allhands._driver import describe; print('\nhas allhands', flush=True); describe()";

/// The line of [`DESCRIBE`] that tells a failed description from a Python without allhands.
const HAS_ALLHANDS: &[u8] = b"has allhands";

/// These run the script that their first argument names, as Python does.
const INTERPRETERS: [&str; 9] =
    ["Rscript", "bash", "dash", "julia", "node", "perl", "ruby", "sh", "zsh"];

/// Tools that build or install the real program, with what to write instead.
const BUILDERS: [(&str, &str); 6] = [
    ("cargo", "cargo build --release && allhands run target/release/NAME"),
    ("conda", "conda run allhands run python …"),
    ("pipenv", "pipenv run allhands run python …"),
    ("pixi", "pixi run allhands run python …"),
    ("poetry", "poetry run allhands run python …"),
    ("uv", "uv run allhands run python …"),
];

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
    /// Its trees and tools, and the variables that it needs.
    pub(super) options: BatchOptions,
}

/// A program that needs nothing of this machine.
impl Default for Program {
    fn default() -> Self {
        Self {
            name: String::new(),
            executable: Executable::OfWorker(OsString::new()),
            arguments: Vec::new(),
            code: Vec::new(),
            start_script: start_script(),
            is_portable: true,
            options: BatchOptions::default(),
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
    /// The encoded options of its call.
    variables: BTreeMap<String, String>,
    /// The installed files, the standard library, the packages and the editable ones.
    roots: Option<[Vec<PathBuf>; 4]>,
}

impl Program {
    /// `tools` are the further commands that the program starts.
    pub(super) fn find(command: &[OsString], mut tools: Tools) -> anyhow::Result<Self> {
        let (typed, arguments) = command.split_first().context("no command is given")?;
        let arguments = arguments.to_vec();
        if Path::new(typed).ends_with(ALLHANDS) {
            let (name, executable) = (ALLHANDS.into(), Executable::OfWorker(ALLHANDS.into()));
            let program = Self { name, executable, arguments, ..Self::default() };
            return program.with(tools);
        }
        let path = find_executable(typed)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some((_, instead)) = BUILDERS.iter().find(|(builder, _)| *builder == name) {
            bail!("cannot run {name} on workers, which lack what it needs. Write `{instead}`");
        }

        if is_python(&path)
            && let Some(program) = Self::python(&path, arguments.clone())?
        {
            return program.with(tools);
        }
        if let Some((python, mut words)) = python_of_script(&path) {
            words.push(path.clone().into());
            words.extend_from_slice(&arguments);
            if let Some(program) = Self::python(&python, words)? {
                return program.with(tools);
            }
        }

        let entry = tools.add_program(typed, &path);
        let (executable, mut program) = match entry
            .with_context(|| format!("cannot send {name}"))?
        {
            Entry::Binary => return Self::native(name, path::absolute(path)?, typed, arguments),
            Entry::Tool(launcher) => (Executable::OfWorker(launcher), Self::default()),
            Entry::OfWorker(own) => (Executable::OfWorker(own), Self::with_active_python()?),
            Entry::Script => (Executable::Script(path.clone().into()), Self::with_active_python()?),
        };
        if is_python(&path) || INTERPRETERS.contains(&name.as_str()) {
            let script = arguments.first().map(Path::new).filter(|script| script.is_file());
            program.code.extend(script.map(path::absolute).transpose()?);
        }
        if is_python(&path) {
            // Through a pipe, Python would print only every few thousand bytes.
            program.options.surroundings.variables.push(("PYTHONUNBUFFERED".into(), "1".into()));
        }
        Self { name, executable, arguments, ..program }.with(tools)
    }

    fn with(mut self, mut tools: Tools) -> anyhow::Result<Self> {
        let shipment = tools.shipment()?;
        self.options.inherit(&shipment.surroundings.into());
        self.code.extend(shipment.files);
        self.is_portable &= shipment.is_portable;
        Ok(self)
    }

    fn with_active_python() -> anyhow::Result<Self> {
        let Some(python) = lookup::find("python3".as_ref()) else { return Ok(Self::default()) };
        Ok(Self::python(&python, vec!["-c".into(), "".into()])?.unwrap_or_default())
    }

    fn native(
        name: String,
        path: PathBuf,
        typed: &OsStr,
        arguments: Vec<OsString>,
    ) -> anyhow::Result<Self> {
        let mut options = BatchOptions::default();
        let stamp = register([(path.clone(), RootKind::Installed)])?;
        options.surroundings.trees.libraries.stamp = Some(stamp);

        Ok(Self {
            name,
            executable: Executable::Sent { path: path.into(), typed: typed.into() },
            arguments,
            is_portable: false,
            options,
            ..Self::default()
        })
    }

    /// Returns `None` if `python` cannot import allhands.
    fn python(python: &Path, arguments: Vec<OsString>) -> anyhow::Result<Option<Self>> {
        let mut describe = Command::new(python);
        let described = describe.args(["-P", "-c", DESCRIBE]).args(&arguments).stdin(Stdio::null());
        let Ok(described) = described.output() else { return Ok(None) };

        // The environment's hooks may have printed before.
        let mut lines = described.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n');
        if !lines.clone().any(|line| line == HAS_ALLHANDS) {
            return Ok(None);
        }
        let errors = String::from_utf8_lossy(&described.stderr);
        ensure!(described.status.success(), "{}", errors.trim());

        let description: PythonDescription =
            serde_json::from_slice(lines.next().unwrap_or_default()).with_context(|| {
                let shown = python.display();
                format!("cannot read the paths of the environment of {shown}, which must be UTF-8")
            })?;

        let PythonDescription { name, script_argument, code, start_script, is_portable, .. } =
            description;
        let mut options = BatchOptions::from(Variables::from_iter(description.variables));
        if let Some(roots) = description.roots {
            let kinds =
                [RootKind::Installed, RootKind::StandardLibrary, RootKind::Packages, RootKind::Own];
            let roots = roots.into_iter().zip(kinds);
            let roots = roots.flat_map(|(paths, kind)| paths.into_iter().map(move |it| (it, kind)));
            options.surroundings.trees.python.stamp = Some(register(roots)?);
        }

        let executable = Executable::Python { script_argument };
        Ok(Some(Self { name, executable, arguments, code, start_script, is_portable, options }))
    }
}

fn find_executable(name: &OsStr) -> anyhow::Result<PathBuf> {
    let shown = name.display();
    lookup::find(name).with_context(|| match Path::new(name).extension() {
        _ if lookup::is_path(name) => format!("{shown} is no executable file"),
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

/// The Python that the first line of `script` names, and its options.
fn python_of_script(script: &Path) -> Option<(PathBuf, Vec<OsString>)> {
    let Interpreter { path, option } = Interpreter::of(script)?;
    let option = option.unwrap_or_default();
    let words = path.to_str().into_iter().chain(option.to_str()?.split_whitespace());
    let mut words = words.skip_while(|word| word.ends_with("/env") || *word == "-S");
    let python = words.next().filter(|word| is_python(word.as_ref()))?;
    Some((lookup::find(python.as_ref())?, words.map(Into::into).collect()))
}
