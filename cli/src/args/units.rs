//! Parsers for values with units: `NAME=COUNT` of `--resource`, sizes and durations.

use std::str::FromStr;
use std::sync::Once;
use std::time::Duration;

use allhands_common::resources::Resources;
use bytesize::ByteSize;

use crate::output;

/// A resource that a worker offers besides slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Memory, in bytes.
    Memory(u64),
    /// A named resource and its count.
    Counted(String, u32),
}

impl Resource {
    pub(crate) fn apply_to(&self, all: Resources) -> Resources {
        match self {
            Self::Memory(bytes) => all.memory(*bytes),
            Self::Counted(name, count) => all.with(name.clone(), *count),
        }
    }
}

impl FromStr for Resource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hint = "expected NAME=COUNT, as in gpu=1, or memory=BYTES, as in memory=8GiB";
        let (name, amount) = text.split_once('=').ok_or(hint)?;
        let none = "the count must be at least 1: omit the resource if there is none";
        let given = match name {
            "" => return Err(hint),
            "cpus" | "slots" => return Err("use --slots to set how many tasks run at once"),
            "memory" => parse_bytes(amount).map(Self::Memory),
            name => amount.parse().ok().map(|count| Self::Counted(name.into(), count)),
        };
        match given.ok_or(hint)? {
            Self::Memory(0) | Self::Counted(_, 0) => Err(none),
            // Slurm reads a bare number as MB, so its users may forget the unit.
            Self::Memory(bytes) if bytes < 1 << 20 => {
                static UNIT_WARNING: Once = Once::new();
                UNIT_WARNING.call_once(|| {
                    output::notice(format_args!(
                        "warning: `{text}` is less than 1 MiB, and a bare number means bytes: give \
                         a unit, as in memory=16000MB or memory=8GiB"
                    ));
                });
                Ok(Self::Memory(bytes))
            }
            given => Ok(given),
        }
    }
}

/// Parses a size above zero, as for `--store-bytes`.
pub(super) fn parse_nonzero_bytes(text: &str) -> Result<u64, &'static str> {
    let hint = "expected a size above 0, as in 40GiB (40 * 2^30) or 40GB (40 * 10^9)";
    parse_bytes(text).filter(|bytes| *bytes > 0).ok_or(hint)
}

/// Parses a duration such as `30s`, `1.5h` or `7d`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    // Warn only once, since flags are parsed several times. The warning is printed directly,
    // because logging is not set up yet.
    static MONTHS_WARNING: Once = Once::new();
    let time = humantime::parse_duration(text)
        .map_err(|_| "expected a time as in 30s, 15min, 1.5h or 7d")?;
    if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        MONTHS_WARNING.call_once(|| {
            output::notice(format_args!(
                "warning: the M in `{text}` means months: write `min` for minutes, or `months`"
            ));
        });
    }
    Ok(time)
}

/// Parses a duration of at least one second.
pub(super) fn parse_nonzero_duration(text: &str) -> Result<Duration, &'static str> {
    Some(parse_duration(text)?)
        .filter(|time| time.as_secs() > 0)
        .ok_or("expected a duration of at least 1s")
}

/// Parses a size. `ByteSize` saturates on overflow, so `u64::MAX` is rejected.
fn parse_bytes(text: &str) -> Option<u64> {
    text.parse::<ByteSize>().ok().map(|size| size.0).filter(|bytes| *bytes < u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_in_common_notations() {
        assert_eq!(
            (parse_nonzero_bytes("40GiB"), parse_nonzero_bytes("40 GiB")),
            (Ok(40 << 30), Ok(40 << 30))
        );
        assert_eq!(
            (parse_nonzero_bytes("40GB"), parse_nonzero_bytes("40G")),
            (Ok(40_000_000_000), Ok(40_000_000_000))
        );
        assert!(
            ["", "0", "GiB", "99999999999TiB"].map(parse_nonzero_bytes).iter().all(Result::is_err)
        );
    }

    #[test]
    fn duration_requires_a_unit() {
        assert_eq!(parse_duration("12h"), Ok(Duration::from_secs(12 * 3600)));
        assert_eq!(parse_duration("1.5h"), Ok(Duration::from_secs(5400)));
        assert_eq!(
            (parse_duration("15m"), parse_duration("1w")),
            (parse_duration("15min"), parse_duration("7d"))
        );
        assert!(
            ["12", "h", "-1s", "99999999999999999999d"]
                .map(parse_duration)
                .iter()
                .all(Result::is_err)
        );
    }

    #[test]
    fn memory_parses_as_bytes_and_other_resources_as_counts() {
        assert_eq!("memory=2GiB".parse(), Ok(Resource::Memory(2 << 30)));
        assert_eq!("memory=1048576".parse(), Ok(Resource::Memory(1 << 20)));
        assert_eq!("memory=16000".parse(), Ok(Resource::Memory(16_000)));
        assert_eq!("memory=2GB".parse(), Ok(Resource::Memory(2_000_000_000)));
        assert_eq!("gpu=2".parse(), Ok(Resource::Counted("gpu".into(), 2)));
        for hint in ["gpu", "=1", "gpu=many", "memory=much", "cpus=4", "gpu=0", "memory=0"] {
            assert!(hint.parse::<Resource>().is_err(), "{hint}");
        }
    }
}
