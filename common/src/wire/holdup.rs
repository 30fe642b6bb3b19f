//! What holds up the first result of a job. Workers tell the leader, and the leader tells the
//! program, which shows it on a terminal.

use alloc::string::String;

use serde::{Deserialize, Serialize};

/// What a worker does for tasks before they can compute. Of several, the last one here is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Preparation {
    /// One of the next two. No worker sends it, but a leader of 0.1.5 tells it to programs if a
    /// worker has not yet said which.
    FetchingOrStarting,
    FetchingProgram,
    /// This includes getting a Python environment, and a template's imports.
    StartingProcess,
    /// Arguments, or the results of other tasks, that tasks need before they start.
    FetchingArguments,
    /// An array or a large argument that a started task wants to read.
    FetchingData,
}

/// Why no task of a job computes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holdup {
    /// No worker has room for it. The text says what it waits for.
    Queued(String),
    /// What the worker with this name is doing for it.
    Worker(String, Preparation),
}
