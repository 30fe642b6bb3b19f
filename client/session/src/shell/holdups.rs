//! Says on a terminal what holds up the first result, once the program itself is on the cluster.

use allhands_common::wire::client::FromClient;
use allhands_common::wire::holdup::{Holdup, Preparation};
use allhands_common::wire::note::{Line, Note, TaskMessage};

use crate::notice::notice;
use crate::program::SCRIPT;
use crate::progress::{self, Progress};

/// Fewer bytes of calls are not worth a timer's thread: they take 2 s only below 256 kbit/s.
const WATCHED_CALLS_BYTES_MIN: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Holdups {
    /// The leader repeats a hold-up while it lasts, and each kind is shown once.
    shown: Vec<Holdup>,
    /// The first large calls, while they are on their way to the leader.
    sending: Option<Progress>,
    has_committed_calls: bool,
}

impl Holdups {
    pub(super) fn show(&mut self, holdup: Holdup, is_embedded: bool) {
        let is_alike = |shown: &Holdup| match (shown, &holdup) {
            (Holdup::Worker(_, one), Holdup::Worker(_, other)) => one == other,
            (Holdup::Queued(_), Holdup::Queued(_)) => true,
            (Holdup::Worker(..) | Holdup::Queued(_), _) => false,
        };
        if progress::has_room_for_line() && !self.shown.iter().any(is_alike) {
            notice(describe(&holdup, is_embedded, SCRIPT.get().is_some()));
            self.shown.push(holdup);
        }
    }

    /// Whether `note` is the leader's later notice of a queued job, and says nothing new.
    pub(super) fn is_repeated_by(&self, note: &Note) -> bool {
        self.shown.iter().any(|shown| match (shown, &note.said) {
            (Holdup::Queued(text), TaskMessage::Line(line)) => *line == Line::notice(text),
            _ => false,
        })
    }

    /// Notes a message that is sent to a coordinator.
    pub(super) fn on_send(&mut self, message: &FromClient) {
        if self.has_committed_calls || self.sending.is_some() {
            return;
        }
        let bytes = if let FromClient::OpenBatch { context, segment, .. } = message {
            context.bytes.len() + segment.bytes.len()
        } else if let FromClient::Append { segment, .. } = message {
            segment.bytes.len()
        } else {
            0
        };
        if bytes >= WATCHED_CALLS_BYTES_MIN {
            self.sending = Some(Progress::begin("sending the first calls to the cluster"));
        }
    }

    /// Notes that the cluster has answered calls.
    pub(super) fn on_calls_answered(&mut self) {
        self.has_committed_calls = true;
        self.sending = None;
    }
}

fn describe(holdup: &Holdup, is_embedded: bool, is_python: bool) -> String {
    let (worker, preparation) = match holdup {
        Holdup::Queued(text) => return text.clone(),
        Holdup::Worker(worker, preparation) => (worker, preparation),
    };
    let activity = match (preparation, is_python) {
        (Preparation::FetchingProgram, _) => "fetching this program",
        (Preparation::StartingProcess, false) => "starting a process for tasks",
        (Preparation::StartingProcess, true) if is_embedded => {
            "starting Python for tasks, with the packages that it imports"
        }
        (Preparation::StartingProcess, true) => {
            "starting Python for tasks, with its environment and the packages that it imports"
        }
        (Preparation::FetchingOrStarting, _) => "fetching or starting this program",
        (Preparation::FetchingArguments, _) => "fetching the arguments of tasks",
        (Preparation::FetchingData, _) => "fetching an array or a large argument for a task",
    };
    if is_embedded { activity.into() } else { format!("worker {worker} is {activity}") }
}
