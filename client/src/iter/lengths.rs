//! How many items each piece of a loop has.
//!
//! The lengths ignore timing and the cluster, so that sums of floats are reproducible, and a named
//! run finds its pieces again. They need not suit the items' run time: there are thousands of
//! pieces, and the scheduler sends quick ones in ranges.

/// A task costs about a microsecond, so this many pieces cost little, and yet fill a large cluster.
const PIECES: u64 = 1 << 14;

/// The number of pieces if each makes an accumulator or another state, which may be large. With
/// 128, a short fold into maps takes a quarter less time, but no fold could fill a large cluster.
const PIECES_WITH_STATE: u64 = 1 << 10;

/// A loop that captures large locks has fewer pieces, so that they compare about this much in all.
const COMPARED_BYTES_MAX: u64 = 1 << 27;
const PIECES_WITH_LOCKS_MIN: u64 = 1 << 7;

/// A piece has at most this fraction of the remaining items, so that the slots finish together.
const TAIL_DIVISOR: u64 = 64;

/// Keeps the pieces of an almost endless range from running for hours.
const LEN_MAX: u64 = 1 << 24;

/// A source of unknown length sends each item, so longer pieces would save nothing.
const STREAMED_LEN_MAX: u64 = 1 << 14;

/// The user's limits on the length of a piece.
#[derive(Debug, Clone, Copy)]
pub(super) struct LengthLimits {
    pub(super) min: usize,
    pub(super) max: usize,
    /// The size of what the captured locks contain, which each piece compares.
    pub(super) lock_bytes: u64,
}

impl Default for LengthLimits {
    fn default() -> Self {
        Self { min: 1, max: usize::MAX, lock_bytes: 0 }
    }
}

impl LengthLimits {
    /// No piece of a loop over `total` items is longer than this.
    pub(super) fn longest(self, total: u64, has_state: bool) -> u64 {
        total.div_ceil(self.piece_count(has_state)).min(self.max as u64).max(self.min as u64)
    }

    /// The length of the piece that begins with item `start` of `total`.
    pub(super) fn piece_len(self, start: u64, total: Option<u64>, has_state: bool) -> usize {
        let pieces = self.piece_count(has_state);
        let len = match total {
            Some(total) => {
                // A search may end long before its range does, so the first pieces are short.
                let head = start / (pieces / 16);
                let tail = total.saturating_sub(start) / TAIL_DIVISOR;
                total.div_ceil(pieces).min(head).min(tail).min(LEN_MAX)
            }
            // Any piece may be the last.
            None => (start / (pieces / 4)).min(STREAMED_LEN_MAX),
        };
        (len as usize).min(self.max).max(self.min)
    }

    fn piece_count(self, has_state: bool) -> u64 {
        let usual = if has_state { PIECES_WITH_STATE } else { PIECES };
        (COMPARED_BYTES_MAX / self.lock_bytes.max(1)).clamp(PIECES_WITH_LOCKS_MIN, usual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lengths(total: u64, has_state: bool) -> Vec<usize> {
        let mut all = Vec::new();
        let mut start = 0;
        while start < total {
            let len = LengthLimits::default().piece_len(start, Some(total), has_state);
            start += len as u64;
            all.push(len);
        }
        all
    }

    #[test]
    fn short_loop_has_a_task_for_each_item() {
        assert_eq!(lengths(16_384, false).len(), 16_384);
        assert_eq!(lengths(1024, true).len(), 1024);
    }

    #[test]
    fn long_loop_has_few_pieces_and_single_items_at_both_ends() {
        let all = lengths(1_000_000_000, false);
        assert!(
            all.len() < 30_000,
            "the loop should be split into fewer than 30,000 pieces, not {}",
            all.len()
        );
        assert_eq!(all.iter().max(), Some(&61_036));
        assert!(all[..100].iter().chain(&all[all.len() - 100..]).all(|len| *len == 1));
    }
}
