//! A loop's items as they arrive: as an iterator, or as a stream.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::{fmt, vec};

use futures_util::Stream;

use super::chain::{Chain, Piece, Task};
use super::collect::is_err;
use super::pieces::Pieces;
use super::source::Source;
use super::{DistIter, Owned, Returnable};
use crate::error::{Error, Result};
use crate::function::Arg;

/// Yields the items in order, while later ones are still being computed.
///
/// The source is read only [a little ahead](crate::Parallel::pre_dispatch), so it may be endless.
/// Dropping the iterator cancels the other tasks, and so does the first error.
///
/// ```no_run
/// # use allhands::prelude::*;
/// for cube in (0u64..).into_dist_iter().map(|n| n.pow(3)) {
///     if cube? > 1_000_000 {
///         break;
///     }
/// }
/// # Ok::<(), allhands::Error>(())
/// ```
// No attribute can reword the error of a `for`, but it shows the bound below with its comment.
impl<C: Chain> IntoIterator for DistIter<C>
where
    C::Item: Returnable<Owned: Arg>, // The items must derive serde's `Serialize` and `Deserialize`.
{
    type Item = Result<Owned<C>>;
    type IntoIter = IntoIter<C::Source, Owned<C>>;

    #[track_caller]
    fn into_iter(self) -> Self::IntoIter {
        self.arrivals("into_iter", true)
    }
}

impl<C: Chain> DistIter<C> {
    /// Yields the items in order, as a `for` over the loop does.
    #[expect(clippy::should_implement_trait, reason = "it does, but this method has better errors")]
    #[track_caller]
    pub fn into_iter(self) -> IntoIter<C::Source, Owned<C>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        IntoIterator::into_iter(self)
    }

    /// Like [`into_iter`](Self::into_iter), but yields each item as soon as it is ready. For its
    /// position, call [`enumerate`](Self::enumerate) first.
    #[track_caller]
    pub fn into_unordered(self) -> IntoIter<C::Source, Owned<C>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        self.arrivals("into_unordered", false)
    }

    /// The async form of [`into_iter`](Self::into_iter).
    ///
    /// The stream encodes and decodes items while it is polled. If they have megabytes, run the
    /// loop in [`unblock`](crate::unblock) instead.
    #[track_caller]
    pub fn into_stream(self) -> IntoStream<C::Source, Owned<C>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        IntoStream(self.arrivals("into_stream", true))
    }

    /// The async form of [`into_unordered`](Self::into_unordered).
    #[track_caller]
    pub fn into_unordered_stream(self) -> IntoStream<C::Source, Owned<C>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        IntoStream(self.arrivals("into_unordered_stream", false))
    }

    #[track_caller]
    fn arrivals(self, method: &str, is_ordered: bool) -> IntoIter<C::Source, Owned<C>>
    where
        C::Item: Returnable<Owned: Arg>,
    {
        let work = |piece: &mut Piece<C>, task: &Task| {
            let items: Vec<_> = C::items(piece, task).map(C::Item::own).collect();
            if items.iter().any(is_err) { Err(items) } else { Ok(items) }
        };
        let pieces = self.start(method, work, is_ordered).map_err(Some);
        IntoIter { pieces, poll_pieces: Pieces::poll, items: vec::IntoIter::default() }
    }
}

/// The items of a running loop, from [`into_iter`](DistIter::into_iter) or
/// [`into_unordered`](DistIter::into_unordered).
#[must_use = "nothing runs until the items are read"]
pub struct IntoIter<S: Source, T> {
    /// An error says why the loop could not start, until that has been yielded.
    pieces: Result<Pieces<S, Vec<T>>, Option<Error>>,
    /// With this, reading needs no bound on `T`, whose error would repeat that of the loop.
    poll_pieces: PollPieces<S, Vec<T>>,
    /// What is left of the last piece.
    items: vec::IntoIter<T>,
}

type PollPieces<S, T> = fn(&mut Pieces<S, T>, Option<&Waker>) -> Poll<Option<Result<(usize, T)>>>;

impl<S: Source, T> IntoIter<S, T> {
    fn poll(&mut self, waker: Option<&Waker>) -> Poll<Option<Result<T>>> {
        loop {
            if let Some(item) = self.items.next() {
                return Poll::Ready(Some(Ok(item)));
            }
            let next = match &mut self.pieces {
                Ok(pieces) => ready!((self.poll_pieces)(pieces, waker)),
                Err(error) => error.take().map(Err),
            };
            let Some((_, items)) = next.transpose()? else { return Poll::Ready(None) };
            self.items = items.into_iter();
        }
    }
}

impl<S: Source, T> Iterator for IntoIter<S, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        match self.poll(None) {
            Poll::Ready(next) => next,
            Poll::Pending => unreachable!("without a waker it blocks"),
        }
    }
}

impl<S: Source, T> fmt::Debug for IntoIter<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IntoIter").finish_non_exhaustive()
    }
}

/// The items of a running loop, from [`into_stream`](DistIter::into_stream) or
/// [`into_unordered_stream`](DistIter::into_unordered_stream).
#[derive(Debug)]
#[must_use = "nothing runs until the stream is polled"]
pub struct IntoStream<S: Source, T>(IntoIter<S, T>);

// No field is ever pinned.
impl<S: Source, T> Unpin for IntoStream<S, T> {}

impl<S: Source, T> Stream for IntoStream<S, T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        self.0.poll(Some(context.waker()))
    }
}
