//! allhands runs ordinary functions in parallel, with joblib's [`Parallel`] and [`delayed()`]. A
//! program uses all cores of your machine, or the cluster that `ALLHANDS_CLUSTER` names.
//!
//! ```no_run
//! use allhands::prelude::*;
//!
//! fn simulate(seed: u64) -> f64 {
//!     (seed as f64).sin()
//! }
//!
//! #[allhands::main]
//! fn main() -> allhands::Result<()> {
//!     // Calls, as in joblib.
//!     let results = Parallel::new().run((0..100).map(delayed(simulate)))?;
//!
//!     // A loop, as in rayon.
//!     let limit = results[1];
//!     let trials = (0..1_000_000).into_dist_iter().map(simulate);
//!     println!("{}", trials.filter(capture!([limit] |result| *result > limit)).count()?);
//!     Ok(())
//! }
//! ```
//!
//! Put [`#[allhands::main]`](macro@crate::main) on `main`: workers run tasks by starting your
//! executable again. Arguments and results need serde's traits.
//!
//! | to | use |
//! |---|---|
//! | run a loop, or stream its results | [`iter`], [`capture!`] |
//! | run many calls | [`Parallel`] with [`delayed()`] |
//! | await a loop | [`unblock()`] |
//! | use a value that serde cannot send | [`PerProcess`] |
//! | allow a static or a skipped field that does not travel | [`exempt!`] |
//! | submit one call, or build a graph of calls | [`Delayed::submit`], [`Execution`] |
//! | give a function retries, a timeout or a cache | [`#[allhands::task]`](macro@crate::task) |
//! | share a large array | [`put()`], [`Shared`] |
//! | cache the results of any function | [`Memory`] |
//! | choose a cluster | [`Cluster`] |
//! | run a job that outlives the program | [`Cluster::detached`], [`Job`] |
//! | log, report progress or notice a cancellation in a task | [`context()`] |
//! | handle errors | [`Error`], [`RunError`], [`TaskError`], [`Failure`] |
//!
//! # macOS and Windows
//!
//! There, and on Linux with `--cfg allhands_threads`, calls run on the program's own threads.
//! Nothing is cached, and what needs other processes gives an error.
//!
//! # Features
//!
//! * `embedded` (default): a cluster inside the program, used when `ALLHANDS_CLUSTER` is not set.
//! * `eyre`: tasks may return eyre's errors.
//! * `ndarray`: views of shared arrays.
//! * `npy`: reading and writing NumPy's `.npy` files.

#![cfg_attr(
    allhands_threads,
    expect(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "only `interpreter` uses some items"
    )
)]

mod backend;
mod callbacks;
mod cluster;
mod collected;
mod context;
#[cfg(not(allhands_threads))]
mod elf_image;
mod entry_point;
mod env_settings;
mod error;
mod execution;
mod exemptions;
mod failure;
mod function;
mod indices;
mod init_check;
#[cfg(not(allhands_threads))]
#[doc(hidden)]
pub mod interpreter;
pub mod iter;
mod job;
mod memory;
mod overhead;
mod parallel;
mod payload;
mod per_process;
mod prepare;
mod progress;
mod shared;
mod source;
#[cfg(not(allhands_threads))]
mod statics;
mod task_ref;
mod unblock;
mod uncacheable;

pub use allhands_common::caching::{CacheLimits, CacheSelection, CachedFunction, CachedResult};
pub use allhands_common::failure::Cause;
pub use allhands_common::id::{AttemptId, BatchId, BlobId, JobId, TaskId, WorkerId};
pub use allhands_common::log_level::Level;
pub use allhands_common::policy::Prefer;
pub use allhands_common::resources::Resources;
pub use allhands_common::wire::client::Placement;
pub use allhands_common::wire::note::{Line, Note, TaskMessage};
pub use allhands_macros::{main, task, test};
pub use cluster::{Cluster, EmbeddedBuilder, RemoteBuilder, shutdown};
pub use context::{Cancelled, Context, context};
pub use entry_point::init;
pub use error::{Error, FunctionError, Result, RunError, TaskError, TaskErrorKind, TryError};
pub use execution::{
    AsCompleted, Buffered, CancelOnDrop, Execution, Outcome, Until, Waited, as_completed, select,
    wait, wait_timeout,
};
pub use failure::{Failure, OpaqueError};
pub use function::checks::SerdeArguments;
pub use function::delayed::{Delayed, call, delayed};
pub use function::into_arg::IntoArg;
pub use function::items::{Borrowed, Capturable, SerdeReference, borrowed};
pub use function::predicate::{Recurs, RetryWhen};
pub use function::{Arg, CapturesNothing, Ret};
pub use job::{Detached, Job, JobBatch, Results};
pub use memory::Memory;
pub use parallel::batch::{Batch, Collected};
pub use parallel::{BatchSize, Collect, FailAfter, FailFast, Feed, OnError, Parallel};
pub use per_process::PerProcess;
pub use progress::Progress;
#[cfg(feature = "npy")]
pub use shared::Number;
pub use shared::{ArrayWriter, Element, Shared, SharedMut, put};
pub use task_ref::{Slice, TaskRef};
pub use unblock::unblock;

// Signatures need these, but programs seldom name them.
#[doc(hidden)]
pub use {
    error::NotInExecutable,
    function::entry::UnknownFunction,
    function::into_arg::IntoArgs,
    function::items::{Lendable, Referent},
    function::{Args, Async, Function, Holding, NoCapture, Opaque, Value},
    payload::{ArgWriter, ArgumentError, DecodeError, EncodeError},
};

// The compiler names these traits in the errors for a borrowed result and a borrowed argument.
#[doc(hidden)]
pub use function::a_result_cannot_borrow_so_return_String_in_place_of_str;
#[doc(hidden)]
pub use payload::to_borrow_use_allhands_borrowed_or_the_delayed_of_an_allhands_task;

/// What most programs need: `use allhands::prelude::*`.
pub mod prelude {
    pub use crate::iter::{
        DistBridge as _, DistSlice as _, DistString as _, IntoDistIterator as _,
    };
    pub use crate::{
        ArrayWriter, BatchSize, Cluster, Collect, Delayed, Execution, FailAfter, FailFast,
        Parallel, Prefer, Resources, Shared, TaskError, borrowed, capture, delayed,
    };
}

/// The programs in the manual run as doctests. `docs/build` checks that no page is missing.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../../README.md")]
    struct Readme;
    #[doc = include_str!("../../docs/first-steps/rust.md")]
    struct Tutorial;
    #[doc = include_str!("../../docs/guides/arrays.md")]
    struct Arrays;
    #[doc = include_str!("../../docs/guides/cache.md")]
    struct Cache;
    #[doc = include_str!("../../docs/guides/failures.md")]
    struct Failures;
    #[doc = include_str!("../../docs/guides/files.md")]
    struct Files;
    #[doc = include_str!("../../docs/guides/model.md")]
    struct Model;
    #[doc = include_str!("../../docs/guides/pipelines.md")]
    struct Pipelines;
    #[doc = include_str!("../../docs/guides/rayon.md")]
    struct Rayon;
    #[doc = include_str!("../../docs/guides/resume.md")]
    struct Resume;
    #[doc = include_str!("../../docs/guides/run.md")]
    struct Run;
    #[doc = include_str!("../../docs/guides/streams.md")]
    struct Streams;
    #[doc = include_str!("../../docs/guides/unattended.md")]
    struct Unattended;
    #[doc = include_str!("../../docs/reference/rust.md")]
    struct Reference;
}

/// The executor entry for this crate's own tests. Not part of the API.
#[doc(hidden)]
pub mod executor {
    pub use crate::entry_point::enter_if_executor;
}

/// Items that the macros' output refers to. Not part of the API.
#[doc(hidden)]
pub mod __private {
    pub use crate::__add_to_list as add_to_list;
    pub use crate::cluster::TestCluster;
    pub use crate::entry_point::{Known, Returned, Unknown, enter_main, enter_test};
    pub use crate::execution::Fallible;
    pub use crate::exemptions::{EXEMPTIONS, Exemption};
    pub use crate::function::call::{CallOptions, CallResources, TaskResources};
    pub use crate::function::checks::{Checked, Passed};
    pub use crate::function::delayed::{Parts, parts, task_call};
    pub use crate::function::entry::{
        BeginFn, Begins, CallFn, CallFuture, CallStatus, Entry, Marker, Stays, judge_of_output,
    };
    pub use crate::function::registry::{TASKS, Task, TaskCaching, Version, type_id_of};
    pub use crate::init_check::TESTS;
    pub use crate::payload::Codec;
    pub use crate::payload::locks::{LendSendable, LendUnsendable, Parameter};
    pub use crate::source::{Digest, Source};
    pub use crate::uncacheable::{Handles, IsHandle};
    pub use allhands_common::policy::{Backoff, EqualCalls};
    pub use allhands_macros::capture_in;
    pub use serde::Serialize;
    pub use serde::de::DeserializeOwned;
    pub use std::borrow::Cow;

    pub mod lists {
        pub use crate::collected::*;
    }

    pub mod captures {
        pub use crate::iter::captures::{List, ListCopy, ListOther, ListReference, Variable};
    }
}
