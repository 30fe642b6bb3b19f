//! What all stories use: a leader with its log, a worker whose executors run on command, and
//! shorthand constructors of messages.

pub(crate) mod agents;
mod builders;
mod fleet;
mod graph;
mod leader;
mod worker;

pub(crate) use builders::*;
pub(crate) use fleet::{Fleet, Try};
pub(crate) use graph::*;
pub(crate) use leader::{Leader, delivered, full_runs, orders, runs, told};
pub(crate) use worker::TestWorker;
