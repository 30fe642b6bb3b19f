//! Shows why a machine has not joined. Only its console, and the cloud's reason for ending it,
//! outlast the machine.

use std::time::Duration;

use super::progress::Progress;
use super::{Cloud, pause};
use crate::output::{notice, printable};

/// How long to wait for a cloud to publish a console.
const PUBLICATION_TIMEOUT: Duration = Duration::from_mins(2);

const SHOWN_LINES_MAX: usize = 15;

/// `boot.sh` and `watchdog.sh` print this. What follows it is only the shutdown.
const LAST_WORDS: &str = "allhands powers this machine off";

pub(crate) fn show(cloud: &dyn Cloud, machine: &str) {
    // A machine that has never booted has no console to wait for.
    if let Some(reason) = cloud.reason_of_end(machine) {
        return notice(format_args!("the cloud has ended {machine}: {}", printable(&reason)));
    }
    let mut progress = Progress::start();
    let console = loop {
        match cloud.console(machine) {
            Ok(text) if text.trim().is_empty() && progress.elapsed() < PUBLICATION_TIMEOUT => {
                progress.report(format_args!("the console of {machine}"));
                pause();
            }
            console => break console,
        }
    };
    match console.as_deref().map(last_lines) {
        Ok(lines) if lines.is_empty() => notice(format_args!("the console of {machine} is empty")),
        Ok(lines) => {
            let lines = String::from_iter(
                lines.iter().map(|line| format!("\n  | {}", printable(&without_colours(line)))),
            );
            notice(format_args!("the console of {machine} ends with:{lines}"));
        }
        Err(error) => notice(format_args!("cannot read the console of {machine}: {error:#}")),
    }
}

fn last_lines(console: &str) -> Vec<&str> {
    let mut lines = Vec::from_iter(console.lines().map(str::trim).filter(|line| !line.is_empty()));
    if let Some(last) = lines.iter().position(|line| line.contains(LAST_WORDS)) {
        lines.truncate(last + 1);
    }
    lines.split_off(lines.len().saturating_sub(SHOWN_LINES_MAX))
}

fn without_colours(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next();
    let texts = parts.map(|part| {
        part.split_once(|letter: char| letter.is_ascii_alphabetic()).map_or(part, |(_, text)| text)
    });
    first.into_iter().chain(texts).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdown_does_not_hide_the_cause() {
        let [boot, shutdown] = ["Started\r\n", "Stopped\r\n"].map(|line| line.repeat(50));
        let console = format!("{boot}no driver\r\n\r\n{LAST_WORDS}\r\n{shutdown}");
        let lines = last_lines(&console);
        assert!(lines.len() == SHOWN_LINES_MAX && lines.ends_with(&["no driver", LAST_WORDS]));
        assert_eq!(last_lines(&shutdown), ["Stopped"; SHOWN_LINES_MAX]);
    }

    #[test]
    fn colours_are_left_out() {
        assert_eq!(without_colours("[\x1b[0;32m OK \x1b[0m] Started"), "[ OK ] Started");
    }
}
