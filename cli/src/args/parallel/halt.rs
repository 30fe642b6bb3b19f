//! The value of `--halt`.

use std::str::FromStr;

use super::parse_decimal;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Halt {
    Never,
    When { stop: Stop, count: Count, threshold: Threshold },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Running commands are killed.
    Now,
    /// Running commands end by themselves, and no other starts.
    Soon,
}

/// The commands that count towards the threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Count {
    Failed,
    Succeeded,
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Threshold {
    Commands(u64),
    Percent(f64),
}

impl Halt {
    pub(crate) fn is_never(&self) -> bool {
        *self == Self::Never
    }
}

impl FromStr for Halt {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hint = "expected `never`, or `now` or `soon` with one of fail=N, success=N and done=N, \
                    as in now,fail=1 or soon,fail=20%";
        // Scripts still carry the older forms, which are bare numbers.
        let (stop, condition) = match text {
            "never" | "0" => return Ok(Self::Never),
            "1" => ("soon", "fail=1"),
            "2" => ("now", "fail=1"),
            "-1" => ("soon", "success=1"),
            "-2" => ("now", "success=1"),
            _ => text.split_once(',').ok_or(hint)?,
        };
        let (count, threshold) = condition.split_once('=').ok_or(hint)?;
        let count = match count {
            "fail" => Count::Failed,
            "success" => Count::Succeeded,
            "done" => Count::Ended,
            _ => return Err(hint),
        };
        let threshold = match threshold.strip_suffix('%') {
            Some(percent) => Threshold::Percent(parse_decimal(percent).ok_or(hint)?),
            None => Threshold::Commands(threshold.parse().map_err(|_| hint)?),
        };
        if matches!(threshold, Threshold::Commands(0) | Threshold::Percent(0.0)) {
            return Err("the number must be more than 0: to run all commands, use `--halt never`");
        }
        match stop {
            "never" => Ok(Self::Never),
            "now" => Ok(Self::When { stop: Stop::Now, count, threshold }),
            "soon" => Ok(Self::When { stop: Stop::Soon, count, threshold }),
            _ => Err(hint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unclear_conditions_are_refused() {
        for text in ["", "3", "now", "fail=1", "now,fail=0", "now,fail=0.3", "now,fail=1,done=2"] {
            assert!(text.parse::<Halt>().is_err(), "{text}");
        }
    }
}
