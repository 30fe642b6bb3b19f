//! The source of information about jobs: a cluster or, if none is named, the local history of
//! programs that ran without one.

use allhands_common::net::host_port::history_directory;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_history::programs::LocalPrograms;
use allhands_variables::ALLHANDS_CLUSTER;
use anyhow::{Context as _, ensure};

use crate::operator::{AdminClient, AdminError};

#[derive(Debug)]
pub(super) enum JobSource<'a> {
    Cluster(&'a AdminClient),
    LocalHistory(LocalPrograms),
}

impl JobSource<'_> {
    /// Sends a request to the source. The responses `Refused` and `NotFound` become errors.
    pub(super) async fn request(
        &self,
        request: &AdminRequest,
    ) -> Result<AdminResponse, AdminError> {
        match self {
            Self::Cluster(operator) => operator.request(request).await,
            Self::LocalHistory(programs) => match programs.handle_request(request.clone()).await {
                AdminResponse::NotFound(what) => Err(AdminError::NotFound { what }),
                AdminResponse::Refused(why) => Err(AdminError::Refused { why }),
                response => Ok(response),
            },
        }
    }
}

pub(super) fn open_local_history() -> anyhow::Result<LocalPrograms> {
    let directory = history_directory();
    ensure!(
        directory.is_dir(),
        "no program has left a job history in {}: run one, or name a cluster as --cluster or \
         {ALLHANDS_CLUSTER}",
        directory.display()
    );
    LocalPrograms::open(directory).context("cannot start the thread that reads the job history")
}
