//! The attribute macros `#[task]`, `#[main]` and `#[test]`. Users import them from the crate
//! `allhands`, which re-exports them.
//!
//! Start at `task.rs`: it parses the attribute (`attribute.rs`), checks the signature
//! (`signature.rs`), hashes the source (`digest.rs`) and generates the items. `entry_point.rs` has
//! `#[main]` and `#[test]`, and `capture.rs` has the expansion of `capture!`.
//!
//! On an error, the macros emit the user's original code along with the error, so that editors can
//! still analyse that code.

mod attribute;
mod capture;
mod compilation;
mod digest;
mod entry_point;
mod own_crates;
mod signature;
mod task;
mod units;

use proc_macro::TokenStream;
use proc_macro2::TokenStream as Tokens;
use quote::quote;

/// Makes a function `f` a task with a stable name and default options, and generates
/// `f::delayed(..)`, `f::submit(..)` and `f::call(..)`.
///
/// ```ignore
/// #[allhands::task(retries = 3, timeout = "30s", resources(cpus = 2, memory = "4GiB"))]
/// fn mean(xs: &[f64]) -> f64 {
///     xs.iter().sum::<f64>() / xs.len() as f64
/// }
///
/// mean(&data);                    // runs here and now
/// mean::delayed(&data);           // a call for `Parallel`
/// mean::submit(&data)?;           // sent at once; what comes of it is in an `Execution`
/// ```
///
/// `mean::call(&data)?` submits the call and waits for its value.
///
/// # Arguments
///
/// | argument | meaning | default |
/// |---|---|---|
/// | `name = "..."` | the stable name | the function's path |
/// | `retries = n` | reruns after a panic, timeout or `Err` | 0 |
/// | `when = predicate` | which failures are retried | all |
/// | `backoff = "100ms"` | the pause before a retry, doubling up to 30 s | 100 ms |
/// | `backoff(first = "100ms", max = "30s")` | the same, with another maximum | |
/// | `delay = "2s"` | the earliest start after the submit | none |
/// | `timeout = "30s"` | limits one run | none |
/// | `queue_timeout = "5m"` | limits the wait for a slot | none |
/// | `deadline = "1h"` | limits the time from submit to result | none |
/// | `recurrent` | runs again until it returns `Some` | runs once |
/// | `memo` | equal submitted calls share the first one's result | each runs |
/// | `defer` | among equal submitted calls that have not started, the newest runs | each runs |
/// | `group = "..."` | labels the calls, to show and cancel them together | none |
/// | `priority = n` | higher priorities start first | 0 |
/// | `resources(cpus = 2, memory = "2GiB", gpu = 1)` | what a run needs | one cpu |
/// | `idempotent = false` | never runs twice, even after a lost worker | `true` |
/// | `speculate` | starts an unusually slow call again on an idle worker | `false` |
/// | `replicas = 2` | keeps each large result on this many workers | 1, or 2 if not idempotent |
/// | `codec = "bincode"`, `"cbor"` | accepted, and without effect: one encoding carries every type | |
/// | `wait`, `wait(x, y)` | starts when the executions in its parameters have ended | at once |
/// | `cache` | caches the results: see below | each call runs |
/// | `depends_on(f, g)` | with a `version`: an edit to these tasks also makes a new version | none |
/// | `crate = path` | the path of the crate `allhands` | `::allhands` |
///
/// * `when` takes a `fn(&E) -> bool` on the error, or a `fn(&str) -> bool` on its text.
/// * `queue_timeout` counts from when the delay is over and the dependencies have ended. `deadline`
///   includes all waits, retries and rounds.
/// * A `recurrent` function returns `Option<T>` or `Result<Option<T>, E>`, and its caller receives
///   a `T`. `delay` is the pause between rounds. `delayed(f)` runs such a function only once.
/// * `memo` does not merge the calls of a `Parallel`. With `defer`, all callers get the newest
///   call's result. `defer` is usually combined with `delay`.
/// * A task that waits for other tasks frees its cpus, but keeps its other `resources`.
/// * Times have a unit, as in `"250ms"`, `"1.5h"` or `"1h 30min"`; `m` means minutes. Sizes have a
///   unit too: `GiB` is 2^30 bytes, and `GB` and `G` are 10^9.
///
/// # Signature
///
/// * Parameters may be `&str`, `&Path`, `&[T]` and `&T`. The executor owns the value, and lends it
///   to the function.
/// * A generic task must return a serde type. For other errors, return
///   `Result<T, allhands::Failure>`.
/// * The attribute works only on free functions. For a method, write
///   `delayed(|value: T| value.method())`.
/// * The attribute defines a type with the function's name. So a task must not share its name with
///   a type, module or crate in the same scope.
///
/// # `async fn`
///
/// An `async fn` holds neither a slot nor a thread while it awaits executions, so thousands can
/// wait in one process. It resumes on any free thread, so its future must be `Send`. If the future
/// is not `Send`, or the task is generic, the task frees its slot but keeps a thread. A task that
/// awaits anything else, such as a timer or a socket, keeps its slot.
///
/// A tokio runtime with time and I/O is available. Futures that are spawned on it are not part of
/// the task: they have no `allhands::context()`, and cannot submit or await executions. `join!` and
/// `FuturesUnordered` stay within the task.
///
/// # `cache`
///
/// ```ignore
/// #[allhands::task(cache(max_age = "1h", ignore(log)))]
/// fn rate(currency: &str, day: u32, log: bool) -> Result<f64, Failure> { ... }
/// ```
///
/// A stored result is used if the code, the arguments, and the files and variables that the call
/// has read are as they were. Errors, panics, cancelled calls and results that hold executions are
/// not cached. `rate::delayed(..).refresh()` recomputes a result. Return large data as a `Shared`,
/// which a hit maps instead of decoding.
///
/// | `cache(...)` | meaning | default |
/// |---|---|---|
/// | `max_age = "1h"` | older results are recomputed | any age |
/// | `ignore(x, y)` | these parameters are left out of the key | all count |
/// | `version = n` | results are kept until you change this number, whatever the code is | see below |
/// | `key = "program"` | each build of the program has its own results, also for a function in a library | see below |
/// | `namespace = "..."` | results in other namespaces are not used. An admin can open a namespace to a team, which shares the results of a `version` | one for all |
///
/// # When the code changes
///
/// A function in a library crate keeps its results until Cargo compiles that library again, so an
/// edit to a binary loses none, and binaries share them. A function in a binary has new results
/// with each build of the program. So does a generic function, a call with an initializer, and any
/// function of a program that collects items from all its crates, as `typetag` does.
///
/// For that, each compilation of a library gets a random id. A library with a cached function thus
/// does not compile to the same bytes twice, unless the function has a `version` or a `key`.
///
/// `depends_on` compares the tokens of the named tasks, without comments and whitespace. It also
/// covers the values of their `cfg`s, and the files and variables that they include at compile
/// time.
#[proc_macro_attribute]
pub fn task(attribute: TokenStream, item: TokenStream) -> TokenStream {
    let item = Tokens::from(item);
    let expanded = task::expand(attribute.into(), item.clone());
    // The function itself is always emitted unchanged, even after an error.
    let rest = expanded.unwrap_or_else(|error| error.to_compile_error());
    quote!(#item #rest).into()
}

/// Lets workers run this program's tasks. Put it on `main`.
///
/// If a worker started this process as an executor, the process runs tasks instead of the body of
/// `main`. Otherwise `main` runs as usual, and `allhands::shutdown` is called when it ends.
///
/// Works above and below `#[tokio::main]`. Accepts `crate = path`.
#[proc_macro_attribute]
pub fn main(attribute: TokenStream, item: TokenStream) -> TokenStream {
    expand_entry_point(entry_point::expand_main, attribute.into(), item.into())
}

/// Replaces `#[test]` for tests that use allhands. Workers run the tasks in copies of the test
/// binary.
///
/// The test has an embedded cluster and an empty cache of its own, whatever `ALLHANDS_CLUSTER` and
/// `ALLHANDS_CACHE` say. Both end with it. With `#[allhands::test(from_env)]`, it uses what those
/// variables name, as a program does.
///
/// One such test per binary is enough: plain `#[test]` functions can then use allhands too. They
/// share one more embedded cluster, whose cache is empty at first. So do the threads that a test
/// starts, unless it hands them its `Cluster::from_env()`.
///
/// Works with `#[should_panic]`, `#[ignore]` and `-> Result`. For an `async` test, put
/// `#[tokio::main(flavor = "current_thread")]` below it. Accepts `crate = path`.
#[proc_macro_attribute]
pub fn test(attribute: TokenStream, item: TokenStream) -> TokenStream {
    expand_entry_point(entry_point::expand_test, attribute.into(), item.into())
}

/// Expands `allhands::capture!`, which puts the path of its crate first.
#[doc(hidden)]
#[proc_macro]
pub fn capture_in(input: TokenStream) -> TokenStream {
    syn::parse_macro_input!(input as capture::Capture).expand().into()
}

fn expand_entry_point(
    expand: fn(Tokens, Tokens) -> syn::Result<Tokens>,
    attribute: Tokens,
    item: Tokens,
) -> TokenStream {
    let expanded = expand(attribute, item.clone()).unwrap_or_else(|error| {
        let error = error.to_compile_error();
        quote!(#item #error)
    });
    expanded.into()
}
