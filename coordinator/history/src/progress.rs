//! Estimates a job's remaining time and describes how its program has ended. The command line and
//! the dashboard share this code.

use allhands_common::wire::history::Summary;
use allhands_common::wire::report::Exit;

/// Estimates the microseconds until a running job ends, from its pace so far. `None` if the total
/// or the pace is unknown, or if a straggler has already run for longer than the estimate.
pub fn remaining_us(job: &Summary, now_ms: u64) -> Option<u64> {
    let ended = job.counts.ended();
    let left = job.total_tasks()?.saturating_sub(ended);
    let us = (job.duration_ms(now_ms) * 1000) as f64 * left as f64 / ended as f64;
    let is_implausible = us < job.report.stalled_ms as f64 * 1000.0;
    (job.state() == "running" && ended > 0 && left > 0 && !is_implausible).then_some(us as u64)
}

/// Describes how a job's program failed or disconnected, possibly in several lines. `None` if it
/// did neither.
pub fn exit_text(job: &Summary) -> Option<String> {
    Some(match job.report.exit.as_ref()? {
        Exit::Succeeded => return None,
        Exit::Failed(sentence) => {
            let mut letters = sentence.chars();
            letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
        }
        Exit::Interrupted => "The program was interrupted.".into(),
        Exit::Lost if job.ended_ms.is_none() => {
            "The program is not connected. The job ends unless the program reconnects in time."
                .into()
        }
        Exit::Lost => {
            "The program disconnected without notice: it may have been killed or cut off.".into()
        }
    })
}

#[cfg(test)]
mod tests {
    use allhands_common::wire::history::Counts;
    use allhands_common::wire::report::Report;

    use super::*;

    fn job(total_tasks: Option<u64>, exit: Option<Exit>) -> Summary {
        let counts = Counts { tasks: 139, done: 99, failed: 1, ..Counts::default() };
        Summary {
            counts,
            report: Report { total_tasks, exit, ..Report::default() },
            ..Summary::default()
        }
    }

    #[test]
    fn time_left_is_estimated_only_with_a_known_task_count_and_a_connected_program() {
        assert_eq!(remaining_us(&job(Some(5000), None), 1000), Some(49_000_000));
        assert_eq!(remaining_us(&job(None, None), 1000), None);
        assert_eq!(remaining_us(&job(Some(5000), Some(Exit::Lost)), 1000), None);
        let mut stuck = job(Some(101), None);
        stuck.report.stalled_ms = 3000;
        assert_eq!(remaining_us(&stuck, 4000), None);
    }

    #[test]
    fn failure_is_shown_as_a_sentence() {
        let text = |why: &str| exit_text(&job(None, Some(Exit::Failed(why.into())))).unwrap();
        assert_eq!(text("the program raised KeyError"), "The program raised KeyError");
        assert_eq!(text("these files are lost: a"), "These files are lost: a");
    }

    #[test]
    fn job_state_shows_how_the_program_ended() {
        let state = |exit| {
            let counts = Counts { tasks: 2, done: 1, failed: 1, ..Counts::default() };
            Summary { ended_ms: Some(1), counts, ..job(None, exit) }.state()
        };
        let exits = [Exit::Succeeded, Exit::Failed("why".into()), Exit::Interrupted, Exit::Lost];
        assert_eq!(exits.map(Some).map(state), ["done", "failed", "interrupted", "lost"]);
        assert_eq!(state(None), "failed");
        assert_eq!(job(None, Some(Exit::Lost)).state(), "disconnected");
    }
}
