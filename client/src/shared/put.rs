//! `put` copies an array into the nearest store: the worker's in a task, otherwise the cluster's.

use std::cell::RefCell;
use std::io::Read;
use std::sync::Arc;

use allhands_calls::arrays::mapping::Mapping;
use bytemuck::Pod;

use super::Shared;
use crate::backend::{arrays, task};
use crate::cluster::Cluster;
use crate::error::Result;

thread_local! {
    /// The cluster of the `n_jobs(1)` call that is running on this thread.
    static INLINE_CLUSTER: RefCell<Option<Cluster>> = const { RefCell::new(None) };
}

/// Where this thread puts arrays.
pub(super) enum Destination {
    /// The worker that runs this thread's task.
    Task,
    /// A cluster that this process has a session with.
    Cluster(Cluster),
}

impl Destination {
    pub(super) fn current() -> Result<Self> {
        if task::is_running() {
            return Ok(Self::Task);
        }
        match INLINE_CLUSTER.with_borrow(Clone::clone) {
            Some(cluster) => Ok(Self::Cluster(cluster)),
            None => Ok(Self::Cluster(Cluster::from_env()?)),
        }
    }
}

/// Calls `run`. Meanwhile, `put` on this thread stores arrays in `cluster`, if one is given.
pub(crate) fn with_inline_cluster<R>(cluster: Option<&Cluster>, run: impl FnOnce() -> R) -> R {
    struct InlineClusterGuard(Option<Cluster>);
    impl Drop for InlineClusterGuard {
        fn drop(&mut self) {
            INLINE_CLUSTER.set(self.0.take());
        }
    }
    let Some(cluster) = cluster else { return run() };
    let _restore = InlineClusterGuard(INLINE_CLUSTER.replace(Some(cluster.clone())));
    run()
}

/// An element of a shared array: any [`Pod`].
#[diagnostic::on_unimplemented(
    message = "`put` shares arrays of plain numbers, and `{Self}` is not one",
    label = "not an array of plain data",
    note = "to share any serde value with the tasks of a loop, write \
         `capture!([value] |item| …)`",
    note = "a `#[repr(C)]` struct of numbers is plain data if it derives `bytemuck::Pod`"
)]
pub trait Element: Pod {}

#[diagnostic::do_not_recommend]
impl<T: Pod> Element for T {}

/// Copies an array into the cluster, and returns a handle on it. To share any other value, use
/// [`capture!`](crate::capture).
///
/// In the program, this is [`Cluster::put`] on [`Cluster::from_env`]. A task under `n_jobs(1)` uses
/// the cluster of its call instead.
///
/// In a task, the array stays on the worker. Return the handle anywhere in
/// [the result](Shared#as-a-result) to keep the array. Otherwise it is released with the task's
/// outcome, or after the last of the task's own calls that use it.
///
/// For an array that does not fit into memory, use [`ArrayWriter`](crate::ArrayWriter).
///
/// ```no_run
/// use allhands::prelude::*;
///
/// fn numbers(n: u64) -> Shared<[u64]> {
///     let numbers: Vec<u64> = (0..n).collect();
///     allhands::put(&numbers).expect("the worker has room")
/// }
///
/// let arrays = Parallel::new().run((1..9).map(|n| delayed(numbers)(n << 20)))?;
/// // They lie with the workers that made them; this fetches eight bytes' chunk of one.
/// println!("{}", arrays[3].slice(7..8)[0]);
/// # Ok::<(), allhands::RunError>(())
/// ```
///
/// # Errors
/// There is no room for the array, or the cluster is unavailable. This also fails on a thread that
/// [cannot be attributed to a task](crate::Context::enter).
// The comment in the signature is a hint: the compiler quotes that line if a user passes a struct.
pub fn put<T: Element>(elements: &[T] /* a struct: use capture! */) -> Result<Shared<[T]>> {
    match Destination::current()? {
        Destination::Cluster(cluster) => cluster.put(elements),
        Destination::Task => {
            let mapping = arrays::put_in_task(bytemuck::cast_slice(elements))?;
            Shared::new(mapping, 0, &[elements.len() as u64])
        }
    }
}

/// Stores `bytes` in `cluster` or, in a task, with the worker.
pub(crate) fn store_bytes(bytes: &[u8], cluster: Option<&Cluster>) -> Result<Arc<Mapping>> {
    with_inline_cluster(cluster, || put(bytes)).map(|stored| Arc::clone(&stored.mapping))
}

impl Cluster {
    /// Copies an array into the cluster, and returns a handle on it. Tasks map the array instead of
    /// receiving a copy. It lives as long as a handle or an unfinished call refers to it.
    ///
    /// An embedded cluster stores the array in its worker's store. With a real cluster, this
    /// process stores it in the temporary directory. Each worker fetches the parts that its tasks
    /// need once, from this process or from another worker.
    ///
    /// # Errors
    /// There is no room for the array, or the disk fails.
    pub fn put<T: Element>(&self, of: &[T] /* else use capture! */) -> Result<Shared<[T]>> {
        let mapping = Mapping::from_stored_blob(self.link().put_bytes(bytemuck::cast_slice(of))?)?;
        Shared::new(mapping, 0, &[of.len() as u64])
    }

    /// Like [`put`](Self::put), but reads the bytes from `reader`. The data may be larger than
    /// memory.
    ///
    /// # Errors
    /// As for [`put`](Self::put), or `reader` fails.
    pub fn put_reader(&self, reader: impl Read + Send) -> Result<Shared<[u8]>> {
        let mapping = Mapping::from_stored_blob(self.link().put_reader(reader)?)?;
        let bytes = mapping.content().bytes();
        Shared::new(mapping, 0, &[bytes])
    }
}
