//! Reads information about processes and the kernel from `/proc`. Functions return nothing if the
//! process has ended, or access is denied.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Pid, Signal, test_kill_process};

/// A path to this process's executable, which works even after a rebuild has replaced the file.
pub const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// Reads a file below `/proc`. Invalid UTF-8, which process names and paths may contain, is
/// replaced.
pub(crate) fn read_text(file: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&read(file)?).into_owned())
}

/// These files claim to be empty, so `fs::read` would begin with reads of a few bytes.
fn read(file: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(8 << 10);
    let mut file = File::open(format!("/proc/{file}")).ok()?.take(u64::MAX);
    file.read_to_end(&mut bytes).ok().map(|_| bytes)
}

/// The ids that a directory below `/proc` lists.
pub(crate) fn list_ids(directory: &str) -> Option<Vec<i32>> {
    let entries = fs::read_dir(format!("/proc/{directory}")).ok()?.flatten();
    Some(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// The ids of all processes.
pub fn processes() -> Option<Vec<i32>> {
    list_ids("")
}

/// The id of the process or thread that was started last.
pub fn last_pid() -> Option<i32> {
    read_text("loadavg")?.split_whitespace().last()?.parse().ok()
}

/// The kernel's random id of this boot, or an empty string if it is unavailable.
pub fn boot_id() -> String {
    read_text("sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Two processes of one boot that agree on this also agree on the ids of processes.
pub fn pid_namespace() -> Option<u64> {
    rustix::fs::stat("/proc/self/ns/pid").ok().map(|stat| stat.st_ino)
}

/// The lowest port of the kernel's range for ephemeral ports.
pub fn first_ephemeral_port() -> Option<u16> {
    read_text("sys/net/ipv4/ip_local_port_range")?.split_whitespace().next()?.parse().ok()
}

/// The user ids and the group ids that exist in this process's user namespace. `None` if the kernel
/// has no such namespaces.
pub fn mapped_uids_and_gids() -> Option<[Vec<Range<u64>>; 2]> {
    let range = |line: &str| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u64>().ok());
        let first = numbers.next()??;
        Some(first..first + numbers.nth(1)??)
    };
    let read = |file| Some(read_text(file)?.lines().filter_map(range).collect());
    Some([read("self/uid_map")?, read("self/gid_map")?])
}

/// The path of an open file in `/proc/self/fd`, which is a link to the file.
pub fn descriptor_path(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The executable of a process.
pub fn executable(process: i32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/exe")).ok()
}

/// The environment variables with which a process was started, each ended by a zero byte.
pub fn initial_environment(process: i32) -> Vec<u8> {
    fs::read(format!("/proc/{process}/environ")).unwrap_or_default()
}

/// Opens `/proc/PID/status`. The open file can be read repeatedly, and never describes a later
/// process with the same id.
pub fn open_status_file(process: i32) -> Option<File> {
    File::open(format!("/proc/{process}/status")).ok()
}

/// Adds `by` to this process's `oom_score_adj`. To the OOM killer, each unit counts as a thousandth
/// of the machine's memory.
pub fn raise_oom_score(by: i32) {
    let own = read_text("self/oom_score_adj").and_then(|text| text.trim().parse().ok());
    _ = fs::write("/proc/self/oom_score_adj", (own.unwrap_or(0) + by).min(1000).to_string());
}

/// The fields of a `stat` file, starting at field `number` as proc(5) counts them.
fn stat_fields_from(stat: &str, number: usize) -> Option<impl Iterator<Item = &str>> {
    // The second field is the process's name, which may contain spaces and parentheses.
    Some(stat.rsplit_once(") ")?.1.split(' ').skip(number - 3))
}

/// Whether all threads of a process have exited. It may not have been reaped yet.
pub fn has_exited(process: Pid) -> bool {
    let Some(stat) = read_text(&format!("{process}/stat")) else {
        return test_kill_process(process) == Err(Errno::SRCH);
    };
    let [state, threads] = [3, 20].map(|number| stat_fields_from(&stat, number)?.next());
    state == Some("Z") && threads == Some("1")
}

/// Whether a thread of a process computes, or waits for a processor or a disk.
pub fn is_busy(process: i32) -> bool {
    list_ids(&format!("{process}/task")).into_iter().flatten().any(|thread| {
        let stat = read_text(&format!("{process}/task/{thread}/stat")).unwrap_or_default();
        matches!(stat_fields_from(&stat, 3).and_then(|mut fields| fields.next()), Some("R" | "D"))
    })
}

/// Whether this process ignores a signal, as `nohup` makes it.
pub fn ignores(signal: Signal) -> bool {
    let status = read_text("self/status").unwrap_or_default();
    let digits = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 << (signal.as_raw() - 1) != 0)
}

/// The addresses from the start of this executable's data to the start of the heap.
pub(crate) fn static_data_range() -> Option<Range<u64>> {
    let stat = read_text("self/stat")?;
    let mut fields = stat_fields_from(&stat, 45)?;
    Some(fields.next()?.parse().ok()?..fields.nth(1)?.parse().ok()?)
}

/// The address range of the environment strings with which this process was started.
pub(crate) fn environment_range() -> Option<Range<usize>> {
    let stat = read_text("self/stat")?;
    let mut fields = stat_fields_from(&stat, 50)?;
    Some(fields.next()?.parse().ok()?..fields.next()?.parse().ok()?)
}

/// The address at which the main thread's stack begins, and the range of the command line's
/// strings.
pub(crate) fn stack_start_and_argument_range() -> Option<(usize, Range<usize>)> {
    let stat = read_text("self/stat")?;
    let field = |number| stat_fields_from(&stat, number)?.next()?.parse().ok();
    Some((field(28)?, field(48)?..field(49)?))
}

/// Whether this process has used the page at `address`, which is then present or swapped out.
pub(crate) fn is_page_touched(address: usize) -> Option<bool> {
    static PAGE_MAP: OnceLock<Option<File>> = OnceLock::new();
    let page_map = PAGE_MAP.get_or_init(|| File::open("/proc/self/pagemap").ok()).as_ref()?;

    let mut entry = [0; 8];
    let offset = address / page_size() * entry.len();
    page_map.read_exact_at(&mut entry, offset as u64).ok()?;
    Some(u64::from_le_bytes(entry) >> 62 != 0)
}

/// The devices and inodes of the files that this process has open for writing.
pub fn files_open_for_writing() -> Vec<(u64, u64)> {
    writable_files("self", |_| true)
}

/// The same for this process's logs: its standard streams, and the files that it appends to.
pub fn log_files() -> Vec<(u64, u64)> {
    writable_files("self", |it| it == "1" || it == "2" || appends("self", it))
}

/// The same for the files that `process` can overwrite: through a descriptor that does not append,
/// or through a memory map.
pub fn files_open_for_overwriting(process: i32) -> Vec<(u64, u64)> {
    let process = process.to_string();
    let mut files = writable_files(&process, |descriptor| !appends(&process, descriptor));
    let mapped = writable_maps(&process).into_iter().filter_map(|path| path.metadata().ok());
    files.extend(mapped.map(|stat| (stat.dev(), stat.ino())));
    files
}

fn appends(process: &str, descriptor: &OsStr) -> bool {
    let flags = || {
        let info = read_text(&format!("{process}/fdinfo/{}", descriptor.display()))?;
        let octal = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        u32::from_str_radix(octal.trim(), 8).ok().map(OFlags::from_bits_retain)
    };
    flags().is_some_and(|it| it.contains(OFlags::APPEND))
}

fn writable_files(process: &str, is_wanted: impl Fn(&OsStr) -> bool) -> Vec<(u64, u64)> {
    let links = writable_descriptors(process).filter(|link| is_wanted(&link.file_name()));
    let files = links.filter_map(|link| fs::metadata(link.path()).ok());
    files.map(|stat| (stat.dev(), stat.ino())).collect()
}

fn writable_descriptors(process: &str) -> impl Iterator<Item = fs::DirEntry> {
    let links = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    // The mode of the link tells how its file was opened.
    links.filter(|link| link.metadata().is_ok_and(|stat| stat.mode() & 0o200 != 0))
}

/// The files that `process` can change through a descriptor or a memory map.
pub(crate) fn paths_open_for_writing(process: &str) -> Vec<PathBuf> {
    let open = writable_descriptors(process).filter_map(|link| link.path().read_link().ok());
    open.chain(writable_maps(process)).collect()
}

/// The files that this process can change through a memory map.
pub fn files_mapped_for_writing() -> Vec<PathBuf> {
    // A program asks before each call, and printing its maps takes up to a millisecond.
    crate::maps::query_writable().unwrap_or_else(|_| writable_maps("self"))
}

fn writable_maps(process: &str) -> Vec<PathBuf> {
    let maps = read(&format!("{process}/maps")).unwrap_or_default();
    let path = |line: &[u8]| {
        let mut fields = line.splitn(6, |byte| *byte == b' ');
        fields.nth(1).filter(|flags| matches!(flags, [_, b'w', _, b's']))?;
        Some(OsStr::from_bytes(fields.nth(3)?.trim_ascii_start()).into())
    };
    maps.split(|byte| *byte == b'\n').filter_map(path).collect()
}

/// The children of `ancestor`, their children, and so on. Each comes after its parent.
pub fn descendants(ancestor: i32) -> Vec<i32> {
    let all = processes().into_iter().flatten();
    let mut others: Vec<_> = all.filter_map(|id| Some((id, Stat::read(id)?.parent_pid))).collect();

    let mut found = Vec::new();
    let mut parents = vec![ancestor];
    while let Some(parent) = parents.pop() {
        for (child, _) in others.extract_if(.., |(_, its_parent)| *its_parent == parent) {
            found.push(child);
            parents.push(child);
        }
    }
    found
}

/// The name of a process, which has none of its arguments.
pub fn name(process: i32) -> Option<String> {
    Some(read_text(&format!("{process}/comm"))?.trim_end().into())
}

/// The name of this thread, followed by zeros. This does not allocate.
pub fn thread_name() -> [u8; 16] {
    use rustix::fs::{Mode, OFlags, open};

    let mut name = [0; 16];
    let file = open(c"/proc/thread-self/comm", OFlags::CLOEXEC, Mode::empty());
    _ = file.and_then(|file| rustix::io::read(file, &mut name));
    name
}

/// This process's umask. The system call can only read it by changing it.
pub fn umask() -> Option<u32> {
    let status = read_text("self/status")?;
    let octal = status.lines().find_map(|line| line.strip_prefix("Umask:"))?;
    u32::from_str_radix(octal.trim(), 8).ok()
}

/// Some fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
pub struct Stat {
    pub parent_pid: i32,
    pub process_group: i32,
    /// The process's CPU time, including that of its reaped children.
    pub cpu_us: u64,
}

impl Stat {
    pub fn read(process: i32) -> Option<Self> {
        Self::parse(&read_text(&format!("{process}/stat"))?)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut fields = stat_fields_from(text, 4)?;
        let parent_pid = fields.next()?.parse().ok()?;
        let process_group = fields.next()?.parse().ok()?;
        let ticks: u64 = fields.skip(8).take(4).filter_map(|field| field.parse::<u64>().ok()).sum();
        Some(Self {
            parent_pid,
            process_group,
            cpu_us: ticks * 1_000_000 / clock_ticks_per_second(),
        })
    }
}

/// A process's resident memory, excluding file-backed and shared pages. gVisor does not tell these
/// apart, so a shared array counts there for each process that has read it.
pub fn private_bytes(process: i32) -> Option<u64> {
    let text = read_text(&format!("{process}/statm"))?;
    let mut pages = text.split(' ').skip(1).map(|field| field.parse::<u64>().ok());
    Some(pages.next()??.saturating_sub(pages.next()??) * page_size() as u64)
}

/// Like [`private_bytes`], but a page that forked processes share is divided among them (PSS). This
/// is slow, because the kernel walks all pages.
pub fn proportional_bytes(process: i32) -> Option<u64> {
    let text = read_text(&format!("{process}/smaps_rollup"))?;
    Some(crate::machine::parse_field(&text, "Pss_Anon:")? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_correctly_when_the_process_name_has_parentheses() {
        let stat = Stat::parse("7 (a) b) S 5 6 6 0 -1 0 1 2 3 4 100 50 30 20 20 0 1").unwrap();
        let cpu_us = 200 * 1_000_000 / clock_ticks_per_second();
        assert_eq!(stat, Stat { parent_pid: 5, process_group: 6, cpu_us });
    }
}
