//! Collects all outcomes of a `Parallel` into one vector, for methods such as `run`.

use super::OnError;
use crate::error::TaskError;
use crate::payload::{Codec, DecodeError, Decoder};

/// Collects outcomes, in order.
pub(super) trait OutcomeSink {
    /// Makes room for `tasks` outcomes. Called at most once, before any outcome is pushed.
    fn reserve(&mut self, tasks: usize);

    /// Decodes and appends a value.
    fn push_value(&mut self, codec: Codec, bytes: &[u8]) -> Result<(), DecodeError>;

    /// Appends an error, or returns it if it ends the call.
    fn push_error(&mut self, error: TaskError) -> Result<(), TaskError>;
}

/// The [`OutcomeSink`] that builds the vector that `run` returns.
pub(super) struct Collector<R, M: OnError> {
    decoder: Decoder<R>,
    pub(super) results: M::Out<R>,
}

impl<R, M: OnError> Collector<R, M> {
    pub(super) fn new(decoder: Decoder<R>) -> Self {
        Self { decoder, results: M::with_capacity(0) }
    }
}

impl<R, M: OnError> OutcomeSink for Collector<R, M> {
    fn reserve(&mut self, tasks: usize) {
        self.results = M::with_capacity(tasks);
    }

    fn push_value(&mut self, codec: Codec, bytes: &[u8]) -> Result<(), DecodeError> {
        // `push` fails only for an `Err`, so its result can be ignored.
        _ = M::push(&mut self.results, Ok((self.decoder.0)(codec, bytes)?));
        Ok(())
    }

    fn push_error(&mut self, error: TaskError) -> Result<(), TaskError> {
        M::push(&mut self.results, Err(error))
    }
}
