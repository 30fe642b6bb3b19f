//! Distinguishes the environment variables that a program has set itself from those that it has
//! inherited. Only the former go to other machines, since the others may be secrets.

mod watch;

use std::collections::BTreeSet;
use std::ffi::{CStr, OsStr, OsString};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::LazyLock;

use allhands_variables::{ALLHANDS_WITHOUT_ENV, PREFIX};

use crate::observe::unobserved;
use crate::proc;
pub use watch::VariablesWatch;

/// The address range of the environment strings that this process inherited.
static INHERITED_ADDRESSES: LazyLock<Range<usize>> =
    LazyLock::new(|| proc::environment_range().unwrap_or(0..0));

/// Whether this environment variable describes the machine, so that a worker never takes its value
/// from the program.
pub fn is_machine_specific(name: &[u8]) -> bool {
    const MACHINE_SPECIFIC_NAMES: [&str; 9] = [
        "GLIBC_TUNABLES",
        "HOME",
        "HOSTNAME",
        "PATH",
        "PWD",
        "PYTHONHOME",
        "PYTHONPATH",
        "TMPDIR",
        "USER",
    ];
    MACHINE_SPECIFIC_NAMES.iter().any(|one| one.as_bytes() == name)
        || [PREFIX, "LD_", "XDG_"].iter().any(|start| name.starts_with(start.as_bytes()))
        || name.ends_with(b"_VISIBLE_DEVICES")
}

/// Whether this variable describes a machine, a terminal or a login. Libraries routinely read
/// those.
pub fn is_of_login(name: &[u8]) -> bool {
    const PATTERNS: &str = "_ BROWSER CI CLICOLOR* COLORTERM* COLUMNS CONDA* DBUS_* DISPLAY EDITOR \
        FORCE_COLOR JPY_* KMP_* LANG LANGUAGE LC_* LINES LNAME LOGNAME LSCOLORS LS_COLORS MAIL \
        MAMBA_* MPLBACKEND NO_COLOR OLDPWD PAGER PIP_* PYCHARM* PYDEVD* PYENV_* PYTEST_* PYTHON* \
        PY_COLORS RUST_* SHELL SHLVL SSH_* SSL_CERT_* TEMP TERM TERMINFO* TERM_* TMP TZ USERNAME UV_* \
        VIRTUAL_ENV* VISUAL VSCODE_* WAYLAND_DISPLAY *_CA_BUNDLE *_PROXY *_proxy";
    static SPLIT: LazyLock<Vec<Pattern<'_>>> =
        LazyLock::new(|| PATTERNS.split(' ').map(Pattern::new).collect());
    is_machine_specific(name) || SPLIT.iter().any(|pattern| pattern.matches(name))
}

/// Whether this variable describes a terminal, a desktop, a machine, a proxy, a toolchain, CI or a
/// scheduler. A task that finds it unset is right to, since its worker has surroundings of its own.
pub fn is_ambient(name: &[u8]) -> bool {
    const TERMINAL: &str = "ALACRITTY_* BASH_* COLORFGBG DEBUGINFOD_* GPG_* HISTCONTROL HISTFILE* \
        HISTSIZE INFOPATH ITERM_* KITTY_* KONSOLE_* LESS LESSCLOSE LESSOPEN LESS_* MANPATH MOTD_* \
        PROMPT_COMMAND PS1 PS2 PS4 STY TERMCAP TILIX_* TMUX* TTY VTE_* WEZTERM_* WSL* WT_* \
        ZDOTDIR ZSH*";
    const DESKTOP: &str = "CLUTTER_* DESKTOP_* FLATPAK_* GDK_* GDM* GIO_* GJS_* GNOME_* \
        GSETTINGS_* GTK* IM_CONFIG_* KDE_* QT_* SESSION_MANAGER SNAP SNAP_* WINDOWID WINDOWPATH \
        XAUTHORITY XCURSOR_* XMODIFIERS";
    const MACHINE: &str = "container CUDA_HOME CUDA_PATH CUDA_VERSION DEBIAN_FRONTEND HOSTTYPE \
        INVOCATION_ID JOURNAL_STREAM KUBERNETES_* MACHTYPE MALLOC_* MANAGERPID MEMORY_PRESSURE_* \
        NVIDIA_* OSTYPE SUDO_* SYSTEMD_* TOKIO_* *_CERTS *_CERT_FILE *_MAXIMUM_THREADS \
        *_MAX_THREADS *_NUM_THREADS";
    const TOOLCHAIN: &str = "CARGO* IPYTHONDIR JAVA_HOME JUPYTER* NEXTEST* PIPENV_* PIXI_* \
        PKG_CONFIG_* POETRY_* RUSTC* RUSTDOC* RUSTFLAGS RUSTUP_* SETUPTOOLS_* TOX_* _CE_* \
        _CONDA_*";
    const CI: &str = "BUILDKITE* CIRCLECI GITHUB_* GITLAB_* JENKINS_* TF_BUILD TRAVIS*";
    const SCHEDULER: &str = "LMOD_* LOADEDMODULES LSB_* LSF_* MODULEPATH* MODULESHOME OMPI_* \
        PBS_* PMIX_* PMI_* SGE_* SLURM*";
    static PATTERNS: LazyLock<Vec<Pattern<'_>>> = LazyLock::new(|| {
        let groups = [TERMINAL, DESKTOP, MACHINE, TOOLCHAIN, CI, SCHEDULER];
        groups.into_iter().flat_map(|group| group.split(' ')).map(Pattern::new).collect()
    });

    let value = |name: &[u8]| unobserved(|| std::env::var_os(OsStr::from_bytes(name)));
    // `TEMP=0.7` is a temperature.
    if matches!(name, b"TEMP" | b"TMP") {
        return value(name).is_none_or(|value| value.as_bytes().starts_with(b"/"));
    }

    // Anywhere else, `CI_LEVEL` is about a confidence interval.
    let is_of_ci =
        [&b"CI_"[..], b"CIRCLE_", b"RUNNER_"].iter().any(|start| name.starts_with(start))
            && value(b"CI").is_some();
    let is_known = is_of_ci || PATTERNS.iter().any(|pattern| pattern.matches(name));

    // `GITHUB_TOKEN` is the user's own, though it looks like a variable of CI.
    let is_secret = [&b"_KEY"[..], b"_TOKEN"].iter().any(|end| name.ends_with(end));
    is_of_login(name) || is_known && !is_secret
}

/// The variables that this process has got from its shell, except for the ambient ones, and for
/// those that the user lets tasks do without. A task that finds one of them unset must fail.
pub fn withheld() -> Vec<String> {
    static INHERITED: LazyLock<Vec<String>> = LazyLock::new(|| {
        let names = all().filter(|(name, _)| !is_ambient(name.as_bytes()));
        let names: BTreeSet<_> = names.filter_map(|(name, _)| name.into_string().ok()).collect();
        names.into_iter().collect()
    });

    let excused = std::env::var(ALLHANDS_WITHOUT_ENV).unwrap_or_default();
    let is_withheld = |name: &&String| {
        !is_listed(name, &excused) && unobserved(|| std::env::var_os(name)).is_some()
    };
    INHERITED.iter().filter(is_withheld).cloned().collect()
}

/// Whether the user lets tasks do without this variable.
pub fn is_excused(name: &str) -> bool {
    is_listed(name, &std::env::var(ALLHANDS_WITHOUT_ENV).unwrap_or_default())
}

fn is_listed(name: &str, patterns: &str) -> bool {
    patterns.split([',', ':']).any(|pattern| Pattern::new(pattern.trim()).matches(name.as_bytes()))
}

/// A name, in which one `*` stands for any text.
struct Pattern<'a> {
    start: &'a str,
    end: Option<&'a str>,
}

impl<'a> Pattern<'a> {
    fn new(text: &'a str) -> Self {
        let (start, end) =
            text.split_once('*').map_or((text, None), |(start, end)| (start, Some(end)));
        Self { start, end }
    }

    fn matches(&self, name: &[u8]) -> bool {
        match self.end {
            Some(end) => name.starts_with(self.start.as_bytes()) && name.ends_with(end.as_bytes()),
            None => name == self.start.as_bytes(),
        }
    }
}

/// Pointers to the `NAME=VALUE` strings in libc's `environ`.
#[expect(unsafe_code, reason = "std can only copy the variables")]
fn environ_entries() -> Option<impl Iterator<Item = *const libc::c_char>> {
    unsafe extern "C" {
        static mut environ: *const *const libc::c_char;
    }
    // SAFETY: `environ` does not change meanwhile, because the contract of `set_var` forbids
    // changes while another thread reads.
    let mut next = unsafe { environ };
    let read = move || {
        // SAFETY: as above. The list ends with a null pointer, and `next` does not move past that.
        let string = unsafe { *next };
        (!string.is_null()).then(|| {
            next = next.wrapping_add(1);
            string
        })
    };
    (!next.is_null()).then(|| std::iter::from_fn(read).filter(|string| !watch::is_watched(*string)))
}

/// Like `std::env::vars_os`, but a [`VariablesWatch`] does not notice it.
#[expect(unsafe_code, reason = "std reads all variables")]
pub fn all() -> impl Iterator<Item = (OsString, OsString)> {
    environ_entries().into_iter().flatten().filter_map(|string| {
        // SAFETY: each entry is a C string, and the contract of `set_var` forbids concurrent
        // changes.
        let bytes = unsafe { CStr::from_ptr(string) }.to_bytes();
        let (name, value) = bytes.split_at(bytes.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name).into(), OsStr::from_bytes(&value[1..]).into()))
    })
}

/// The addresses of the environment strings, for detecting changes cheaply. Copying the strings
/// would take several times as long as the rest of a `submit`.
///
/// glibc never changes or frees a string that `set_var` has made, so equal addresses mean equal
/// variables.
pub fn environ_addresses() -> Option<impl Iterator<Item = usize>> {
    Some(environ_entries().filter(|_| cfg!(target_env = "gnu"))?.map(<*const libc::c_char>::addr))
}

/// How many variables were assigned since the process started. This is cheap, and the count changes
/// when an inherited variable is overwritten.
pub fn assigned_count() -> usize {
    environ_entries()
        .into_iter()
        .flatten()
        .filter(|string| !INHERITED_ADDRESSES.contains(&string.addr()))
        .count()
}

/// The environment variables that this process has set, even if the value stayed the same.
/// [Machine-specific](is_machine_specific) variables are left out.
#[expect(unsafe_code, reason = "std does not tell where a variable is")]
pub fn assigned() -> Vec<(OsString, OsString)> {
    let all: Vec<_> = environ_entries().into_iter().flatten().collect();
    let mut new: Vec<_> =
        all.iter().filter(|one| !INHERITED_ADDRESSES.contains(&one.addr())).collect();
    // Setting the process title moves all variables, and so does restoring a saved environment. In
    // that case only changed values count.
    let first = (new.len() == all.len()).then(read_inherited_environment);
    let first: Option<BTreeSet<&[u8]>> =
        first.as_ref().map(|bytes| bytes.split(|byte| *byte == 0).collect());
    // If a process title has overwritten the inherited strings, assigned variables cannot be told
    // from inherited ones, so none is reported.
    if first.iter().flatten().any(|one| !one.is_empty() && !one.contains(&b'=')) {
        new.clear();
    }
    let split = |string: &*const libc::c_char| {
        // SAFETY: each entry is a C string, and the contract of `set_var` forbids concurrent
        // changes.
        let bytes = unsafe { CStr::from_ptr(*string) }.to_bytes();
        let (name, value) = bytes.split_at(bytes.iter().position(|byte| *byte == b'=')?);
        let is_own =
            !is_machine_specific(name) && first.as_ref().is_none_or(|it| !it.contains(bytes));
        is_own.then(|| (OsStr::from_bytes(name).into(), OsStr::from_bytes(&value[1..]).into()))
    };
    new.into_iter().filter_map(split).collect()
}

/// The variables with which this process was started, each ended by a zero byte. If they are
/// unknown or were erased, this returns a string without `=`.
fn read_inherited_environment() -> Vec<u8> {
    match std::fs::read("/proc/self/environ") {
        Ok(bytes) if bytes.is_empty() || bytes.contains(&b'=') => bytes,
        _ => b"unknown".into(),
    }
}

/// The value that a variable had when this process was started.
pub fn at_start(name: &str) -> Option<OsString> {
    let all = read_inherited_environment();
    let start = format!("{name}=");
    let value = all.split(|byte| *byte == 0).find_map(|one| one.strip_prefix(start.as_bytes()))?;
    Some(OsStr::from_bytes(value).into())
}

/// Changes an environment variable if it is already set. Call this only during start-up.
#[expect(unsafe_code, reason = "the commands of tasks inherit the variables")]
pub fn replace(name: &str, value: &OsStr) {
    if std::env::var_os(name).is_some() {
        // SAFETY: no task has run yet. To change an existing variable, libc swaps a single pointer,
        // so any thread that already runs reads either the old or the new value.
        unsafe { std::env::set_var(name, value) };
    }
}
