//! `allhands job ID --timeline`: one row per attempt, with a bar that shows its states over time.

use std::fmt::{self, Display};

use allhands_common::wire::admin::BatchPrefix;
use allhands_common::wire::history::Span;
use allhands_history::formatting::duration;
use allhands_history::phase::{Bar, Phase, phase_bars};
use allhands_history::{Run, State};

use super::record::{Record, is_waiting};
use crate::output::printable;

/// The least width of a bar, however narrow the terminal.
const BAR_COLUMNS_MIN: usize = 20;

/// Longer function names are truncated.
const FUNCTION_COLUMNS_MAX: usize = 28;

/// How many digits of a batch's id are shown. The other commands accept an id of this length.
const BATCH_ID_DIGITS: usize = 2 * size_of::<BatchPrefix>();

const WAITING_GLYPH: char = '·';
const QUEUED_GLYPH: char = '░';
const RUNNING_GLYPH: char = '█';
const BLOCKED_GLYPH: char = '▒';

/// Displays the last `max_rows` rows of a record, below its program if it has one. Lines are at
/// most `max_columns` wide, unless that would leave too little room for the bar.
#[derive(Debug)]
pub(crate) struct Timeline<'a> {
    pub(crate) record: &'a Record,
    pub(crate) max_columns: usize,
    pub(crate) max_rows: usize,
}

impl Display for Timeline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { run, dropped_attempts, omitted_waiting, .. } = self.record;
        let job = run.summary.job;
        let (program, all): (Vec<_>, Vec<_>) =
            self.record.ordered_spans().into_iter().partition(|span| run.is_program(span));
        writeln!(
            f,
            "job {job}  {WAITING_GLYPH} not ready to start  {QUEUED_GLYPH} queued  {RUNNING_GLYPH} runs  {BLOCKED_GLYPH} paused for another task"
        )?;
        if all.is_empty() && program.is_empty() {
            return writeln!(f, "no task attempts are recorded");
        }
        let hidden = all.len().saturating_sub(self.max_rows);
        let shown = [&program, &all[hidden..]].concat();
        // The program spans the whole job, of which the latest rows may be a small part.
        let scaled = if hidden == 0 { &shown } else { &all[hidden..] };
        let start_us =
            scaled.iter().map(|row| row.stretch.submitted_at.0).min().unwrap_or(run.end_us);
        let ends = scaled.iter().map(|row| row.stretch.finished_at.map_or(run.end_us, |at| at.0));
        let end = ends.max().unwrap_or(run.end_us);
        let cells: Vec<_> = shown.iter().map(|row| label_cells(run, row)).collect();
        let widths: [usize; 4] = std::array::from_fn(|column| {
            cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
        });
        let label = widths.iter().sum::<usize>() + 2 * widths.len();
        let bar = self.max_columns.saturating_sub(label).max(BAR_COLUMNS_MIN);
        let scale = TimeScale { start_us, end_us: end.max(start_us + 1), columns: bar };
        let span = duration(end - start_us);
        writeln!(f, "{:label$}0{span:>1$}", "", bar.saturating_sub(1))?;
        for (row, cells) in shown.iter().zip(&cells) {
            for (cell, width) in cells.iter().zip(widths) {
                write!(f, "{cell:<width$}  ")?;
            }
            writeln!(f, "{}", scale.draw_bar(run, row).trim_end())?;
        }
        let earlier = *dropped_attempts + hidden as u64;
        if earlier > 0 {
            let attempts = all.iter().filter(|row| !is_waiting(row)).count();
            writeln!(
                f,
                "{earlier} earlier rows are not shown; the job's record has {attempts} task \
                 attempts in total"
            )?;
        }
        if *omitted_waiting > 0 {
            writeln!(f, "{omitted_waiting} more rows of waiting tasks are not shown")?;
        }
        Ok(())
    }
}

/// The text columns of a row: task, function, worker and state.
fn label_cells(run: &Run, span: &Span) -> [String; 4] {
    let stretch = &span.stretch;
    let range = span.stretch.range;
    let batch = &stretch.batch.to_string()[..BATCH_ID_DIGITS];
    let (task, many) = match range.len() {
        _ if run.is_program(span) => ("program".into(), String::new()),
        1 => (format!("{batch}:{}", range.start), String::new()),
        tasks => (format!("{batch}:{}..{}", range.start, range.end), format!(" ×{tasks}")),
    };
    let function = format!("{:.FUNCTION_COLUMNS_MAX$}{many}", run.function_path(span));
    let worker = stretch.attempt.map_or_else(|| "-".into(), |(_, worker)| run.worker_name(worker));
    let state = match State::from_stretch(stretch) {
        // Its task succeeds whatever the program's status.
        State::Done if run.is_program(span) => "ended".into(),
        State::Failed if range.len() > 1 => format!("{} failed", stretch.failed_tasks),
        State::Round if range.len() > 1 => format!("{} rounds", stretch.finished_rounds),
        state => state.text().to_owned(),
    };
    [task, function, worker, state].map(|cell| printable(&cell).into_owned())
}

/// Maps times to the columns of a bar.
struct TimeScale {
    start_us: u64,
    end_us: u64,
    columns: usize,
}

impl TimeScale {
    /// Returns the column for the time `at`. The result is rounded down unless `round_up` is set.
    fn column(&self, at: u64, round_up: bool) -> usize {
        let past = u128::from(at.saturating_sub(self.start_us));
        let whole = u128::from(self.end_us - self.start_us);
        let scaled = past * self.columns as u128;
        let column = if round_up { scaled.div_ceil(whole) } else { scaled / whole };
        usize::try_from(column).unwrap_or(self.columns).min(self.columns)
    }

    /// Draws a span's phases. A span that has started gets at least one column of `RUNNING_GLYPH`.
    fn draw_bar(&self, run: &Run, span: &Span) -> String {
        let mut bar = vec![' '; self.columns];
        let mut fill = |from: usize, to: usize, sign| bar[from.min(to)..to].fill(sign);
        for Bar { phase, interval, .. } in phase_bars(run, span) {
            let sign = match phase {
                Phase::Waiting | Phase::Delayed => WAITING_GLYPH,
                Phase::Queued(_) | Phase::Assigned => QUEUED_GLYPH,
                _ => RUNNING_GLYPH,
            };
            fill(self.column(interval.start, false), self.column(interval.end, true), sign);
            // A pause is rounded inwards, so that a short running phase between two pauses stays
            // visible.
            if phase == Phase::Blocked {
                fill(
                    self.column(interval.start, true),
                    self.column(interval.end, false),
                    BLOCKED_GLYPH,
                );
            }
        }
        if let Some(started) = span.stretch.started_at.filter(|_| !bar.contains(&RUNNING_GLYPH)) {
            bar[self.column(started.0, false).min(self.columns - 1)] = RUNNING_GLYPH;
        }
        bar.into_iter().collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use allhands_common::execution::{Dependency, DependencyKind};
    use allhands_common::id::{AttemptId, BatchId, JobId, TaskId, Term, WorkerId};
    use allhands_common::range::TaskRange;
    use allhands_common::wire::admin::ProgramDetails;
    use allhands_common::wire::history::Details;
    use allhands_common::wire::record::{EndReason, Moment, Page, PageBatch, Pause, Stretch};

    use super::*;

    pub(in crate::query) const PARENT: TaskId = TaskId { batch: BatchId([0xaa; 16]), index: 0 };

    fn stretch(batch: u8, range: TaskRange, submitted: u64) -> Stretch {
        Stretch::new(BatchId([batch; 16]), range, Moment(submitted))
    }

    /// A record with a parent that waited for its child, a range in which some tasks failed, and a
    /// task that depends on that range.
    pub(in crate::query) fn sample_record() -> Record {
        let one = TaskRange::new(0, 1);
        let by = |number| Some((AttemptId { term: Term(1), number }, WorkerId(7)));
        let target = TaskId { batch: BatchId([0xbb; 16]), index: 4 };
        let parent = Stretch {
            attempt: by(0),
            assigned_at: Some(Moment(1000)),
            started_at: Some(Moment(2000)),
            pauses: vec![Pause {
                awaited: vec![TaskId { batch: BatchId([0xcc; 16]), index: 0 }],
                omitted: 0,
                since: Moment(4000),
                until: Some(Moment(8000)),
            }],
            finished_at: Some(Moment(10_000)),
            end_reason: Some(EndReason::Ran),
            ..stretch(0xaa, one, 1000)
        };
        let range = Stretch {
            attempt: by(1),
            assigned_at: Some(Moment(3000)),
            started_at: Some(Moment(5000)),
            finished_at: Some(Moment(6000)),
            end_reason: Some(EndReason::Ran),
            failed_tasks: 2,
            ..stretch(0xbb, TaskRange::new(0, 8), 1000)
        };
        let named = Dependency { dependent_index: 0, target, kind: DependencyKind::Value };
        let waits = Stretch { edges: vec![named], ..stretch(0xcc, one, 4000) };
        let recorded = |batch, function: &str, parent| PageBatch {
            batch: BatchId([batch; 16]),
            function: function.into(),
            parent,
        };
        let page = Page {
            job: JobId(3),
            now: Moment(11_000),
            stretches: vec![parent, range],
            waiting: vec![waits],
            omitted_waiting: 0,
            batches: vec![
                recorded(0xaa, "survey", None),
                recorded(0xbb, "load \"all\"", None),
                recorded(0xcc, "mean", Some(PARENT)),
            ],
            workers: vec![(WorkerId(7), "host".into())],
            dropped_stretches: 5,
            next_page: None,
        };
        Record::from_pages(page.job, vec![page])
    }

    #[test]
    fn timeline_bars_show_task_phases() {
        let text = Timeline { record: &sample_record(), max_columns: 0, max_rows: 10 }.to_string();
        let bars: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            bars,
            [
                "aaaaaaaa:0     survey         host  done      ░░████▒▒▒▒▒▒▒▒████",
                "bbbbbbbb:0..8  load \"all\" ×8  host  2 failed  ░░░░░░░░██",
                "cccccccc:0     mean           -     waiting         ··············",
                "5 earlier rows are not shown; the job's record has 2 task attempts in total",
            ]
        );
        assert!(text.contains(" 10 ms\n"), "{text}");
    }

    #[test]
    fn timeline_fits_the_width_and_shows_the_latest_rows() {
        let text = Timeline { record: &sample_record(), max_columns: 90, max_rows: 2 }.to_string();
        assert!(text.lines().all(|line| line.chars().count() <= 90), "{text}");
        assert!(!text.contains("survey") && text.contains("6 earlier rows"), "{text}");
        let long = text.lines().find(|line| line.contains("mean")).unwrap();
        assert_eq!(long.chars().count(), 90, "the bar should fill the remaining width");
    }

    #[test]
    fn program_stays_above_the_latest_rows() {
        let mut record = sample_record();
        record.run.program =
            Some(ProgramDetails { batch: Some(PARENT.batch), ..Default::default() });
        for max_rows in 0..3 {
            let text = Timeline { record: &record, max_columns: 90, max_rows }.to_string();
            assert!(text.lines().nth(2).unwrap().starts_with("program  "), "{text}");
            assert_eq!(text.lines().count(), 4 + max_rows, "{text}");
        }
    }

    #[test]
    fn timeline_of_a_past_job_is_sorted_by_when_tasks_were_assigned() {
        let Run { mut spans, functions, .. } = sample_record().run;
        spans.truncate(2);
        spans.reverse();
        let details = Details { clock_offset_ms: 5000, functions, spans, ..Details::default() };
        let record = Record::from_history(Run::in_cluster_time(JobId(3), vec![details]));
        let json = serde_json::to_value(record).unwrap();
        let first = &json["attempts"][0];
        assert_eq!((&first["function"], &first["started_us"]), (&"survey".into(), &2000.into()));
        assert_eq!(json["now_us"], 10_000);
    }

    #[test]
    fn timeline_json_includes_states_workers_waits_and_dependencies() {
        let json = serde_json::to_value(sample_record()).unwrap();
        let first = &json["attempts"][0];
        assert_eq!((&first["state"], &first["worker"]), (&"done".into(), &"host".into()));
        assert_eq!(first["blocked"][0]["since_us"], 4000);
        let waits = &json["waiting"][0];
        assert_eq!(
            (&waits["parent"], &waits["state"]),
            (&PARENT.to_string().into(), &"waiting".into())
        );
        assert_eq!(waits["dependencies"][0]["on"], format!("{}:4", "bb".repeat(16)));
    }
}
