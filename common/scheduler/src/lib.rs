//! The core of allhands: four deterministic state machines without I/O.
//!
//! * [`State`] is the replicated state: every replica applies every log entry to it and gets the same result.
//! * [`Dispatcher`] is what only the leader needs: which worker holds what, who waits for what. It is
//!   lost with its leader on purpose and rebuilt from the state and the workers' inventories.
//! * [`Agent`] is the worker's half of the same protocol.
//! * [`Client`](client::Client) is the half of the program that makes the calls.
//!
//! Events go in, actions come out, time is an argument. There is no clock, socket, thread, randomness or logging here, and
//! `no_std` enforces that. The shells (in `server`, `worker` and `session`) and the simulator (`tests`) drive the same code.
//!
//! Calls run to completion; time never goes backwards between calls; every action must be carried
//! out in the order given, or the link that it was for must be declared broken.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod action;
mod agent;
pub mod client;
mod command;
mod dispatch;
mod effect;
mod event;
mod hashed;
mod planted;
mod sorted;
mod state;

use planted::planted;

pub use action::{Action, Asker};
pub use agent::{
    Agent, AgentAction, AgentConfig, AgentEvent, ClientEvent, ExecutorEvent, ExecutorSample,
    JobClient, Load, PIECES_MAX, Sample, Share, Spawn, WIDE_PIECES_MAX, pieces_max,
};
pub use command::{Charge, Command, Entry};
pub use dispatch::{Config, Dispatcher, Ending, Explanation, Violation};
pub use effect::Effect;
pub use event::Event;
pub use state::{
    ArgumentSegment, Batch, Batches, CallKey, Collection, Detached, Exception, Fate, Fault,
    FaultKind, Job, JobBlob, JobBlobs, Links, Located, OutcomeSegment, Parent, Progress, Rare,
    Session, SnapshotError, Started, State, Stop, Trust, WorkerRecord,
};
