//! The value of `--jobs`.

use std::str::FromStr;

use super::parse_decimal;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Jobs {
    Unlimited,
    Exactly(u32),
    /// So many more than there are cores, or fewer.
    Relative(i32),
    PercentOfCores(f64),
}

impl Jobs {
    /// How many commands may run at once, which is at least one. `None` is no limit.
    pub(crate) fn limit(self, cores: u32) -> Option<u32> {
        let limit = match self {
            Self::Unlimited => return None,
            Self::Exactly(count) => count,
            Self::Relative(difference) => cores.saturating_add_signed(difference),
            Self::PercentOfCores(percent) => (f64::from(cores) * percent / 100.0).ceil() as u32,
        };
        Some(limit.max(1))
    }
}

impl FromStr for Jobs {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let jobs = if let Some(percent) = text.strip_suffix('%') {
            parse_decimal(percent).filter(|&percent| percent > 0.0).map(Self::PercentOfCores)
        } else if text.starts_with(['+', '-']) {
            text.parse().ok().map(Self::Relative)
        } else {
            text.parse().ok().map(|count| match count {
                0 => Self::Unlimited,
                count => Self::Exactly(count),
            })
        };
        jobs.ok_or("expected a number, or one relative to the cores, as in +1, -1 or 50%")
    }
}
