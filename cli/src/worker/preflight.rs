//! Startup checks for conditions under which a worker's tasks would fail, or escape its control.

use std::ops::{Range, RangeInclusive};
use std::path::Path;

use allhands_os::proc;
use anyhow::ensure;
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::thread::{CapabilitySet, capabilities};

/// Rejects a `--dir` whose `programs` directory is on a file system that is mounted `noexec`.
pub(super) fn check_exec_allowed(programs: &Path) -> anyhow::Result<()> {
    // The directory may not exist yet, so check its nearest existing ancestor.
    let programs = std::path::absolute(programs)?;
    let disk = programs.ancestors().find_map(|directory| statvfs(directory).ok());
    ensure!(
        !disk.is_some_and(|disk| disk.f_flag.contains(StatVfsMountFlags::NOEXEC)),
        "cannot run programs in {}: its file system is mounted noexec; give another --dir",
        programs.display()
    );
    Ok(())
}

/// Checks that the worker can switch to the ids in `users` and `groups`, and inspect those users'
/// processes. `flag` is the flag to name in messages.
pub(super) fn check_user_ids(
    flag: &str,
    [users, groups]: [RangeInclusive<u32>; 2],
) -> anyhow::Result<()> {
    let is_other = *users.end() != rustix::process::geteuid().as_raw();
    for (wanted, mapped) in
        [users, groups].iter().zip(proc::mapped_uids_and_gids().into_iter().flatten())
    {
        let Some(unmapped) = unmapped_ids(wanted, &mapped) else { continue };
        let has: Vec<_> =
            mapped.iter().map(|ids| format!("{}-{}", ids.start, ids.end - 1)).collect();
        let cause = format!(
            "the worker's user namespace, as of a rootless container, has only the ids {}; choose among those",
            has.join(", ")
        );
        ensure!(unmapped == UnmappedIds::Some, "cannot use {flag}: {cause}");
        tracing::warn!("with this {flag}, the tasks of some identities will fail: {cause}");
        break;
    }
    let lacks_ptrace =
        |own: rustix::thread::CapabilitySets| !own.effective.contains(CapabilitySet::SYS_PTRACE);
    if is_other && capabilities(None).is_ok_and(lacks_ptrace) {
        tracing::warn!(
            "the worker lacks CAP_SYS_PTRACE, so with {flag} the daemons of a cancelled task survive, and memory that forks \
             share counts for each; add it to CapabilityBoundingSet= of its unit, or use `docker run --cap-add SYS_PTRACE`"
        );
    }
    Ok(())
}

#[derive(Debug, PartialEq)]
enum UnmappedIds {
    Some,
    All,
}

/// Reports whether some or all of the `wanted` ids lie outside the `mapped` ranges. The kernel
/// guarantees that mapped ranges do not overlap.
fn unmapped_ids(wanted: &RangeInclusive<u32>, mapped: &[Range<u64>]) -> Option<UnmappedIds> {
    let start = u64::from(*wanted.start());
    let end = u64::from(*wanted.end()) + 1;
    match mapped.iter().map(|ids| ids.end.min(end).saturating_sub(ids.start.max(start))).sum() {
        0u64 => Some(UnmappedIds::All),
        count => (count < end - start).then_some(UnmappedIds::Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_of_ids_may_span_several_mappings() {
        let lacks = [0..=65_536, 60_000..=65_537, 65_537..=79_999]
            .map(|ids| unmapped_ids(&ids, &[0..1, 1..65_537]));
        assert_eq!(lacks, [None, Some(UnmappedIds::Some), Some(UnmappedIds::All)]);
    }
}
