//! The cores and memory that this process may use.
//!
//! Every control group that contains the process sets limits, which the kernel enforces. Slurm may only announce a
//! job's allocation in environment variables.

use std::path::{Path, PathBuf};

use rustix::system::sysinfo;

/// How many cores it may use.
pub fn cores() -> u32 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let cores = u32::try_from(cores).unwrap_or(u32::MAX);
    Allocation::of(variable).cores.map_or(cores, |given| cores.min(given))
}

/// How much memory it may use.
pub fn memory_bytes() -> u64 {
    let machine = sysinfo();
    let all = machine.totalram.saturating_mul(machine.mem_unit.into());
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    let files = limits(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"));
    // A group without a limit has `max`, or a number larger than any machine's memory.
    let limits =
        files.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    limits.chain(Allocation::of(variable).memory_bytes).fold(all, u64::min)
}

/// The allocation of this process's Slurm job.
#[derive(Debug, PartialEq)]
struct Allocation {
    cores: Option<u32>,
    memory_bytes: Option<u64>,
}

impl Allocation {
    fn of(variable: impl Fn(&str) -> Option<u64>) -> Self {
        let cores = variable("SLURM_CPUS_ON_NODE");
        let of_cores = || Some(variable("SLURM_MEM_PER_CPU")?.saturating_mul(cores?));
        let mebibytes = variable("SLURM_MEM_PER_NODE").or_else(of_cores);
        Self {
            cores: cores.and_then(|cores| u32::try_from(cores).ok()),
            memory_bytes: mebibytes.map(|mebibytes| mebibytes.saturating_mul(1 << 20)),
        }
    }
}

/// Reads a positive number. To Slurm, 0 means everything.
fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok().filter(|number| *number > 0)
}

/// The memory limit files of a process's control groups and their ancestors, from its `cgroup` and `mountinfo` in `/proc`.
fn limits(groups: &str, mounts: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for group in groups.lines() {
        let mut parts = group.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (system, file) = match controllers {
            "" => ("cgroup2", "memory.max"),
            "memory" => ("cgroup", "memory.limit_in_bytes"),
            _ => continue,
        };
        let mount = mounts.lines().filter_map(Mount::of).find(|mount| {
            mount.system == system
                && (controllers.is_empty() || mount.options.contains(controllers))
        });
        let Some(mount) = mount else { continue };
        // Groups above the mount's root are not visible.
        let inner = Path::new(path).strip_prefix(mount.root).ok();
        let inner = inner.filter(|inner| !inner.starts_with("..")).unwrap_or_else(|| Path::new(""));
        files.extend(inner.ancestors().map(|group| Path::new(mount.at).join(group).join(file)));
    }
    files
}

/// A line of `mountinfo`.
struct Mount<'a> {
    /// The directory of the file system that is mounted.
    root: &'a str,
    at: &'a str,
    system: &'a str,
    options: &'a str,
}

impl<'a> Mount<'a> {
    fn of(line: &'a str) -> Option<Self> {
        let (mount, system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let mut system = system.split(' ');
        Some(Self {
            root: mount.next()?,
            at: mount.next()?,
            system: system.next()?,
            options: system.nth(1)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str =
        "25 30 0:23 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
    const SPLIT: &str = "36 27 0:32 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
                         40 36 0:36 /docker/1f /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                         41 36 0:37 / /sys/fs/cgroup/devices rw - cgroup cgroup rw,devices\n";

    fn files(groups: &str, mounts: &str) -> Vec<String> {
        limits(groups, mounts).iter().map(|file| file.display().to_string()).collect()
    }

    #[test]
    fn every_enclosing_cgroup_limits_the_process() {
        let unified = [
            "/sys/fs/cgroup/system.slice/allhands.service/memory.max",
            "/sys/fs/cgroup/system.slice/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files("0::/system.slice/allhands.service", UNIFIED), unified);
        let groups = "5:devices:/docker/1f\n4:memory:/docker/1f/job\n0::/\n";
        let split = [
            "/sys/fs/cgroup/memory/job/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
        ];
        assert_eq!(files(groups, SPLIT), split);
        // From another namespace of control groups, and where there are none.
        assert_eq!(files("0::/../other", UNIFIED), ["/sys/fs/cgroup/memory.max"]);
        assert_eq!(files("0::/", ""), [""; 0]);
    }

    #[test]
    fn slurm_variables_give_the_job_resources() {
        let of = |set: &[(&str, u64)]| {
            let set: std::collections::BTreeMap<_, _> = set.iter().copied().collect();
            Allocation::of(|name| set.get(name).copied())
        };
        let node = of(&[("SLURM_CPUS_ON_NODE", 8), ("SLURM_MEM_PER_NODE", 2000)]);
        assert_eq!(node, Allocation { cores: Some(8), memory_bytes: Some(2000 << 20) });
        let each = of(&[("SLURM_CPUS_ON_NODE", 8), ("SLURM_MEM_PER_CPU", 500)]);
        assert_eq!(each.memory_bytes, Some(4000 << 20));
        assert_eq!(of(&[]), Allocation { cores: None, memory_bytes: None });
    }

    #[test]
    fn machine_reports_cores_and_memory() {
        assert!(cores() > 0 && memory_bytes() > 1 << 20);
    }
}
