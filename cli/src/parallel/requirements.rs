//! Finds what a line's commands take from this shell and this machine. Refuses a command that would
//! silently do something else on a cluster than here.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{self, PathBuf};

use allhands::interpreter::EnvSettings;
use allhands::interpreter::trees::expand_home;
use allhands_os::shell::quote_lossy;
use allhands_worker::pool::THREAD_VARIABLES;
use anyhow::{anyhow, bail, ensure};

use super::scan::Scan;
use super::shell::{self, Functions};
use crate::args::ParallelArgs;
use crate::tools::Tools;

pub(super) const APPEND_CURE: &str = "Let the commands print their lines, and redirect the output \
                                      of `allhands parallel` itself";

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

/// GNU parallel sets these for its commands, and we do not.
const MISSING_VARIABLES: [&str; 3] = ["PARALLEL_JOBSLOT", "PARALLEL_PID", "PARALLEL_TMP"];

/// The ends of the paths of what `source` is given to enter a Python or conda environment.
const ACTIVATION_SCRIPTS: [&str; 2] = ["bin/activate", "profile.d/conda.sh"];

/// How many paths [`RecentPaths`] remembers, since the input may be endless.
const RECENT_PATHS_MAX: usize = 1 << 16;

/// What must travel with the commands that were added so far.
pub(crate) struct Requirements {
    /// The name of the shell on a worker.
    pub(crate) shell: OsString,
    pub(crate) tools: Tools,
    /// The absolute paths of the scripts that a shell is given.
    pub(crate) scripts: BTreeSet<PathBuf>,
    functions: Functions,
    variables: BTreeMap<String, OsString>,
    appended: RecentPaths,
}

/// The hashes of the latest paths.
#[derive(Default)]
pub(super) struct RecentPaths(HashSet<u64>, BuildHasherDefault<DefaultHasher>);

impl RecentPaths {
    /// Returns whether `path` is new.
    pub(super) fn insert(&mut self, path: &OsStr) -> bool {
        if self.0.len() == RECENT_PATHS_MAX {
            self.0.clear();
        }
        self.0.insert(self.1.hash_one(path))
    }
}

/// Refuses a `pattern` that uses a variable which only GNU parallel sets.
pub(super) fn check_pattern(pattern: &[u8]) -> anyhow::Result<()> {
    let named = Functions::exported().scan(pattern).variables;
    if let Some(name) = MISSING_VARIABLES.iter().find(|name| named.iter().any(|one| one == *name)) {
        bail!("commands do not get GNU parallel's ${name}. $PARALLEL_SEQ is a command's number");
    }
    Ok(())
}

/// Refuses a `pattern` with which all commands would append to one file, before any has.
pub(super) fn check_appends(pattern: &[u8]) -> anyhow::Result<()> {
    let appended = Functions::exported().scan(pattern).appended;
    appended.first().map_or(Ok(()), |file| Err(refuse_appending(file)))
}

fn refuse_appending(file: &OsStr) -> anyhow::Error {
    anyhow!(
        "several commands append to {}, which cannot work across machines. {APPEND_CURE}",
        quote_lossy(file)
    )
}

impl Requirements {
    /// `pattern` is the line's command, with its replacement strings.
    pub(super) fn new(args: &ParallelArgs, pattern: &[u8]) -> anyhow::Result<Self> {
        let listed = EnvSettings::from_env().env.into_iter();
        let mut variables: BTreeMap<_, _> =
            listed.map(|(name, value)| (name, value.into())).collect();
        for name in &args.env {
            ensure!(name != "_", "`--env _` is not supported: name each variable");
            ensure!(
                !name.contains('='),
                "`--env` takes only a name: write `{name} allhands parallel --env {} …`",
                name.split('=').next().unwrap_or_default()
            );
            variables.extend(std::env::var_os(name).map(|value| (name.clone(), value)));
        }
        let (functions, shell) = (Functions::exported(), shell::name_of(&shell::find()));
        let mut tools = Tools::new(&args.tool)?;
        for name in functions.scan(pattern).commands.iter().chain([&shell]) {
            tools.add(name)?;
        }
        let (scripts, appended) = Default::default();
        Ok(Self { shell, tools, scripts, functions, variables, appended })
    }

    /// Adds the command with this `text`. Returns whether it needs a further tool or script.
    pub(super) fn add(&mut self, text: &[u8]) -> anyhow::Result<bool> {
        let named = self.functions.scan(text);
        self.check_variables(&named)?;
        for file in BTreeSet::from_iter(&named.appended) {
            ensure!(self.appended.insert(file), refuse_appending(file));
        }
        let mut needs_more = false;
        for name in &named.commands {
            needs_more |= self.tools.add(name)?;
        }
        let scripts = named.scripts.into_iter().map(|script| expand_home(script.into()));
        for script in scripts.filter(|script| script.is_file()) {
            ensure!(
                !ACTIVATION_SCRIPTS.iter().any(|name| script.ends_with(name)),
                "an environment that a command activates, as with {}, is not sent: activate it \
                 before `allhands parallel` instead",
                quote_lossy(&script)
            );
            needs_more |= self.scripts.insert(path::absolute(script)?);
        }
        Ok(needs_more)
    }

    /// The variables that travel, with those in which bash passes its functions on. All functions
    /// are among them, since a script may call any.
    pub(crate) fn variables(&self) -> Vec<(OsString, OsString)> {
        let named = self.variables.iter().map(|(name, value)| (name.into(), value.clone()));
        self.functions.variables().chain(named).collect()
    }

    /// Refuses a variable that has a value here, and would be empty on a worker.
    fn check_variables(&self, named: &Scan) -> anyhow::Result<()> {
        let is_missing = |name: &&str| {
            !self.variables.contains_key(*name)
                && !WORKER_VARIABLES.iter().chain(&THREAD_VARIABLES).any(|known| known == name)
                && !name.starts_with("LC_")
                && std::env::var_os(name).is_some()
        };
        let missing = named.variables.iter().map(String::as_str).filter(is_missing);
        let missing = Vec::from_iter(BTreeSet::from_iter(missing));
        ensure!(
            missing.is_empty(),
            "the line uses ${}, but the shell's variables stay here, since they may be secrets: \
             add `--env {}`",
            missing.join(" and $"),
            missing.join(",")
        );
        Ok(())
    }
}
