//! Shared arrays: each machine has one copy, which all its tasks map.
//!
//! A [`Shared`] is a handle of about a hundred bytes when serialised. It holds a reference to the
//! underlying data (a blob, or a user's file that is used in place), a byte range in that data, and
//! a shape.
//!
//! * `handle` serialises and validates a handle. `identity` writes it for a cache key.
//! * `put` and `writer` make arrays, in tasks and in the program.
//! * `mutable`, `view` and `npy` are private copies, `ndarray` views and NumPy files.
//!
//! The maps behind the handles are managed in `allhands_calls::arrays`.

mod handle;
mod identity;
mod mutable;
#[cfg(feature = "npy")]
mod npy;
#[cfg(feature = "npy")]
pub use npy::Number;
pub(crate) mod put;
#[cfg(feature = "ndarray")]
mod view;
mod writer;

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::arrays::task;
use allhands_calls::context;
use allhands_calls::platform::FileInPlace;
use allhands_calls::platform::Map;
use allhands_common::blob::Content;
use allhands_common::failure::Cause;
use bytemuck::Pod;

pub use self::mutable::SharedMut;
pub use self::put::{Element, put};
pub use self::writer::ArrayWriter;
use crate::error::{Error, ErrorKind, Result};

/// A handle on a read-only array that tasks map into memory.
///
/// [`Cluster::put`](crate::Cluster::put) copies an array into the cluster once, and
/// [`Shared::open`] uses a file in place. As an argument, a handle takes about a hundred bytes. The
/// task reads the array as a slice, straight from the map.
///
/// ```no_run
/// use allhands::{Cluster, Parallel, Shared, delayed};
///
/// fn mean(part: Shared<[f64]>) -> f64 {
///     part.iter().sum::<f64>() / part.len() as f64
/// }
///
/// let cluster = Cluster::from_env()?;
/// let array = cluster.put(&vec![0.5; 1 << 20])?;
/// let means = Parallel::new().run(Shared::chunks(&array, 1 << 16).map(delayed(mean)))?;
/// # Ok::<(), allhands::Error>(())
/// ```
///
/// A machine fetches only the chunks that its tasks' handles cover. An array lives as long as a
/// handle or an unfinished call refers to it.
///
/// Elements are plain data ([`Pod`](bytemuck::Pod)): numbers, arrays of numbers, and `#[repr(C)]`
/// structs that derive `Pod`. They are stored in the machine's native layout.
///
/// # As a result
///
/// A task may make an array with [`put`](crate::put) or an [`ArrayWriter`], and return handles
/// anywhere in its result. The array stays on the worker, and other tasks get it from there. This
/// program fetches a handle's bytes when it first reads them. For a sliced handle, it fetches only
/// that slice.
///
/// ```no_run
/// use allhands::prelude::*;
///
/// fn squares(signal: Shared<[f64]>) -> Result<(f64, Shared<[f64]>), allhands::Failure> {
///     let squares: Vec<f64> = signal.iter().map(|x| x * x).collect();
///     Ok((squares.iter().sum(), allhands::put(&squares)?))
/// }
/// # let signal: Shared<[f64]> = Shared::open("signal")?;
/// let results = Parallel::new().try_run([delayed(squares)(signal)]).unwrap();
/// let (sum, squares) = &results[0];
/// println!("{sum}; the first: {:?}", &squares.slice(0..10)[..]);
/// # Ok::<(), allhands::Error>(())
/// ```
///
/// So reading such a handle as a slice may block. It panics if the array was lost with its worker
/// and cannot be recomputed. [`load`](Self::load) returns an error instead. Arrays in a task's
/// arguments are fetched before the task starts.
pub struct Shared<T: ?Sized> {
    mapping: Arc<Mapping>,
    /// The array's byte range in the underlying blob or file.
    byte_range: Range<u64>,
    /// The length of each axis, outermost first.
    shape: Box<[u64]>,
    /// A memory map of only `byte_range`, used if the blob or file is not mapped as a whole.
    range_map: OnceLock<Arc<Map>>,
    element_type: PhantomData<fn() -> Box<T>>,
}

impl<T: Pod> Shared<[T]> {
    /// Uses the whole file at `path` in place, as a one-dimensional array.
    ///
    /// Nothing is copied. An embedded cluster reads only the parts that tasks read. For a real
    /// cluster, the first call with the file reads all of it once, to hash its chunks. Parts that
    /// no task reads never leave this machine. A program that is connected to a real cluster, or
    /// has `ALLHANDS_CLUSTER` set, hashes the file for its embedded cluster too.
    ///
    /// Do not change the file, its name or its attributes while it is in use. Tasks that use a
    /// changed file fail with [`Cause::SourceChanged`](crate::Cause::SourceChanged), even if they
    /// crash by reading past the end of a truncated file. If the program itself reads past that
    /// end, it prints the reason and dies of SIGBUS. That includes tasks under `n_jobs(1)`.
    ///
    /// # Errors
    /// The file cannot be opened, is not a regular file, or its length is not a multiple of the
    /// element size.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let file = Arc::new(FileInPlace::open(path.as_ref()).map_err(Error::from_array_error)?);
        let bytes = file.file_ref().bytes;
        let elements = bytes / size_of_element::<T>();
        if elements * size_of_element::<T>() != bytes {
            return Err(Error::new(ErrorKind::Shape(format!(
                "{} has {bytes} bytes, which is not a multiple of the element size ({} bytes): \
                 open it as `Shared<[u8]>`, or a part of it with `open_part`",
                path.as_ref().display(),
                size_of::<T>()
            ))));
        }
        Self::new(Mapping::from_file_in_place(file)?, 0, &[elements])
    }

    /// Like [`open`](Self::open), but uses an array of `shape` that starts `offset` bytes into the
    /// file, for example after a header.
    ///
    /// # Errors
    /// As for [`open`](Self::open), or the file is too short, or `offset` is not a multiple of the
    /// element's alignment.
    pub fn open_part(path: impl AsRef<Path>, offset: u64, shape: &[usize]) -> Result<Self> {
        let file = Arc::new(FileInPlace::open(path.as_ref()).map_err(Error::from_array_error)?);
        let shape: Vec<u64> = shape.iter().map(|axis| *axis as u64).collect();
        Self::new(Mapping::from_file_in_place(file)?, offset, &shape)
    }

    /// Creates a handle on the array of `shape` that starts at byte `offset` of the mapping's blob
    /// or file.
    pub(crate) fn new(mapping: Arc<Mapping>, offset: u64, shape: &[u64]) -> Result<Self> {
        let bytes = handle::byte_range::<T>(offset, shape, mapping.content(), mapping.path())?;
        Ok(Self::from_parts(mapping, bytes, shape.into()))
    }

    /// The blob or file that this handle refers to, and the start and end of the array's bytes in
    /// it.
    pub(crate) fn location(&self) -> (Content, u64, u64) {
        (self.mapping.content(), self.byte_range.start, self.byte_range.end)
    }

    pub(crate) const fn from_parts(
        mapping: Arc<Mapping>,
        byte_range: Range<u64>,
        shape: Box<[u64]>,
    ) -> Self {
        Self { mapping, byte_range, shape, range_map: OnceLock::new(), element_type: PhantomData }
    }

    /// Returns the elements as a slice. Unlike dereferencing, this returns an error instead of
    /// panicking.
    ///
    /// The first read of a task's result fetches the data, and blocks meanwhile. In async code,
    /// call this on a thread that may block. Several threads may load the same or different handles
    /// at once.
    ///
    /// # Errors
    /// [`Error::cause`](crate::Error::cause) is one of:
    ///
    /// * [`Cause::BlobLost`](crate::Cause::BlobLost): the data was lost with its worker, and
    ///   cannot be computed again.
    /// * [`Cause::Unlent`](crate::Cause::Unlent): the data is unavailable for now, for example
    ///   because there is no leader or no room.
    pub fn load(&self) -> Result<&[T]> {
        self.load_bytes().map(cast_elements).map_err(Error::from_blob_failure)
    }

    #[inline]
    fn load_bytes(&self) -> Result<&[u8], Cause> {
        match self.mapping.bytes_if_mapped(&self.byte_range) {
            Some(bytes) => Ok(bytes),
            None => self.fetch(),
        }
    }

    #[cold]
    fn fetch(&self) -> Result<&[u8], Cause> {
        if let Some(part) = self.range_map.get() {
            return Ok(part);
        }
        match self.mapping.load(&self.byte_range)? {
            Some(part) => Ok(self.range_map.get_or_init(|| Arc::new(part))),
            None => Ok(self.mapping.bytes_if_mapped(&self.byte_range).unwrap_or_default()),
        }
    }

    /// Returns a handle on the elements in `range`, as a one-dimensional array.
    ///
    /// # Panics
    /// If the range ends past the array, or ends before it starts.
    pub fn slice(&self, range: Range<usize>) -> Self {
        let len = self.len();
        assert!(
            range.start <= range.end && range.end <= len,
            "range {range:?} is out of bounds for a shared array of {len} elements"
        );
        self.subarray(range.start as u64..range.end as u64, Box::new([range.len() as u64]))
    }

    /// Returns handles on consecutive [slices](Self::slice) of `size` elements. The last may be
    /// shorter. This fetches no data.
    ///
    /// Call it as `Shared::chunks(&array, size)`. `array.chunks(size)` is the method of the slice
    /// that a handle dereferences to, and yields slices.
    ///
    /// # Panics
    /// If `size` is 0.
    pub fn chunks(
        array: &Self,
        size: usize,
    ) -> impl DoubleEndedIterator<Item = Self> + ExactSizeIterator + Clone + use<T> {
        assert!(size > 0, "a chunk of a shared array needs at least one element");
        let all = array.clone();
        let len = array.len();
        (0..len).step_by(size).map(move |start| all.slice(start..start + size.min(len - start)))
    }

    /// Returns a handle on the rows in `range`, along the first axis. Only these rows are sent to a
    /// task.
    ///
    /// # Panics
    /// If the range ends past the first axis, or ends before it starts.
    pub fn rows(&self, range: Range<usize>) -> Self {
        let rows = self.shape.first().copied().unwrap_or(0);
        let start = range.start as u64;
        let end = range.end as u64;
        assert!(
            start <= end && end <= rows,
            "range {range:?} is out of bounds for a shared array of {rows} rows"
        );
        // An array without rows may have a row length that overflows.
        let row = self
            .shape
            .iter()
            .skip(1)
            .try_fold(1u64, |row, axis| row.checked_mul(*axis))
            .unwrap_or(0);
        let mut shape = self.shape.clone();
        shape[0] = end - start;
        self.subarray(start * row..end * row, shape)
    }

    pub(crate) const fn mapping(&self) -> &Arc<Mapping> {
        &self.mapping
    }

    fn subarray(&self, elements: Range<u64>, shape: Box<[u64]>) -> Self {
        let size = size_of_element::<T>();
        let start = self.byte_range.start;
        let bytes = start + elements.start * size..start + elements.end * size;
        Self::from_parts(Arc::clone(&self.mapping), bytes, shape)
    }

    /// Returns a handle on the same elements with another shape.
    ///
    /// # Errors
    /// The shape has a different number of elements.
    pub fn reshape(&self, shape: &[usize]) -> Result<Self> {
        let elements = shape.iter().try_fold(1usize, |product, axis| product.checked_mul(*axis));
        if elements != Some(self.len()) {
            return Err(Error::new(ErrorKind::Shape(format!(
                "cannot reshape a shared array of {} elements to {shape:?}: the number of \
                 elements must stay the same",
                self.len()
            ))));
        }
        let shape = shape.iter().map(|axis| *axis as u64).collect();
        Ok(Self { shape, ..self.clone() })
    }

    /// Reinterprets the bytes as a one-dimensional array of `U`.
    ///
    /// # Errors
    /// The length is not a multiple of the size of `U`, or the start is not aligned for `U`.
    pub fn cast<U: Pod>(&self) -> Result<Shared<[U]>> {
        let bytes = self.byte_range.end - self.byte_range.start;
        let elements = bytes / size_of_element::<U>();
        if elements * size_of_element::<U>() != bytes {
            return Err(Error::new(ErrorKind::Shape(format!(
                "cannot cast a shared array of {bytes} bytes: that is not a multiple of the new \
                 element size ({} bytes)",
                size_of::<U>()
            ))));
        }
        Shared::new(Arc::clone(&self.mapping), self.byte_range.start, &[elements])
    }

    /// Keeps a copy of the whole array on the given number of workers, for as long as a handle on
    /// the array exists. The number is capped at eight, and at the size of the cluster.
    ///
    /// This returns at once, and the workers fetch their copies in the background. A lost copy is
    /// replaced. It works for arrays from `put`, which this program also keeps, and for arrays that
    /// tasks return. It does nothing on an embedded cluster.
    ///
    /// Without replication, workers keep only the parts that their tasks have read, while they have
    /// room. See also [`Parallel::replicas`](crate::Parallel::replicas).
    ///
    /// # Errors
    /// The array is a file in place, or workers already keep too many arrays for this program.
    pub fn replicate(&self, workers: u8) -> Result<()> {
        Ok(self.mapping.replicate(workers)?)
    }

    /// The number of elements. This fetches no data.
    pub const fn len(&self) -> usize {
        ((self.byte_range.end - self.byte_range.start) / size_of_element::<T>()) as usize
    }

    /// Whether the array has no elements.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The length of each axis, outermost first.
    pub fn shape(&self) -> Vec<usize> {
        self.shape.iter().map(|axis| *axis as usize).collect()
    }

    /// Returns a private, writable copy. Pages are copied when they are first written, and other
    /// users of the array do not see the changes.
    ///
    /// # Errors
    /// The system cannot create another map, or a file in place has changed.
    pub fn to_mut(&self) -> Result<SharedMut<[T]>> {
        Ok(SharedMut::from_map(self.mapping.map_private(&self.byte_range)?, self.shape()))
    }
}

/// The size of an element in bytes. Zero-sized elements are a compile error.
const fn size_of_element<T>() -> u64 {
    const { assert!(size_of::<T>() > 0, "an array's elements must not be zero-sized") };
    size_of::<T>() as u64
}

/// Casts bytes whose length and alignment were checked when their handle was made.
fn cast_elements<T: Pod>(bytes: &[u8]) -> &[T] {
    // An empty slice may not be aligned.
    if bytes.is_empty() { &[] } else { bytemuck::cast_slice(bytes) }
}

impl<T: Pod> Deref for Shared<[T]> {
    type Target = [T];

    /// # Panics
    /// If the array is a task's result and has been lost. See [`load`](Shared::load).
    fn deref(&self) -> &[T] {
        match self.load_bytes() {
            Ok(bytes) => cast_elements(bytes),
            Err(cause) => panic_unavailable(cause),
        }
    }
}

/// Panics, because `deref` cannot return an error. A task then fails with `cause`, not with the
/// panic.
#[cold]
fn panic_unavailable(cause: Cause) -> ! {
    let message = cause.to_string();
    if context::is_set() {
        task::force_failure(Some(cause));
    }
    panic!("cannot read a shared array: {message}")
}

impl<T: Pod> AsRef<[T]> for Shared<[T]> {
    fn as_ref(&self) -> &[T] {
        self
    }
}

impl<T: ?Sized> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self {
            mapping: Arc::clone(&self.mapping),
            byte_range: self.byte_range.clone(),
            shape: self.shape.clone(),
            range_map: self.range_map.clone(),
            element_type: PhantomData,
        }
    }
}

impl<T: ?Sized> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let element = std::any::type_name::<T>();
        let content = self.mapping.content();
        write!(f, "Shared({element} {:?}, ", self.shape)?;
        match content {
            Content::Blob { .. } => write!(f, "{content}, ")?,
            Content::File(_) => match self.mapping.path() {
                Some(path) => write!(f, "{}, ", path.display())?,
                None => write!(f, "{content}, ")?,
            },
        }
        write!(f, "bytes {}..{})", self.byte_range.start, self.byte_range.end)
    }
}

#[cfg(test)]
mod tests;
