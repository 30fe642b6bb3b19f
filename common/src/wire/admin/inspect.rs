//! An administrative request and response that can gain fields without a new protocol version.
//!
//! All fields are optional, and are encoded by name. So a released field must keep its name and
//! type, and each side must tolerate fields that the other does not know.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use super::Demand;
use crate::id::{BatchId, JobId, WorkerId};
use crate::named_fields::named_fields;
use crate::resources::Resources;
use crate::teams::Teams;
use crate::trust::Expiry;
use crate::wire::measurement::{FileMode, PathMode};

named_fields! {
    /// Selects what the leader puts into its [`InspectResponse`].
    pub struct InspectRequest {
        /// Whether to include the details of each worker.
        pub workers: Option<bool>,
        /// The resources of one worker in an autoscaling pool. Requests the demand for more such
        /// workers. While a pool keeps sending this, tasks that need such a worker wait instead of
        /// failing.
        pub pool_resources: Option<Resources>,
        /// The CPU architecture of the pool's workers. If unset, the demand includes tasks for any
        /// architecture.
        pub pool_arch: Option<String>,
        /// Why the pool cannot start workers, as a sentence for the users whose tasks wait.
        pub pool_failure: Option<String>,
        /// Whether to list the workers that can leave without a loss. While this keeps coming and
        /// all jobs are finished, the coordinators rescue the blobs that workers keep.
        pub dispensable_workers: Option<bool>,
        /// Whether the loss of a cached result counts as a loss there.
        pub needs_cache: Option<bool>,
        /// Whether to list the programs of `allhands run`, with shortened texts.
        pub programs: Option<bool>,
        /// Lists only the program of this job, with whole texts.
        pub program_of: Option<JobId>,
        /// Whether that program comes with the end of its output.
        pub program_output: Option<bool>,
        /// Whether to list the detached jobs that run or are not collected.
        pub kept_jobs: Option<bool>,
        /// Whether to list the open namespaces of the cache.
        pub teams: Option<bool>,
    }
}

named_fields! {
    /// The information that an [`InspectRequest`] has selected. An older leader omits the fields
    /// that it does not know.
    pub struct InspectResponse {
        pub workers: Option<BTreeMap<WorkerId, WorkerDetails>>,
        /// The waiting work that the pool's workers could run. Missing if `is_dismissed` is true.
        pub demand: Option<Demand>,
        /// Whether the cluster is shutting down, so that autoscaling pools must stop.
        pub is_dismissed: Option<bool>,
        /// The certificates that connected workers have failed to renew. It comes with `workers`.
        pub overdue_certificates: Option<Vec<Expiry>>,
        /// Whether each job is a detached one that only waits for its results to be collected.
        pub are_jobs_finished: Option<bool>,
        /// Missing unless `are_jobs_finished` is true.
        pub dispensable_workers: Option<Vec<WorkerId>>,
        /// Of the newest jobs that the requester may see.
        pub programs: Option<BTreeMap<JobId, ProgramDetails>>,
        /// Of the oldest jobs that the requester may see.
        pub kept_jobs: Option<BTreeMap<JobId, KeptJob>>,
        /// Whether each job is a finished one that has stayed beyond its retention.
        pub are_jobs_overdue: Option<bool>,
        /// A user gets only the namespaces that are open to them.
        pub teams: Option<Teams>,
    }
}

named_fields! {
    /// A detached job that still runs, or whose results are not collected.
    pub struct KeptJob {
        pub name: Option<String>,
        pub owner: Option<String>,
        pub is_running: Option<bool>,
        /// Whether it stays beyond its retention.
        pub awaits_collection: Option<bool>,
        /// In milliseconds since 1970. Missing while it runs, or a program is attached to it.
        pub retention_end_ms: Option<u64>,
        /// Whether the coordinators have room for its large results, if all workers leave.
        pub fits_coordinators: Option<bool>,
    }
}

named_fields! {
    /// What the leader knows about a program of `allhands run`, as long as it keeps the job.
    pub struct ProgramDetails {
        /// The batch of its driver.
        pub batch: Option<BatchId>,
        /// Only the job's owner gets it, since arguments may hold secrets.
        pub command: Option<String>,
        /// Its latest start, in milliseconds since 1970.
        pub started_ms: Option<u64>,
        /// The name of the worker that has its driver now.
        pub worker: Option<String>,
        /// As a shell has it, so 128 and the signal if there is one.
        pub status: Option<u8>,
        /// The jobs that 0.1.4 has stored have none.
        pub signal: Option<u8>,
        /// Whether it will not start again.
        pub is_over: Option<bool>,
        pub is_cancelled: Option<bool>,
        /// The last bytes of both streams, in the order of their arrival.
        pub output_tail: Option<Vec<u8>>,
    }
}

named_fields! {
    /// What the leader knows about a worker beyond its [`WorkerView`](super::WorkerView).
    pub struct WorkerDetails {
        /// Whether the worker shows programs' files at their original paths.
        pub paths: Option<PathMode>,
        /// Whether the worker mounts or copies the files that programs name.
        pub files: Option<FileMode>,
        /// Why the worker cannot write to its disk.
        pub disk_fault: Option<String>,
        /// Why the worker recently failed to run a program.
        pub program_failure: Option<String>,
        /// Which job has stopped sending tasks to the worker, and why.
        pub exclusion: Option<String>,
    }
}

impl WorkerDetails {
    /// Hides the names and errors of jobs, which may be those of other users.
    #[must_use]
    pub fn without_job_details(self) -> Self {
        let failure = "it recently failed to run a program (an admin sees why)";
        let exclusion = "a job has excluded it (an admin sees why)";
        Self {
            program_failure: self.program_failure.map(|_| failure.into()),
            exclusion: self.exclusion.map(|_| exclusion.into()),
            ..self
        }
    }

    /// Why the scheduler avoids this worker. Of several reasons, this returns the one that affects
    /// the most tasks.
    pub fn into_refusal_reason(self) -> Option<String> {
        self.disk_fault.or(self.program_failure).or(self.exclusion)
    }
}

#[cfg(test)]
mod tests {
    use core::fmt::Debug;

    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::codec;
    use crate::role::Role;
    use crate::teams::TeamChange;
    use crate::trust::UnixSeconds;

    fn assert_encoding<T: Serialize + DeserializeOwned + PartialEq + Debug>(
        value: T,
        golden: &[u8],
    ) {
        let mut bytes = Vec::new();
        codec::encode(&value, &mut bytes).unwrap();
        assert_eq!(bytes, golden);
        assert_eq!(codec::decode(golden), Ok(value));
    }

    #[test]
    fn users_do_not_see_the_errors_of_jobs_in_the_details_of_a_worker() {
        let secret = || Some("secret".into());
        let details = WorkerDetails {
            program_failure: secret(),
            exclusion: secret(),
            ..WorkerDetails::default()
        };
        let WorkerDetails { program_failure, exclusion, .. } = details.without_job_details();
        assert!(
            !program_failure.unwrap().contains("secret") && !exclusion.unwrap().contains("secret")
        );
    }

    /// Field names must not change, because other releases would silently skip a renamed field.
    #[test]
    fn fields_match_golden_bytes() {
        let mut teams = Teams::default();
        teams.apply(&TeamChange::Open { namespace: "n".into(), members: ["m".into()].into() });

        assert_encoding(
            InspectRequest {
                workers: Some(true),
                pool_resources: Some(Resources::cpus(2)),
                pool_arch: Some("arm".into()),
                pool_failure: Some("x".into()),
                dispensable_workers: Some(true),
                needs_cache: Some(false),
                programs: Some(true),
                program_of: Some(JobId(7)),
                program_output: Some(true),
                kept_jobs: Some(true),
                teams: Some(true),
            },
            b"\x0b\x13dispensable_workers\x01\x01\x09kept_jobs\x01\x01\x0bneeds_cache\x01\0\
              \x09pool_arch\x04\x03arm\x0cpool_failure\x02\x01x\
              \x0epool_resources\x03\x02\0\0\x0aprogram_of\x01\x07\
              \x0eprogram_output\x01\x01\x08programs\x01\x01\x05teams\x01\x01\x07workers\x01\x01",
        );
        assert_encoding(
            InspectResponse {
                workers: Some([(WorkerId(7), WorkerDetails::default())].into()),
                demand: Some(Demand { tasks: 5, workers: 2, unmet: None }),
                is_dismissed: Some(false),
                overdue_certificates: Some(alloc::vec![Expiry {
                    holder: Some((Role::Worker, "w".into())),
                    warn_from: UnixSeconds(1),
                    expires_at: UnixSeconds(2)
                }]),
                are_jobs_finished: Some(true),
                dispensable_workers: Some(alloc::vec![WorkerId(7)]),
                programs: Some([(JobId(3), ProgramDetails::default())].into()),
                kept_jobs: Some([(JobId(4), KeptJob::default())].into()),
                are_jobs_overdue: Some(false),
                teams: Some(teams),
            },
            b"\x0a\x11are_jobs_finished\x01\x01\x10are_jobs_overdue\x01\0\x06demand\x03\x05\x02\0\
              \x13dispensable_workers\x02\x01\x07\x0cis_dismissed\x01\0\x09kept_jobs\x03\x01\x04\0\
              \x14overdue_certificates\x07\x01\x01\x01\x01w\x01\x02\x08programs\x03\x01\x03\0\
              \x05teams\x06\x01\x01n\x01\x01m\x07workers\x03\x01\x07\0",
        );
        assert_encoding(
            ProgramDetails {
                batch: Some(BatchId(*b"sixteen letters.")),
                command: Some("x".into()),
                started_ms: Some(5),
                worker: Some("w".into()),
                status: Some(137),
                signal: Some(9),
                is_over: Some(true),
                is_cancelled: Some(false),
                output_tail: Some(b"y".into()),
            },
            b"\x09\x05batch\x10sixteen letters.\x07command\x02\x01x\x0cis_cancelled\x01\0\
              \x07is_over\x01\x01\x0boutput_tail\x02\x01y\x06signal\x01\x09\x0astarted_ms\x01\x05\
              \x06status\x01\x89\x06worker\x02\x01w",
        );
        assert_encoding(
            KeptJob {
                name: Some("n".into()),
                owner: Some("o".into()),
                is_running: Some(false),
                awaits_collection: Some(true),
                retention_end_ms: Some(5),
                fits_coordinators: Some(true),
            },
            b"\x06\x11awaits_collection\x01\x01\x11fits_coordinators\x01\x01\x0ais_running\x01\0\
              \x04name\x02\x01n\x05owner\x02\x01o\x10retention_end_ms\x01\x05",
        );
        assert_encoding(
            WorkerDetails {
                paths: Some(PathMode::Same),
                files: Some(FileMode::Mounted),
                disk_fault: Some("x".into()),
                program_failure: Some("y".into()),
                exclusion: Some("z".into()),
            },
            b"\x05\x0adisk_fault\x02\x01x\x09exclusion\x02\x01z\x05files\x01\0\x05paths\x01\0\
              \x0fprogram_failure\x02\x01y",
        );
    }
}
