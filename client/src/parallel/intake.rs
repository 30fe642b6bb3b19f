//! Reads the calls of a `Parallel` from their source. Each call is handed on before the next is
//! read, because the source may block.

use std::sync::Arc;

use super::gate::FeedGate;
use crate::function::call::{Call, CallOptions, CallSource};

/// Tracks the position in a source of calls. Each method takes the source as a parameter, because
/// storing it here would make the futures and iterators that users get `!Send`.
#[derive(Debug)]
pub(super) struct CallReader {
    /// The first call, if it was read ahead to decide whether the calls can run inline.
    peeked_call: Option<Call>,
    is_inline: bool,
    /// Reports whether the next call is ready. It exists only if another thread reads the source.
    pub(super) gate: Option<Arc<FeedGate>>,
    /// The number of reads from the source so far.
    pub(super) read_count: usize,
    is_closed: bool,
}

impl CallReader {
    /// `inline` asks to run the calls on this thread, and is ignored if the first call needs a
    /// cluster.
    pub(super) fn new(source: &mut dyn CallSource, inline: bool) -> Self {
        let peeked_call = if inline { source.next() } else { None };
        let is_inline = inline
            && peeked_call
                .as_ref()
                .is_none_or(|first| !first.policy(&CallOptions::UNSET).needs_cluster());
        Self { peeked_call, is_inline, gate: None, read_count: 0, is_closed: false }
    }

    /// Whether the calls run in this thread.
    pub(super) const fn is_inline(&self) -> bool {
        self.is_inline
    }

    /// `false` if [`next`](Self::next) is known to block.
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        self.gate.as_ref().is_none_or(|gate| gate.is_ready(self.read_count))
    }

    #[inline]
    pub(super) fn next(&mut self, source: &mut dyn CallSource) -> Option<Call> {
        self.read_count += 1;
        match self.peeked_call {
            Some(_) => self.peeked_call.take(),
            None if self.is_closed => None,
            None => source.next(),
        }
    }

    /// Reads no more calls.
    pub(super) fn close(&mut self) {
        self.peeked_call = None;
        self.gate = None;
        self.is_closed = true;
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// How many calls are left, if the source knows that.
    pub(super) fn remaining(&self, source: &dyn CallSource) -> Option<u64> {
        let (least, most) = source.size_hint();
        (most == Some(least)).then(|| least.saturating_add(self.peeked_call.iter().len()) as u64)
    }
}
