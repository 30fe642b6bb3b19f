//! Counts how commands end, to decide when `--halt` stops the line and what its exit status is.

use anyhow::ensure;

use crate::args::parallel::{Count, Threshold};
pub(crate) use crate::args::parallel::{Halt, Stop};

/// The exit status for more than 100 failures.
const MANY_FAILURES: u64 = 101;

#[derive(Debug)]
pub(crate) struct Tally {
    halt: Halt,
    total: u64,
    failed: u64,
    succeeded: u64,
    /// Commands that end after the halt do not change the status.
    status_at_halt: Option<u8>,
}

impl Tally {
    pub(crate) fn new(halt: Halt, total: Option<u64>) -> anyhow::Result<Self> {
        ensure!(
            total.is_some() || !matches!(halt, Halt::When { threshold: Threshold::Percent(_), .. }),
            "a percentage in `--halt` needs the number of commands, which a pipe does not tell: \
             give a number, as in `now,fail=3`, or read the values from a file"
        );
        Ok(Self { halt, total: total.unwrap_or(0), failed: 0, succeeded: 0, status_at_halt: None })
    }

    /// Counts a command's last try, given as in the job log: one that timed out has the exit value
    /// -1, and one that a signal ended has 0. Only the command that causes the halt returns `Some`.
    pub(crate) fn record(&mut self, exit: i32, signal: i32) -> Option<Stop> {
        if exit == 0 && signal == 0 {
            self.succeeded += 1;
        } else {
            self.failed += 1;
        }
        let (Halt::When { stop, count, threshold }, None) = (self.halt, self.status_at_halt) else {
            return None;
        };
        let counted = match count {
            Count::Failed => self.failed,
            Count::Succeeded => self.succeeded,
            Count::Ended => self.failed + self.succeeded,
        };
        let is_reached = match threshold {
            Threshold::Commands(commands) => counted >= commands,
            Threshold::Percent(percent) => counted as f64 * 100.0 >= percent * self.total as f64,
        };
        if !is_reached {
            return None;
        }
        self.status_at_halt = Some(match (count, threshold) {
            (Count::Succeeded, _) => 0,
            (_, Threshold::Commands(1)) if exit == 0 && signal != 0 => (128 + signal) as u8,
            (_, Threshold::Commands(1)) => exit as u8,
            _ => self.failures(),
        });
        Some(stop)
    }

    pub(crate) fn exit_status(&self) -> u8 {
        self.status_at_halt.unwrap_or_else(|| self.failures())
    }

    /// Their number, or their percentage if `--halt` has one.
    fn failures(&self) -> u8 {
        let failures = match self.halt {
            Halt::When { threshold: Threshold::Percent(_), .. } => {
                (self.failed * 100).div_ceil(self.total.max(1))
            }
            _ => self.failed,
        };
        failures.min(MANY_FAILURES) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(halt: &str, total: Option<u64>) -> anyhow::Result<Tally> {
        Tally::new(halt.parse().unwrap(), total)
    }

    #[test]
    fn conditions_give_the_halt_and_the_status() {
        use Stop::{Now, Soon};
        for (halt, expected, status) in [
            ("never", None, 3),
            ("0", None, 3),
            ("1", Some((1, Soon)), 3),
            ("2", Some((1, Now)), 3),
            ("-1", Some((2, Soon)), 0),
            ("soon,fail=2", Some((3, Soon)), 2),
            ("now,fail=9", None, 3),
            ("now,fail=30%", Some((3, Now)), 34),
            ("now,fail=90%", None, 50),
            ("now,success=2", Some((4, Now)), 0),
            ("now,success=9", None, 3),
            ("now,success=30%", Some((4, Now)), 0),
            ("now,done=1", Some((1, Now)), 3),
            ("now,done=2", Some((2, Now)), 1),
            ("now,done=50%", Some((3, Now)), 34),
        ] {
            let mut tally = tally(halt, Some(6)).unwrap();
            let exits = (1..).zip([3, 0, 5, 0, 7, 0]);
            let stops = exits.filter_map(|(number, exit)| Some((number, tally.record(exit, 0)?)));
            assert_eq!(Vec::from_iter(stops), Vec::from_iter(expected), "{halt}");
            assert_eq!(tally.exit_status(), status, "{halt}");
        }
    }

    #[test]
    fn signals_and_timeouts_are_failures() {
        for (halt, exit, signal, status) in [("0", 0, 9, 1), ("2", 0, 9, 137), ("2", -1, 15, 255)] {
            let mut tally = tally(halt, None).unwrap();
            tally.record(exit, signal);
            assert_eq!(tally.exit_status(), status);
        }
    }

    #[test]
    fn status_does_not_wrap_around() {
        let mut tally = tally("never", None).unwrap();
        for _ in 0..256 {
            tally.record(1, 0);
        }
        assert_eq!(tally.exit_status(), 101);
    }

    #[test]
    fn percentage_needs_a_total() {
        assert!(tally("now,fail=10%", None).is_err());
    }
}
