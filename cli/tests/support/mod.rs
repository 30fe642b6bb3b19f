//! Real processes for tests: the binary itself, and clusters of it. Each process is killed, by its
//! id, when its handle is dropped. Nothing sleeps for a fixed time: conditions are polled until
//! they hold, or until a generous timeout.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{LazyLock, mpsc};
use std::time::{Duration, Instant};

pub(crate) use allhands_test_support::{BOUND, can_unshare, eventually, skip};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, getegid, geteuid, kill_process, pidfd_open};
use serde_json::Value;
use tempfile::TempDir;

/// Returns an `allhands` command that ignores the cluster and log settings of whoever runs the
/// tests.
pub(crate) fn allhands<T: AsRef<OsStr>>(arguments: impl IntoIterator<Item = T>) -> Command {
    let mut command = Command::new(crate::COMMAND);
    command.args(arguments).stdin(Stdio::null());
    for variable in ["ALLHANDS_CLUSTER", "ALLHANDS_IDENTITY", "RUST_LOG"] {
        command.env_remove(variable);
    }
    command
}

/// Returns a bash for `script`, in which `$ALLHANDS` is the command and `parallel` calls it.
pub(crate) fn shell(script: &str) -> Command {
    let mut bash = Command::new("bash");
    bash.arg("-c").arg(format!("parallel() {{ \"$ALLHANDS\" parallel \"$@\"; }}\n{script}"));
    for variable in ["ALLHANDS_CLUSTER", "ALLHANDS_IDENTITY", "RUST_LOG"] {
        bash.env_remove(variable);
    }
    bash.env("ALLHANDS", crate::COMMAND).stdin(Stdio::null());
    bash
}

/// Runs a command to its end. Returns its exit code, standard output and standard error.
pub(crate) fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (status.code(), text(stdout), text(stderr))
}

/// Runs a command, asserts that it succeeds, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> String {
    let (code, out, error) = run(command);
    assert_eq!(code, Some(0), "{command:?}: {error}");
    out
}

/// Makes `command` run `script` instead of `ssh`. The script is saved below `dir`.
pub(crate) fn with_ssh(command: &mut Command, dir: &Path, script: &str) {
    with_stand_in(command, dir, "ssh", script);
}

/// Makes `command` run `script` instead of the program `name`. The script is saved below `dir`.
pub(crate) fn with_stand_in(command: &mut Command, dir: &Path, name: &str, script: &str) {
    let bin = dir.join("bin");
    if !bin.join(name).exists() {
        std::fs::create_dir_all(&bin).unwrap();
        // Let a shell write the script. If this process had the file open, a fork on another thread
        // could inherit it, and running the script would fail with "text file busy".
        let write = r#"printf '#!/bin/sh\n%s' "$1" >"$0" && chmod +x "$0""#;
        output(Command::new("sh").args(["-c", write, name, script]).current_dir(&bin));
    }
    command.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
}

/// Kills a process, and waits for its end. Until then it holds its ports and locks, and cannot be
/// started again.
pub(crate) fn kill_9(pid: Pid) {
    let process = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    let mut end = [PollFd::new(&process, PollFlags::IN)];
    let second = Timespec { tv_sec: 1, tv_nsec: 0 };
    eventually("the end of a killed process", || {
        (poll(&mut end, Some(&second)) == Ok(1)).then_some(())
    });
}

/// All processes whose command line, program or working directory mentions `dir`.
pub(crate) fn processes_of(dir: &Path) -> Vec<String> {
    let dir = dir.to_str().unwrap();
    let mentions = |process: &Path| {
        let link = |name| std::fs::read_link(process.join(name)).unwrap_or_default();
        let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        let links = [link("exe"), link("cwd")];
        let found = line.contains(dir) || links.iter().any(|link| link.starts_with(dir));
        found.then(|| format!("{}: {line}", process.display()))
    };
    let all = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    all.filter(|path| path.join("cmdline").exists()).filter_map(|path| mentions(&path)).collect()
}

/// The flags of `unshare` for the namespaces that [`hide`] needs.
pub(crate) const MOUNT_NAMESPACE: &[&str] = &["--map-root-user", "--mount"];

fn can_hide() -> bool {
    static CAN: LazyLock<bool> = LazyLock::new(|| {
        let tried = Command::new("unshare").args(MOUNT_NAMESPACE).arg("true").output();
        tried.is_ok_and(|tried| tried.status.success())
    });
    *CAN
}

/// Wraps `command` so that it sees `directories` as empty. It keeps its user, and remains a single
/// process.
fn hide(command: Command, directories: &[PathBuf]) -> Command {
    if directories.is_empty() || !can_hide() {
        return command;
    }
    // A /tmp of their own keeps only the tests' temporary directory, and the one with the command.
    let cover = r#"if [ "$1" != /tmp ]; then
            exec 3<"$1" 4<"$2"; mount -t tmpfs none /tmp && mkdir -p "$1" "$2" || exit
            mount -c --rbind /proc/self/fd/3 "$1" && mount -c --rbind /proc/self/fd/4 "$2" || exit
            exec 3<&- 4<&-
        fi
        shift 2
        while [ "$1" != -- ]; do [ ! -d "$1" ] || mount -t tmpfs none "$1" || exit; shift; done
        shift; cd /; exec "$@""#;
    let executable = PathBuf::from(allhands(["dev"]).get_program());
    let build = executable.parent().unwrap();
    let mut hiding = Command::new("unshare");
    let user = geteuid();
    let group = getegid();
    hiding.args((!user.is_root()).then_some("--map-root-user"));
    hiding.args(["--mount", "sh", "-c", cover, "sh"]).arg(tempfile::env::temp_dir()).arg(build);
    hiding.args(directories).arg("--");
    if !user.is_root() {
        hiding.args(["unshare", &format!("--map-user={user}"), &format!("--map-group={group}")]);
    }
    hiding.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => hiding.env(name, value),
            None => hiding.env_remove(name),
        };
    }
    hiding
}

/// A test cluster that is run by `allhands dev`.
#[derive(Debug)]
pub(crate) struct Dev {
    process: Child,
    dir: PathBuf,
    /// The directories that the cluster's processes cannot see.
    hidden: Vec<PathBuf>,
    temporary: Option<TempDir>,
}

impl Dev {
    /// Starts a cluster in a new directory, and waits until it is ready. Its workers behave as if
    /// on separate machines, so data really is transferred. They see neither this process's
    /// directory nor the [laptop](Self::laptop), if the system [can hide](hide) those.
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("dev");
        let laptop = temporary.path().join("laptop");
        std::fs::create_dir(&laptop).unwrap();
        let hidden = vec![laptop, std::env::current_dir().unwrap()];
        let mut dev = Self::start_hiding(&dir, &[arguments, &["--apart"]].concat(), hidden);
        dev.temporary = Some(temporary);
        dev
    }

    /// As [`start`](Self::start), for a test that needs the directories hidden. If the system
    /// cannot hide them, reports a skip and returns `None`.
    #[allow(dead_code, clippy::allow_attributes, reason = "only the cluster's tests need it")]
    pub(crate) fn start_hidden(arguments: &[&str]) -> Option<Self> {
        can_unshare(MOUNT_NAMESPACE).then(|| Self::start(arguments))
    }

    /// A directory for programs, which the workers do not see.
    #[allow(dead_code, clippy::allow_attributes, reason = "only the cluster's tests need it")]
    pub(crate) fn laptop(&self) -> &Path {
        &self.hidden[0]
    }

    /// Starts a cluster in `dir` with no directories hidden, and waits until it is ready.
    pub(crate) fn start_in(dir: &Path, arguments: &[&str]) -> Self {
        Self::start_hiding(dir, arguments, Vec::new())
    }

    /// A cluster in `dir` that does not see the directories `hidden`, if the system can hide them.
    pub(crate) fn start_hiding(dir: &Path, arguments: &[&str], hidden: Vec<PathBuf>) -> Self {
        let mut command = hide(allhands(["dev", "--dir"]), &hidden);
        let errors = std::fs::File::create(dir.with_extension("stderr")).unwrap();
        // The cluster ends when this process does, even if this process is killed.
        command.args([dir.as_os_str(), "--tether".as_ref()]).arg(std::process::id().to_string());
        command.stdin(Stdio::piped()).args(arguments);
        command.stdout(Stdio::piped()).stderr(errors);
        let mut process = command.spawn().unwrap();
        let out = BufReader::new(process.stdout.take().unwrap());
        let dev = Self { process, dir: dir.to_owned(), hidden, temporary: None };
        let (sender, line) = mpsc::channel();
        std::thread::spawn(move || sender.send(out.lines().next()));
        let line = line
            .recv_timeout(BOUND)
            .expect("`allhands dev` should print its first line before the timeout");
        let line = line
            .unwrap_or_else(|| panic!("`allhands dev` exited early: {}", dev.logged()))
            .unwrap();
        let shown = dir.canonicalize().unwrap();
        assert_eq!(line, format!("export ALLHANDS_CLUSTER={}", shown.display()));
        dev
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Prints the end of each process's log, to explain a failed test.
    #[expect(clippy::print_stderr, reason = "the logs explain a failed test")]
    fn fatal_error(&self) {
        let directories = [self.dir.clone(), self.dir.join("logs")];
        let files =
            directories.iter().filter_map(|directory| std::fs::read_dir(directory).ok()).flatten();
        for path in files.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|extension| extension == "log") {
                let logged = std::fs::read(&path).unwrap_or_default();
                let logged = String::from_utf8_lossy(&logged[logged.len().saturating_sub(8_192)..]);
                eprintln!("-- the end of {}:\n{logged}", path.display());
            }
        }
    }

    /// The standard error of `allhands dev`.
    pub(crate) fn logged(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("stderr")).unwrap()
    }

    /// Returns an `allhands` command for this cluster. Unless `arguments` set `--patience`, it
    /// waits 60 s for a leader, because an election can be slow on a loaded machine.
    pub(crate) fn ask<T: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = T>) -> Command {
        let mut command = allhands(arguments);
        command.env("ALLHANDS_CLUSTER", &self.dir);
        if !command.get_args().any(|word| word == "--patience") {
            command.args(["--patience", "60"]);
        }
        command
    }

    /// Returns the output of `allhands status --json`, or `None` if there is no leader.
    pub(crate) fn status(&self) -> Option<Value> {
        let (code, out, _) = run(&mut self.ask(["status", "--json", "--patience", "2"]));
        (code == Some(0)).then(|| serde_json::from_str(&out).unwrap())
    }

    /// The leader's number, if there is one.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.status()?["leader"].as_u64()
    }

    /// Returns the number of workers that are ready to take tasks.
    pub(crate) fn workers_ready(&self) -> usize {
        let Some(status) = self.status() else {
            return 0;
        };
        let workers = status["workers"].as_array().unwrap();
        workers.iter().filter(|worker| worker["state"] == "ready").count()
    }

    /// The entry for `name` in `processes.json`.
    pub(crate) fn process(&self, name: &str) -> Value {
        let text = std::fs::read(self.dir.join("processes.json")).unwrap();
        let all: Value = serde_json::from_slice(&text).unwrap();
        let all = all["processes"].as_array().unwrap().clone();
        all.into_iter().find(|process| process["name"] == name).unwrap()
    }

    /// The pid that a process had when `allhands dev` started it.
    pub(crate) fn pid(&self, name: &str) -> Pid {
        let pid = self.process(name)["pid"].as_i64().unwrap();
        Pid::from_raw(i32::try_from(pid).unwrap()).unwrap()
    }

    /// Restarts a process that has ended.
    pub(crate) fn start_again(&self, name: &str) -> Again {
        self.start_again_as(name, |command| command).0
    }

    /// Restarts a process that has ended, after `change` has modified its command. Also returns the
    /// path of its log.
    pub(crate) fn start_again_as(
        &self,
        name: &str,
        change: impl FnOnce(Command) -> Command,
    ) -> (Again, PathBuf) {
        let process = self.process(name);
        let words = process["command"].as_array().unwrap();
        let words: Vec<&str> = words.iter().map(|word| word.as_str().unwrap()).collect();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        let mut command = hide(change(command), &self.hidden);
        let path = self.dir.join(format!("{name}-again.log"));
        (Again::start(&mut command, &path), path)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits until `allhands dev` itself has ended.
    pub(crate) fn ended(&mut self) -> ExitStatus {
        eventually("the end of `allhands dev`", || self.process.try_wait().unwrap())
    }
}

impl Drop for Dev {
    #[expect(clippy::disallowed_methods, reason = "other processes cannot be waited for")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fatal_error();
        }
        if self.process.try_wait().unwrap().is_none() {
            self.signal(Signal::TERM);
            let start = Instant::now();
            while self.process.try_wait().unwrap().is_none() {
                if start.elapsed() > BOUND {
                    // Kill `allhands dev`. Its child processes then end too.
                    self.signal(Signal::KILL);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

/// A process that the test itself has started: a restarted daemon, or an additional one.
#[derive(Debug)]
pub(crate) struct Again(pub(crate) Child);

impl Again {
    /// Starts `command`, and sends its output to `log`.
    pub(crate) fn start(command: &mut Command, log: &Path) -> Self {
        let log = std::fs::File::create(log).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Again {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}
