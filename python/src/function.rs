//! Registers Python functions with the cluster, and submits single calls of them.

use std::sync::LazyLock;

use allhands::interpreter::{self, Alias, Cache, Codec, UntypedFunction, is_executor};
use allhands_os::sync::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::error::from_cluster_error;
use crate::execution::{Execution, Handle, Outcome, ParcelFromPython, Raised, execution_handles};
use crate::executor::{format_row_arguments, run_row, run_single};
use crate::job::Detached;
use crate::options::Options;
use crate::repeated::{CallParcel, PICKLE_BYTES_MAX, RecentPickles};

/// Bit masks for the arguments of [`run`].
const PARCELS_ARGUMENT: u8 = 1;
const AWAITED_ARGUMENT: u8 = 2;
const DISPLAYED_ARGUMENT: u8 = 8;

/// The arguments of a single call, as far as they are needed to display it.
#[derive(Serialize, Deserialize)]
enum Arguments {
    /// They are in the call's first parcel.
    Pickled { text: String },
    /// They are formatted only if somebody asks.
    Plain(ByteBuf),
}

/// Runs a single call, once the executions in `_awaited` have ended. The cache identifies the call
/// by `_key` alone.
///
/// This function's path is part of the keys of cached results, so it must not be renamed or moved.
fn run(parcels: Vec<CallParcel>, _awaited: Vec<Handle>, _key: String, given: Arguments) -> Outcome {
    match given {
        Arguments::Pickled { .. } => run_single(None, parcels),
        Arguments::Plain(bytes) => run_single(Some(&bytes), parcels),
    }
}

fn format_arguments(codec: Codec, strings: &[&[u8]], names: &[&str]) -> String {
    let displayed = strings.get(DISPLAYED_ARGUMENT.ilog2() as usize);
    match displayed.and_then(|bytes| interpreter::decode(bytes).ok()) {
        Some(Arguments::Pickled { text }) => text,
        Some(Arguments::Plain(bytes)) => format_row_arguments(codec, &[&bytes], names),
        None => String::new(),
    }
}

/// The function that executes the calls of a `Run`.
pub(crate) fn row_function() -> UntypedFunction {
    static FUNCTION: LazyLock<UntypedFunction> = LazyLock::new(|| {
        Function::new(String::new(), None).0.untyped(run_row, format_row_arguments)
    });
    *FUNCTION
}

/// Lets other processes find [`run`], [`run_row`] and `echo`.
pub(crate) fn register(echo: &interpreter::Function<Outcome>) {
    interpreter::list(&Function::new(String::new(), None).0, echo, row_function());
}

#[pyclass(frozen, module = "allhands._native")]
pub(crate) struct Function(pub(crate) interpreter::Function<Outcome>, Mutex<RecentPickles>);

#[pymethods]
impl Function {
    #[new]
    fn new(name: String, cache: Option<(String, u128, Option<u64>)>) -> Self {
        let ignored = PARCELS_ARGUMENT | AWAITED_ARGUMENT | DISPLAYED_ARGUMENT;
        let cache = cache.map(|(namespace, version, max_age_ms)| Cache {
            namespace,
            version,
            max_age_ms,
            ignored,
        });
        let alias = Alias { name, waits: AWAITED_ARGUMENT, cache, format_arguments };
        let function = interpreter::Function::of(run).alias(alias, |raised: &Raised| raised.retry);
        Self(function, Mutex::default())
    }

    fn submit(
        &self,
        options: &Bound<'_, Options>,
        arguments: &Bound<'_, PyAny>,
        shared: Vec<ParcelFromPython<'_>>,
        awaited: Vec<Py<Execution>>,
        key: String,
        job: Option<&Detached>,
    ) -> PyResult<Execution> {
        let mut parcels = Vec::with_capacity(1 + shared.len());
        let given = match arguments.cast_exact::<PyBytes>() {
            Ok(plain) => Arguments::Plain(ByteBuf::from(plain.as_bytes())),
            Err(_) => {
                let (parcel, text) = arguments.extract()?;
                parcels.push(CallParcel::new(&parcel, None)?);
                Arguments::Pickled { text }
            }
        };
        // Each call of a task has a batch of its own.
        let context = if is_executor() {
            for parcel in &shared {
                parcels.push(CallParcel::new(parcel, None)?);
            }
            None
        } else {
            let mut recent = self.1.lock();
            recent.encode(options.py(), &shared, &mut parcels)?
        };
        let is_quick = key.is_empty()
            && job.is_none()
            && parcels.iter().all(CallParcel::is_small)
            && interpreter::has_room_for_call(parcels.len() * PICKLE_BYTES_MAX);
        let arguments = (parcels, execution_handles(&awaited)?, key, given);
        let Options { settings, defer } = options.get();
        let job_cluster = job.map(Detached::cluster).transpose()?;
        let submit = || {
            let mut call = self.0.call(&arguments, settings, context);
            if let Some(key) = defer {
                call = call.defer(key);
            }
            match job_cluster {
                Some(cluster) => cluster.submit(call),
                None => call.submit(),
            }
        };
        // Handing the GIL to another thread and back costs more than a quick call.
        let submitted = if is_quick { submit() } else { options.py().detach(submit) };
        submitted.map(Execution::new).map_err(from_cluster_error)
    }
}
