//! What Slurm's commands say about a job.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

/// The name by which released log filters know this module.
const LOG_TARGET: &str = "allhands_cli::slurm";

/// How long a command may take, for `timeout`. A controller that is down would hold it for a minute.
const DEADLINE: &str = "20";

/// The job in whose allocation this process runs.
pub(crate) fn job() -> Option<String> {
    std::env::var("SLURM_JOB_ID").ok().filter(|job| !job.is_empty())
}

/// The nodes of that job.
pub(crate) fn nodes() -> anyhow::Result<Vec<String>> {
    let nodes =
        ask(&["scontrol", "show", "hostnames"]).context("cannot list the Slurm job's nodes")?;
    Ok(nodes.split_whitespace().map(str::to_owned).collect())
}

/// Whether `job` is known to be over.
pub(crate) fn has_ended(job: &str) -> bool {
    match ask(&["squeue", "--noheader", "--format=%T", "--jobs", job]) {
        Ok(state) => matches!(state.trim(), "" | "COMPLETING"),
        Err(error) => error.to_string().contains("Invalid job id"),
    }
}

/// How long the job of this process may still run, if it has a limit.
pub(crate) fn time_left() -> Option<Duration> {
    let job = job()?;
    let left = ask(&["squeue", "--noheader", "--format=%L", "--jobs", &job]).inspect_err(|error| {
        tracing::warn!(target: LOG_TARGET, "cannot read the time limit of Slurm job {job}: {error}; give --wall-time");
    });
    duration(left.ok()?.trim())
}

/// Reads `[[DAYS-]HOURS:]MINUTES:SECONDS`.
fn duration(text: &str) -> Option<Duration> {
    let parts = text.rsplit([':', '-']).zip([1, 60, 3600, 86400]);
    let seconds = parts.map(|(part, unit)| part.parse::<u64>().ok()?.checked_mul(unit));
    seconds.sum::<Option<u64>>().map(Duration::from_secs)
}

/// The job's memory on this node, if no variable tells it, as under a bare `srun --mem`.
pub(crate) fn unannounced_memory_bytes(cores: u32) -> Option<u64> {
    let announced = ["SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU"].map(std::env::var_os);
    let job = job().filter(|_| announced.iter().all(Option::is_none))?;
    let shown = ask(&["scontrol", "show", "job", &job]).inspect_err(|error| {
        tracing::warn!(target: LOG_TARGET,
            "cannot read the memory limit of Slurm job {job}: {error}; give --resource memory=BYTES"
        );
    });
    memory_bytes(&shown.ok()?, cores)
}

/// Reads the output of `scontrol show job`. To Slurm, 0 means everything.
fn memory_bytes(shown: &str, cores: u32) -> Option<u64> {
    let field = |name: &str| {
        let size = shown.split_whitespace().find_map(|word| word.strip_prefix(name))?;
        Some(format!("{size}iB").parse::<bytesize::ByteSize>().ok()?.0)
    };
    let of_cores = || Some(field("MinMemoryCPU=")?.saturating_mul(cores.into()));
    field("MinMemoryNode=").or_else(of_cores).filter(|bytes| *bytes > 0)
}

fn ask(words: &[&str]) -> anyhow::Result<String> {
    let ended = Command::new("timeout").arg(DEADLINE).args(words).stdin(Stdio::null()).output()?;
    let stderr = String::from_utf8_lossy(&ended.stderr);
    // `timeout` exits with 124 at the deadline.
    ensure!(ended.status.code() != Some(124), "`{}` did not answer within {DEADLINE} s", words[0]);
    let stderr = stderr.trim_start_matches("timeout: ");
    ensure!(ended.status.success(), "`{}` failed ({}): {}", words[0], ended.status, stderr.trim());
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slurm_time_limit_parses_with_hours_and_days() {
        let read = ["0:59", "1:00:00", "2-00:00:01", "UNLIMITED", ""]
            .map(|text| Some(duration(text)?.as_secs()));
        assert_eq!(read, [Some(59), Some(3600), Some(172_801), None, None]);
    }

    #[test]
    fn slurm_job_memory_is_read_per_node_or_per_core() {
        let of = |field| memory_bytes(&format!("JobId=7\n   MinCPUsNode=1 {field} Nice=0"), 4);
        assert_eq!(of("MinMemoryNode=500M"), Some(500 << 20));
        assert_eq!(of("MinMemoryCPU=1.50G"), Some(6 << 30));
        assert_eq!((of("MinMemoryNode=0"), of("")), (None, None));
    }
}
