//! What `/proc` says about one process.

use std::fs;

use rustix::param::{clock_ticks_per_second, page_size};

/// Some fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq)]
pub(super) struct Stat {
    pub(super) parent: i32,
    pub(super) group: i32,
    /// With that of the children which it has waited for.
    pub(super) cpu_us: u64,
}

impl Stat {
    pub(super) fn of(process: i32) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{process}/stat")).ok()?))
    }

    fn parse(text: &str) -> Option<Self> {
        // The process's name comes before, and may contain anything.
        let mut fields = text.rsplit_once(") ")?.1.split(' ').skip(1);
        let (parent, group) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let ticks: u64 = fields.skip(8).take(4).filter_map(|field| field.parse::<u64>().ok()).sum();
        Some(Self { parent, group, cpu_us: ticks * 1_000_000 / clock_ticks_per_second() })
    }
}

/// The resident memory that is neither a file's nor shared memory.
pub(super) fn private_bytes(process: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/statm")).ok()?;
    let mut pages = text.split(' ').skip(1).map(|field| field.parse::<u64>().ok());
    Some(pages.next()??.saturating_sub(pages.next()??) * page_size() as u64)
}

/// Like [`private_bytes`], with pages divided among the forks that share them. The kernel walks all pages for it.
pub(super) fn share_bytes(process: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/smaps_rollup")).ok()?;
    Some(allhands_os::machine::field(&text, "Pss_Anon:")? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_correctly_when_the_process_name_has_parentheses() {
        let stat = Stat::parse("7 (a) b) S 5 6 6 0 -1 0 1 2 3 4 100 50 30 20 20 0 1").unwrap();
        let cpu_us = 200 * 1_000_000 / clock_ticks_per_second();
        assert_eq!(stat, Stat { parent: 5, group: 6, cpu_us });
    }
}
