//! Compares a recomputed value with the lost one.

use serde::{Deserialize, Serialize};

/// A hash of an encoded value, which tells whether a rerun has returned the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueDigest(pub [u8; 16]);

/// Begins a *run report*: bytes at the start of a value that describe the run, such as its duration
/// and log records. Their length follows as a little-endian `u32`. Python's `_run_report.py` writes
/// them.
const RUN_REPORT_MARKER: &[u8] = b"\x93allhands\xf1\x07\xc4B";

/// Only the codec's framing comes before the marker.
const RUN_REPORT_OFFSET_MAX: usize = 32;

fn after_run_report(value: &[u8]) -> Option<&[u8]> {
    let report = (0..=RUN_REPORT_OFFSET_MAX)
        .find_map(|offset| value.get(offset..)?.strip_prefix(RUN_REPORT_MARKER))?;
    let (length, report) = report.split_first_chunk()?;
    report.get(u32::from_le_bytes(*length) as usize..)
}

impl ValueDigest {
    /// Hashes `value` without its run report, which differs in every run.
    pub fn of(value: &[u8]) -> Self {
        let value = after_run_report(value).unwrap_or(value);
        let mut digest = [0; 16];
        digest.copy_from_slice(&blake3::hash(value).as_bytes()[..16]);
        Self(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(report: &[u8], value: &[u8]) -> ValueDigest {
        let length = (report.len() as u32).to_le_bytes();
        ValueDigest::of(&[b"framing", RUN_REPORT_MARKER, &length, report, value].concat())
    }

    #[test]
    fn only_the_run_report_may_differ() {
        assert_eq!(digest(b"1 s", b"value"), digest(b"20 s", b"value"));
        assert_ne!(digest(b"1 s", b"value"), digest(b"1 s", b"other"));
    }
}
