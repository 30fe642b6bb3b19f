//! Describes a program of `allhands run`. The command line and the dashboard share this code.

use std::collections::BTreeMap;

use allhands_common::id::JobId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, InspectRequest, ProgramDetails};

use crate::formatting::escaped;

const SIGKILL: u8 = 9;

/// Asks for the program of `job`, or else for all programs.
pub fn request(job: Option<JobId>, with_output: bool) -> AdminRequest {
    AdminRequest::Inspect(InspectRequest {
        programs: Some(true),
        program_of: job,
        program_output: Some(with_output),
        ..InspectRequest::default()
    })
}

/// The programs in the response to a [`request`].
pub fn programs_in<E>(response: Result<AdminResponse, E>) -> BTreeMap<JobId, ProgramDetails> {
    match response {
        Ok(AdminResponse::Inspect(inspection)) => inspection.programs.unwrap_or_default(),
        _ => BTreeMap::new(),
    }
}

/// What the program does, or how it has ended.
pub fn status_text(program: &ProgramDetails) -> String {
    let is_cancelled = program.is_cancelled == Some(true);
    match (program.signal, program.status, &program.worker) {
        // A cancellation sends that signal too.
        (Some(SIGKILL), ..) if !is_cancelled => "killed by signal 9 (out of memory?)".into(),
        (Some(signal), ..) => format!("killed by signal {signal}"),
        (_, Some(status), _) => format!("exited with status {status}"),
        _ if is_cancelled => "cancelled".into(),
        _ if program.is_over == Some(true) => "ended without a status".into(),
        (.., Some(worker)) => format!("runs on {worker}"),
        (.., None) => "waits for a worker".into(),
    }
}

/// The last `count` lines of `output`, much as a terminal would show them, without colours.
pub fn last_lines(output: &[u8], count: usize) -> String {
    let text = String::from_utf8_lossy(output);
    let mut lines: Vec<_> = text.lines().rev().take(count).map(plain_line).collect();
    lines.reverse();
    lines.join("\n")
}

fn plain_line(line: &str) -> String {
    // A progress bar draws itself again after each carriage return.
    let line = line.rsplit('\r').find(|part| !part.is_empty()).unwrap_or_default();
    let mut parts = line.split("\x1b[");
    let first = parts.next();
    let is_final = |letter| matches!(letter, '@'..='~');
    let rest = parts.map(|part| part.split_once(is_final).map_or("", |(_, text)| text));
    let text: String = first.into_iter().chain(rest).collect();
    escaped(&text, |letter| letter.is_control() && letter != '\t').into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_suspected_only_of_a_kill_that_nobody_has_asked_for() {
        let text = |signal, is_cancelled| {
            let (status, is_cancelled) = (Some(137), Some(is_cancelled));
            status_text(&ProgramDetails { status, signal, is_cancelled, ..Default::default() })
        };
        assert_eq!(text(Some(9), false), "killed by signal 9 (out of memory?)");
        assert_eq!(text(Some(9), true), "killed by signal 9");
        assert_eq!(text(Some(11), false), "killed by signal 11");
        assert_eq!(text(None, false), "exited with status 137");
    }

    #[test]
    fn output_is_shown_without_colours_and_overwritten_text() {
        let output = b"old\n\x1b[1;31mred\x1b[0m\tx\r\n 10%\r 20%\r\n\n\xff\x07end\n";
        assert_eq!(last_lines(output, 4), "red\tx\n 20%\n\n\u{fffd}\\u{7}end");
    }
}
