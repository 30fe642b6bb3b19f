//! A shell on a host, reached through `ssh` or `srun`. All steps share one login, so the user
//! enters a two-factor code only once.
//!
//! The login shell only starts `sh`, which reads a script from its standard input. So any login
//! shell will do.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use allhands_os::shell::quote_lossy;
use allhands_os::sync::Mutex;
use anyhow::{Context, anyhow, bail};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cluster_dir::Host;
use crate::launch::host::RESPONSE_LINE_PREFIX;

/// How long to wait for a host's response. This leaves time for the user to type a two-factor code,
/// or for the host to stop its daemons.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long `ssh` may take to exit after its input is closed.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of bytes that are read while waiting for one response.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Error messages of `ssh`, each with advice for the user.
const SSH_ERROR_ADVICE: [(&str, &str); 3] = [
    ("Could not resolve", "correct the name, or add it to ~/.ssh/config"),
    (
        "Permission denied",
        "install your SSH key with `ssh-copy-id HOST`, or name the user as USER@HOST",
    ),
    ("Host key verification", "check the host's key with `ssh HOST`"),
];

/// The environment variables through which a Slurm step inherits its job's GPU request. They are
/// unset, because the job's values are wrong for a step with one task on one node.
const GPU_REQUEST_VARIABLES: [&str; 8] = [
    "SLURM_GPUS",
    "SLURM_GPUS_PER_NODE",
    "SLURM_GPUS_PER_SOCKET",
    "SLURM_GPUS_PER_TASK",
    "SLURM_NTASKS_PER_GPU",
    "SLURM_GPU_BIND",
    "SLURM_TRES_PER_TASK",
    "SLURM_TRES_BIND",
];

/// Held until the remote shell responds, so that only one `ssh` at a time prompts about a host key
/// or for a password.
static TERMINAL_LOCK: Mutex<()> = Mutex::new(());

/// A shell on a host. Dropping it logs out of SSH, but leaves a Slurm step running.
#[derive(Debug)]
pub(super) struct Login {
    host_name: String,
    /// Identifies the machine, whichever of its names was used to reach it.
    pub(super) machine_id: String,
    is_slurm_step: bool,
    process: Child,
    stream: BufReader<UnixStream>,
    /// The file that receives the standard error of `ssh` or `srun`.
    stderr_path: PathBuf,
}

impl Login {
    /// Logs in to `host`, and runs `common.sh` followed by `script`. `id` distinguishes this
    /// cluster's directory from those of other clusters.
    pub(super) fn run(
        host: &Host,
        id: &str,
        logs: &Path,
        variables: &[(&str, &str)],
        script: &str,
    ) -> anyhow::Result<Self> {
        let stderr_path = logs.join(format!("{}.log", host.number));
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        ours.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let _turn = (host.job.is_none() && may_prompt()).then(|| TERMINAL_LOCK.lock());
        let mut command = remote_shell_command(host);
        command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
        let process = command.stderr(File::create(&stderr_path)?).spawn();
        let program = command.get_program().display();
        let process = process.map_err(|error| {
            anyhow!("cannot run `{program}` on this machine: {error}; is it installed?")
        })?;
        drop(command);
        let host_name = host.destination();
        let is_slurm_step = host.job.is_some();
        let machine_id = String::new();
        let stream = BufReader::new(ours);
        let mut login = Self { host_name, machine_id, is_slurm_step, process, stream, stderr_path };
        let name = format!(".allhands-{id}-{}", host.number);
        let base = host.base.as_deref();
        let job = host.job.as_deref();
        let own = [("name", &*name), ("base", base.unwrap_or("")), ("job", job.unwrap_or(""))];
        let set = own
            .iter()
            .chain(variables)
            .map(|(name, value)| format!("{name}={}\n", quote_lossy(value)));
        // The braces make the script one compound command. `sh` thus reads the whole script before
        // running it, and never consumes the input that follows.
        let set = set.collect::<String>();
        let common = include_str!("common.sh");
        login.write(format!("{{\n{set}{common}{script}exit\n}}\n").as_bytes());
        while !login.machine_id.starts_with("machine ") {
            login.machine_id = login.next_line()?;
        }
        Ok(login)
    }

    /// Reads the next response. Uploads `executable` if the host asks for it.
    pub(super) fn receive<T: DeserializeOwned>(&mut self, executable: &[u8]) -> anyhow::Result<T> {
        loop {
            let line = self.next_line()?;
            match line.split_once(' ').unwrap_or((&line, "")) {
                ("send", _) => self.write(executable),
                ("ok", json) => {
                    return serde_json::from_str(json).context("allhands on the host sent an invalid reply (a bug, unless the connection broke)");
                }
                ("failed", why) => bail!("{why}"),
                _ => {}
            }
        }
    }

    pub(super) fn request<T: DeserializeOwned>(
        &mut self,
        request: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.write(format!("{}\n", serde_json::to_string(request)?).as_bytes());
        self.receive(&[])
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.stream.get_mut().write_all(bytes).is_err() {
            // The next read reports why the write failed.
            _ = self.stream.get_ref().shutdown(std::net::Shutdown::Write);
        }
    }

    fn next_line(&mut self) -> anyhow::Result<String> {
        let mut stream = (&mut self.stream).take(RESPONSE_BYTES_MAX);
        loop {
            let mut line = Vec::new();
            match stream.read_until(b'\n', &mut line) {
                Ok(1..) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(self.log_out_with_error(&format!(
                        "no answer within {} s",
                        RESPONSE_TIMEOUT.as_secs()
                    )));
                }
                Ok(0) | Err(_) => {
                    return Err(self.log_out_with_error("the shell on the host has exited"));
                }
            }
            if let Some(response) =
                String::from_utf8_lossy(&line).strip_prefix(RESPONSE_LINE_PREFIX)
            {
                return Ok(response.trim_end().to_owned());
            }
        }
    }

    /// Logs out, and builds an error that explains why the host does not respond.
    fn log_out_with_error(&mut self, otherwise: &str) -> anyhow::Error {
        self.log_out();
        // Each of these fails only if the process has ended.
        _ = self.process.kill();
        _ = self.process.wait();
        let log_text =
            String::from_utf8_lossy(&fs::read(&self.stderr_path).unwrap_or_default()).into_owned();
        // With a jump host, the last line only says that the connection was closed, so search the
        // earlier lines for the cause too.
        let mut lines = log_text.lines().rev().map(|line| line.trim().trim_end_matches('.'));
        let diagnosis = lines.clone().find_map(|line| {
            SSH_ERROR_ADVICE
                .iter()
                .find(|(words, _)| line.contains(words))
                .map(|(_, advice)| (line, *advice))
        });
        let last = lines.find(|line| !line.is_empty()).unwrap_or(otherwise);
        let (cause, advice) = match self.is_slurm_step {
            true => (last, "check that `srun --overlap --nodelist=HOST sh` works"),
            false => diagnosis.unwrap_or((last, "check that `ssh HOST sh` gives a shell")),
        };
        let advice = advice.replace(" HOST", &format!(" {}", self.host_name));
        anyhow!("{cause}; {}", advice.replace("=HOST", &format!("={}", self.host_name)))
    }

    /// Closes the shell's input, and waits briefly for `ssh` to exit. If `ssh` keeps running, it is
    /// the control master for the user's other SSH sessions, and exits when they end.
    #[expect(clippy::disallowed_methods, reason = "a child cannot be awaited with a deadline")]
    fn log_out(&mut self) {
        // The shutdown fails only if the process has already exited.
        _ = self.stream.get_ref().shutdown(std::net::Shutdown::Write);
        let deadline = Instant::now() + LOGOUT_TIMEOUT;
        while matches!(self.process.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        if !self.is_slurm_step {
            self.log_out();
        }
    }
}

impl Host {
    /// What a user would type after `ssh` to reach this host.
    pub(super) fn destination(&self) -> String {
        match &self.ssh_config {
            Some(config) => format!("-F {} {}", quote_lossy(config), self.name),
            None => self.name.clone(),
        }
    }
}

fn may_prompt() -> bool {
    io::stdin().is_terminal()
}

fn remote_shell_command(host: &Host) -> Command {
    let Some(job) = &host.job else {
        let mut ssh = Command::new("ssh");
        if let Some(config) = &host.ssh_config {
            ssh.arg("-F").arg(config);
        }
        ssh.args(["-T", "-o", "ConnectTimeout=20", "-o", "ClearAllForwardings=yes"]);
        ssh.args(["-o", "RemoteCommand=none"]);
        if !may_prompt() {
            ssh.args(["-o", "BatchMode=yes"]);
        }
        ssh.args(["--", &host.name, "sh"]);
        return ssh;
    };
    let mut srun = Command::new("srun");
    // The step gets all of the job's resources on its node, and shares them with the job's other
    // steps.
    srun.args(["--overlap", "--whole", "--cpu-bind=none", "--mpi=none", "--job-name=allhands"]);
    srun.args(["--nodes=1", "--ntasks=1", "--ntasks-per-node=1"]);
    // Without this, the step would not even have a `PATH` after `sbatch --export=NONE`.
    srun.arg("--export=ALL");
    if host.gpus > 0 {
        // Use `--gpus`, because Slurm refuses `--gres=gpu:N` if another node of the job has fewer
        // than N GPUs.
        srun.arg(format!("--gpus={}", host.gpus));
        for name in &GPU_REQUEST_VARIABLES {
            srun.env_remove(name);
        }
    }
    srun.args([format!("--jobid={job}"), format!("--nodelist={}", host.name), "sh".into()]);
    // `srun` outlives this command, and must not receive a Ctrl-C that is meant for a later one.
    srun.process_group(0);
    srun
}
