//! Shows the progress of sending a program's files to workers: a bar on a terminal, and a single
//! line otherwise.

use std::io::IsTerminal;

use allhands_common::id::WorkerId;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use super::sources::TreeSource;
use crate::notice::notice;

/// Transfers up to this size are too quick to be worth reporting.
const PROGRESS_THRESHOLD_BYTES: u64 = 32 << 20;

/// Tracks the first worker that lacks more than [`PROGRESS_THRESHOLD_BYTES`]. Workers share chunks
/// with each other, so one worker's progress is representative.
#[derive(Debug, Default)]
pub(super) struct Progress(Option<(WorkerId, ProgressBar)>);

impl Progress {
    pub(super) fn update(&mut self, tree: &TreeSource, worker: WorkerId, missing_bytes: u64) {
        match &self.0 {
            None if missing_bytes > PROGRESS_THRESHOLD_BYTES => {
                self.0 = Some((worker, start_bar(tree, missing_bytes)));
            }
            Some((followed, bar)) if *followed == worker && !bar.is_finished() => {
                bar.set_position(bar.length().unwrap_or(0).saturating_sub(missing_bytes));
                if missing_bytes == 0 {
                    self.finish();
                }
            }
            None | Some(_) => {}
        }
    }

    pub(super) fn finish(&self) {
        if let Some((_, bar)) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// Says that a detached job's files are about to be sent, if they are large.
pub(super) fn announce_upload(bytes: u64) {
    if bytes > PROGRESS_THRESHOLD_BYTES {
        notice(format_args!(
            "sending all named files to the cluster, because a detached job or a named run may \
             outlive its program: {}. To send less, name only the folders that tasks need",
            HumanBytes(bytes)
        ));
    }
}

fn start_bar(tree: &TreeSource, bytes: u64) -> ProgressBar {
    let name = tree.display_name();
    if tree.is_folder() {
        notice(format_args!(
            "sending the files to the workers (once for each): {}. A worker that can mount them \
         fetches only what tasks read, and `allhands status` says why one cannot. Or name only \
         the folders that tasks need",
            HumanBytes(bytes)
        ));
    } else if !std::io::stderr().is_terminal() {
        notice(format_args!(
            "sending {name} to the workers (once for each): {}",
            HumanBytes(bytes)
        ));
    }
    let template = "allhands: sending {msg} {bar:20} {bytes}/{total_bytes}";
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(bytes).with_style(style).with_message(name.to_owned())
}
