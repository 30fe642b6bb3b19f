//! The texts of [`Error`](super::Error).

use std::fmt;
use std::time::Duration;

use allhands_common::id::{BlobId, JobId};
use allhands_common::limit::JOB_BLOBS_MAX;
use allhands_common::wire::client::Placement;
use allhands_variables::{ALLHANDS_CLUSTER, ALLHANDS_IDENTITY};

use super::{Kind, NoLink, may_connect_later};
use crate::language::rust_or_python;

/// The maximum number of blobs that one error lists.
const LISTED_BLOBS_MAX: usize = 4;

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Finding or starting a cluster.
            Self::NoCluster { causes } => {
                f.write_str("no cluster: ")?;
                write_link_errors(f, causes)?;
                f.write_str(match may_connect_later(causes) {
                    true => {
                        ". Check that the coordinators run (`allhands status`) and that \
                         ALLHANDS_CLUSTER and ALLHANDS_IDENTITY have the values that `allhands \
                         dev` or `allhands init` printed. To run on this machine only, unset \
                         ALLHANDS_CLUSTER"
                    }
                    false => {
                        ". Retrying will not help. Check that the addresses and the identity \
                         (ALLHANDS_CLUSTER and ALLHANDS_IDENTITY, or the arguments of \
                         Cluster::connect) come from the same `allhands init` or `allhands \
                         dev`. The identity must have the client role. The program and the \
                         cluster must run the same or consecutive releases"
                    }
                })
            }
            Self::Address { text, cause } => write!(
                f,
                "cannot use `{text}` as the coordinator addresses (`host:port,host:port`): {cause}"
            ),
            Self::Identity { directory } => write!(
                f,
                "cannot use the identity in {directory} (set by {ALLHANDS_IDENTITY}, \
                 {ALLHANDS_CLUSTER} or Cluster::connect)"
            ),
            Self::Environment { cause } => write!(f, "{ALLHANDS_CLUSTER} is set, but {cause}"),
            Self::NotInitialised => f.write_str(
                "allhands::init() was not called: put #[allhands::main] on main, or call \
                 allhands::init() first in it. A library needs that of the program that uses it. \
                 In tests use #[allhands::test] in place of #[test]",
            ),
            Self::InSharedLibrary => f.write_str(
                "cannot start tasks from a shared library, such as a Python extension: workers \
                 run them in copies of a Rust program. Move the loop into a program that has \
                 #[allhands::main], and run that as a command; or export the function for one \
                 item, and call it with `allhands.Parallel` in Python. To run the loop in this \
                 process, add `.with_options(Parallel::new().n_jobs(1))`, and leave out `put`",
            ),
            Self::InExecutor => f.write_str(
                "cannot open a cluster inside a task: call `Parallel` or `submit` directly; they \
                 use the cluster that runs the task",
            ),
            Self::BeyondThreads(what) => write!(
                f,
                "{what} is not available, because this build of allhands runs calls on the \
                 program's own threads: do without it, or build the program for Linux, without \
                 `--cfg allhands_threads`"
            ),
            Self::NoEmbedded => f.write_str(
                "no cluster is configured, and this program was built without an embedded one: set \
                 ALLHANDS_CLUSTER, or build allhands with its feature `embedded`",
            ),
            Self::Embedded { cause } => write!(f, "cannot start the embedded cluster: {cause}"),
            Self::EmbeddedEnded { cause } => write!(
                f,
                "the embedded cluster has ended, so its unfinished calls are lost: {cause}. The \
                 next call on the default cluster starts a new one"
            ),

            // Requests that have failed or were refused.
            Self::LocalResource { what, cause } => write!(f, "cannot {what}: {cause}"),
            Self::Files { cause } => {
                write!(f, "cannot send the program's files to the workers: {cause}")
            }
            Self::ProgramRefused { reason } => {
                write!(f, "the cluster refused this program: {reason}")
            }
            Self::Refused { reason } => write!(f, "the cluster refused the call: {reason}"),
            Self::Cache { cause } => {
                write!(f, "a request to the result cache failed: {cause}")
            }

            // A cluster that is not ready.
            Self::NoAnswer { waited, fatal_error } => {
                write!(
                    f,
                    "no leader of the cluster has answered within {waited:?}: check this \
                     machine's network, and that a majority of the coordinators run (`allhands \
                     status`)"
                )?;
                fatal_error.iter().try_for_each(|error| write!(f, ". Last error: {error}"))
            }
            Self::NoSlots { waited } => write!(
                f,
                "the cluster answers, but no worker has accepted tasks within {waited:?}: start \
                 a worker, or see `allhands status` for those that are lost or draining"
            ),

            // Calls whose cluster or session is gone.
            Self::DefaultEnded => f.write_str(
                "the session with the cluster that this program has made its default has ended, \
                 as after `allhands::shutdown()`: connect again, and call `set_default` on the \
                 new `Cluster`",
            ),
            Self::Leaderless { waited, reached, fatal_error } => {
                write_leaderless(f, *waited, *reached, fatal_error.as_deref())
            }
            Self::Expired => write!(
                f,
                "this process was disconnected from the cluster for longer than its lease (the \
                 time allowed for reconnecting), so its calls were cancelled: run them again. The \
                 lease is 15 s, or what `{}` sets",
                rust_or_python("Cluster::remote(…).lease(…)", "allhands.init(lease=…)")
            ),
            Self::CallForgotten => f.write_str(
                "the cluster accepted the call but has since lost its record of it: were the \
                 coordinators' directories removed? Run the call again",
            ),
            Self::Unreadable { reason } => write!(
                f,
                "cannot read the results: {reason}; run the call again. If this recurs, report it \
                 as a bug in allhands, unless a coordinator's disk is failing"
            ),
            Self::Closed => f.write_str(rust_or_python(
                "the program's cluster session has ended: keep a `Cluster` handle alive while you \
                 use its calls and arrays. If you did, this is a bug in allhands",
                "the program's cluster session has ended: its calls and arrays cannot be used \
                 after `allhands.shutdown()`",
            )),

            // Arrays and handles.
            Self::Shape(what) => f.write_str(what),
            Self::Data => f.write_str("cannot access a shared array"),
            Self::Blob(cause) => cause.fmt(f),
            Self::HandleBeforeConnect => f.write_str(
                "cannot send a memory-mapped file to the remote cluster: the call that uses the \
                 file was created before the program connected; create such calls after \
                 it has connected",
            ),
            Self::OtherCluster => f.write_str(rust_or_python(
                "the call uses a shared array that was put into another cluster: use the same \
                 cluster for `cluster.put` and for the call's `.on(&cluster)`",
                "the call uses an array that was put in a session that has ended: call \
                 `allhands.put` with the original again",
            )),
            Self::NoSession { cluster, others: true } => write!(
                f,
                "this `Execution` handle belongs to cluster {cluster}, but this process is \
                 connected to another one: connect to that cluster ({}) before the handle is \
                 deserialized",
                rust_or_python("`Cluster::connect`, or ALLHANDS_CLUSTER", ALLHANDS_CLUSTER)
            ),
            Self::NoSession { others: false, .. } => write!(
                f,
                "cannot use this `Execution` handle: this process is not connected to a cluster; \
                 connect to the cluster that runs its task ({}) before the handle is deserialized",
                rust_or_python("`Cluster::connect`, or `Cluster::from_env`", "`allhands.init()`")
            ),
            Self::OtherExecution { execution, cluster } => write!(
                f,
                "execution {execution} belongs to cluster {cluster}, but is passed to a call on \
                 another cluster: pass the execution's result instead"
            ),

            // Detached jobs.
            Self::EmbeddedJob => f.write_str(
                "a detached job needs a cluster that outlives this process, but the cluster in \
                 use is embedded in the process: start a separate cluster (`allhands dev`), and \
                 set ALLHANDS_CLUSTER",
            ),
            Self::Uncommitted { job, calls } => write!(
                f,
                "the program detached from job {job} before the cluster confirmed receiving \
                 {calls} of its calls, which may never run. Check `allhands status`, and submit \
                 those calls again in another job"
            ),
            Self::TooManyPersisted => write!(
                f,
                "a detached job cannot use more than {JOB_BLOBS_MAX} shared arrays and large \
                 arguments (over 1 MiB) in total: combine several into one array"
            ),
            Self::Unplaced { job, blobs } => write_unplaced(f, *job, blobs),
            Self::ForeignJob { job } => write!(
                f,
                "job {job} was opened by another process, and only that process can submit calls \
                 to it: open another detached job"
            ),

            // What tasks do, and what they depend on.
            Self::InTask(why) => f.write_str(why),
            Self::TooManyDependencies { function, named, limit } => write!(
                f,
                "the call of {function} depends on {named} executions (other tasks), but the \
                 limit is {limit}: add intermediate tasks that each combine some of the results"
            ),
            Self::NoTask => f.write_str(
                "cannot store a shared array from a thread that a task has spawned: call `put` on \
                 the task's own thread",
            ),
        }
    }
}

/// Lists the addresses of the coordinators, and why each was of no use.
fn write_link_errors(
    f: &mut fmt::Formatter<'_>,
    links: &[(String, Option<NoLink>)],
) -> fmt::Result {
    let mut links = links.iter().peekable();
    while let Some((address, error)) = links.next() {
        let cause = link_error_text(error.as_ref());
        match links.peek() {
            // Addresses with the same error are listed together, as happens when their gateway
            // fails.
            Some((_, next)) if link_error_text(next.as_ref()) == cause => write!(f, "{address}, ")?,
            Some(_) => write!(f, "{address}: {cause}; ")?,
            None => write!(f, "{address}: {cause}")?,
        }
    }
    Ok(())
}

fn link_error_text(error: Option<&NoLink>) -> &str {
    match error {
        Some(error) => &error.cause,
        None => "the coordinator is reachable, but is not the leader",
    }
}

fn write_leaderless(
    f: &mut fmt::Formatter<'_>,
    waited: Duration,
    has_reached_coordinator: bool,
    fatal_error: Option<&str>,
) -> fmt::Result {
    // If no coordinator responds, the fault may well be on this machine.
    let seconds = waited.as_secs_f64();
    if has_reached_coordinator {
        write!(
            f,
            "the cluster has had no leader for {seconds:.1} s, so the call was abandoned: check \
             that a majority of the coordinators run and reach one another (`allhands status`), \
             then run the call again"
        )?;
    } else {
        write!(
            f,
            "this program has reached no coordinator for {seconds:.1} s, so the call was \
             abandoned: check this machine's network and `allhands status`, then run the call again"
        )?;
    }

    if let Some(error) = fatal_error {
        write!(f, ". Last error: {error}")?;
    }
    Ok(())
}

fn write_unplaced(
    f: &mut fmt::Formatter<'_>,
    job: JobId,
    blobs: &[(BlobId, Placement)],
) -> fmt::Result {
    write!(
        f,
        "the program detached from job {job} before workers had stored {} of the job's inputs \
         (arrays, large arguments or files), so tasks may fail",
        blobs.len()
    )?;

    for (blob, placement) in blobs.iter().take(LISTED_BLOBS_MAX) {
        write!(f, "; input {blob}: {}", placement_text(placement))?;
    }
    let more = blobs.len().saturating_sub(LISTED_BLOBS_MAX);
    if more > 0 {
        write!(f, "; and {more} more")?;
    }

    write!(f, ". See `allhands blobs`; `allhands cancel {job}` ends the job")
}

/// Describes why a blob was not stored on workers in time.
fn placement_text(placement: &Placement) -> &str {
    match placement {
        Placement::Kept => "the data arrived late, and is stored now",
        Placement::Coming => "the data was still being copied to a worker",
        Placement::NoWorker => {
            "no worker is available to store the data (start one with `allhands worker`)"
        }
        Placement::Refused(why) => why,
        Placement::Lost => {
            "no copy is left: the data's source file was changed, or the worker that stored the \
             data was lost"
        }
        Placement::TooMany => {
            "the job uses more arrays and large arguments than the cluster stores for one job"
        }
    }
}
