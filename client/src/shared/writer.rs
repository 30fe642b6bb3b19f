//! Arrays that are written piece by piece, and become shared when they are finished.

use std::fmt;
use std::io;
use std::marker::PhantomData;

use bytemuck::Pod;

use super::put::Destination;
use super::{Shared, size_of_element};
use crate::backend::arrays::Sink;
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind, Result, chain};

/// Writes an array of any size, and returns a [`Shared`] handle at the end.
///
/// Elements go straight to disk, so the array may be larger than memory. In a task they go to the
/// worker's disk, and the handle can be [a result](Shared#as-a-result). In the program they are
/// stored as with [`Cluster::put`](crate::Cluster::put). Dropping the writer before
/// [`finish`](Self::finish) discards the array.
///
/// ```no_run
/// use allhands::prelude::*;
/// use allhands::Failure;
///
/// /// Rows of 1,024 numbers, one after the other.
/// fn simulate(steps: u64) -> Result<Shared<[f64]>, Failure> {
///     let mut array = ArrayWriter::of_rows(&[1024])?;
///     let mut row = vec![0.0; 1024];
///     for step in 0..steps {
///         row.fill(step as f64);
///         array.push(&row)?;
///     }
///     Ok(array.finish()?)
/// }
/// ```
///
/// An `ArrayWriter<u8>` implements [`io::Write`].
pub struct ArrayWriter<T: Pod> {
    /// The length of each axis but the first.
    row_shape: Vec<u64>,
    elements_written: u64,
    /// `None` after a write has failed.
    sink: Option<Sink>,
    element_type: PhantomData<fn(T)>,
}

impl<T: Pod> ArrayWriter<T> {
    /// Starts a one-dimensional array.
    ///
    /// # Errors
    /// The cluster is unavailable, or the system refuses a pipe or a thread. This also fails on a
    /// thread that [cannot be attributed to a task](crate::Context::enter).
    pub fn new() -> Result<Self> {
        Self::of_rows(&[])
    }

    /// Starts an array whose rows have the shape `row`. The array's shape is the number of rows,
    /// followed by `row`.
    ///
    /// # Errors
    /// As for [`new`](Self::new), or a row has no elements.
    pub fn of_rows(row: &[usize]) -> Result<Self> {
        match Destination::current()? {
            Destination::Task => Self::with_sink(row, Sink::in_task()?),
            Destination::Cluster(cluster) => Self::of_rows_on(&cluster, row),
        }
    }

    /// Like [`of_rows`](Self::of_rows), but stores the array for `cluster`. An empty `row` makes a
    /// one-dimensional array.
    ///
    /// # Errors
    /// As for [`of_rows`](Self::of_rows).
    pub fn of_rows_on(cluster: &Cluster, row: &[usize]) -> Result<Self> {
        Self::with_sink(row, Sink::in_program(cluster.link())?)
    }

    fn with_sink(row: &[usize], sink: Sink) -> Result<Self> {
        let row_shape: Vec<u64> = row.iter().map(|axis| *axis as u64).collect();
        let elements = row_shape.iter().try_fold(1u64, |product, axis| product.checked_mul(*axis));
        if elements.is_none_or(|elements| elements == 0) {
            let what = format!(
                "cannot write rows of the shape {row_shape:?}: a row must have at least one element, \
                 and fewer than 2^64"
            );
            return Err(Error::new(ErrorKind::Shape(what)));
        }
        // This rejects zero-sized elements at compile time.
        _ = size_of_element::<T>();
        Ok(Self { row_shape, elements_written: 0, sink: Some(sink), element_type: PhantomData })
    }

    /// Appends elements. They may be one row, several rows, or part of a row.
    ///
    /// # Errors
    /// There is no room for the elements. All later writes fail too.
    pub fn push(&mut self, elements: &[T]) -> Result<()> {
        let mut sink = self.sink.take().ok_or_else(earlier_write_failed)?;
        if let Err(error) = sink.push(bytemuck::cast_slice(elements)) {
            return Err(sink.into_error(error).into());
        }

        self.sink = Some(sink);
        self.elements_written += elements.len() as u64;
        Ok(())
    }

    /// How many elements were written.
    pub const fn elements(&self) -> u64 {
        self.elements_written
    }

    /// Waits until the array is stored, and returns its handle.
    ///
    /// # Errors
    /// The last row is incomplete, or there is no room. The array is then discarded.
    pub fn finish(self) -> Result<Shared<[T]>> {
        let Self { row_shape, elements_written, sink, .. } = self;
        let row_length: u64 = row_shape.iter().product();
        if !elements_written.is_multiple_of(row_length) {
            return Err(Error::new(ErrorKind::Shape(format!(
                "{elements_written} elements were written, which is not a whole number of rows of the \
                 shape {row_shape:?}"
            ))));
        }
        let mapping = sink.ok_or_else(earlier_write_failed)?.finish()?;
        let shape: Vec<u64> =
            std::iter::once(elements_written / row_length).chain(row_shape).collect();
        Shared::new(mapping, 0, &shape)
    }
}

fn earlier_write_failed() -> Error {
    Error::from_array_error(io::Error::new(
        io::ErrorKind::BrokenPipe,
        "an earlier write to this `ArrayWriter` failed: start again with a new one",
    ))
}

impl io::Write for ArrayWriter<u8> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let pushed = self.push(bytes);
        pushed.map(|()| bytes.len()).map_err(|error| io::Error::other(chain(&error)))
    }

    /// Does nothing: the array is not visible before [`finish`](ArrayWriter::finish).
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<T: Pod> fmt::Debug for ArrayWriter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = std::any::type_name::<T>();
        let elements = self.elements_written;
        write!(f, "ArrayWriter({of}, {elements} elements)")
    }
}
