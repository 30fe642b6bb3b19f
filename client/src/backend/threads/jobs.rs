//! No job outlives the threads of its program.

use std::convert::Infallible;

use allhands_calls::error::Result;
use allhands_calls::promise::Settled;
use allhands_common::id::{BatchId, JobId, TaskId};
use allhands_common::wire::admin::JobSummary;
use allhands_common::wire::client::JobBatch;

use super::link::{Link, beyond_threads};

#[derive(Debug)]
pub(crate) enum JobLink {}

impl JobLink {
    pub(crate) fn open(_: &Link, _: String, _: u64) -> Result<Self> {
        Err(beyond_threads("a detached job"))
    }

    pub(crate) fn attach(_: &Link, _: JobId, _: Option<Infallible>) -> Result<Self> {
        Err(beyond_threads("a detached job"))
    }

    pub(crate) const fn link(&self) -> &Link {
        match *self {}
    }

    pub(crate) const fn id(&self) -> JobId {
        match *self {}
    }

    pub(crate) const fn name(&self) -> &str {
        match *self {}
    }

    pub(crate) const fn batches(&self) -> &[JobBatch] {
        match *self {}
    }

    pub(crate) const fn summary(&self) -> Result<JobSummary> {
        match *self {}
    }

    pub(crate) fn read_batches(&self, _: impl Iterator<Item = (BatchId, u32)>) {
        match *self {}
    }

    pub(crate) const fn next_outcome(&self) -> Option<(TaskId, Settled)> {
        match *self {}
    }

    pub(crate) const fn stop_reading(&self) {
        match *self {}
    }

    pub(crate) const fn hand_over(&self) -> Result<()> {
        match *self {}
    }

    pub(crate) const fn hand_over_or_fail(&self) {
        match *self {}
    }
}

pub(crate) const fn hand_over_all() {}
