//! A lock-free queue of records that drops duplicates. Any thread or forked child may add to it,
//! even in a signal handler.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

/// The maximum number of records that are remembered to detect duplicates. Beyond that, a record
/// may be queued twice.
const SEEN_RECORDS_MAX: usize = 10_000;

const RING_BYTES_DEFAULT: usize = 2 << 20;

/// `RING_BYTES` is the capacity of the queue. Only the part that was used takes memory.
#[derive(Debug)]
pub struct Journal<const RING_BYTES: usize = RING_BYTES_DEFAULT> {
    /// Identifies the current period, a span of time that the journal's owner defines. Duplicates
    /// are dropped only within one period.
    dedup_period: AtomicU64,
    seen_count: AtomicUsize,
    has_overflowed: AtomicBool,
    /// A hash set for detecting duplicates, which stays less than half full. Each entry is the hash
    /// of a record together with its period.
    seen_hashes: [AtomicU64; (2 * SEEN_RECORDS_MAX).next_power_of_two()],
    /// The read and write positions only grow, and are taken modulo the size of the ring.
    read_position: AtomicUsize,
    write_position: AtomicUsize,
    /// A ring buffer. Each record is a non-zero tag, which is written last, followed by
    /// zero-terminated bytes.
    ring: [AtomicU8; RING_BYTES],
}

impl<const RING_BYTES: usize> Journal<RING_BYTES> {
    /// Creates a journal that lives as long as the process.
    ///
    /// # Errors
    /// There is no memory.
    #[expect(unsafe_code, reason = "forked children share it")]
    pub fn new() -> io::Result<&'static Self> {
        let anywhere = std::ptr::null_mut();
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a free address.
        let map = unsafe { mmap_anonymous(anywhere, size_of::<Self>(), access, MapFlags::SHARED) }?;
        // SAFETY: the mapping is aligned and never unmapped, and zeros are valid for each field.
        Ok(unsafe { &*map.cast() })
    }

    /// Starts a new period of duplicate detection if `period` has changed. Records from earlier
    /// periods can then be added again.
    pub fn set_period(&self, period: impl Hash) {
        self.dedup_period.store(hash(period), Relaxed);
    }

    /// The hash of the value last given to `set_period`.
    pub fn dedup_period(&self) -> u64 {
        self.dedup_period.load(Relaxed)
    }

    /// Adds a record that consists of `parts`, unless it was already added in this period. No byte
    /// may be zero.
    pub fn add(&self, tag: u8, parts: &[&[u8]]) {
        if self.try_add(tag, parts).is_none() {
            self.has_overflowed.store(true, Relaxed);
        }
    }

    fn try_add(&self, tag: u8, parts: &[&[u8]]) -> Option<()> {
        if self.check_and_mark_seen(hash((self.dedup_period(), tag, parts)).max(1)) {
            return Some(());
        }
        let bytes = || parts.iter().copied().flatten();
        let length = 2 + bytes().count();
        let reserve = |end| {
            Some(end + length).filter(|end| *end <= self.read_position.load(Acquire) + RING_BYTES)
        };
        let start = self.write_position.fetch_update(Relaxed, Relaxed, reserve).ok()?;
        for (at, byte) in (start + 1..).zip(bytes()) {
            self.ring_byte(at).store(*byte, Relaxed);
        }
        self.ring_byte(start).store(tag, Release);
        Some(())
    }

    /// Returns whether the record with this hash was seen before, and remembers it if there is
    /// room.
    fn check_and_mark_seen(&self, hash: u64) -> bool {
        let (before, after) = self.seen_hashes.split_at(hash as usize % self.seen_hashes.len());
        for slot in after.iter().chain(before) {
            if slot.load(Relaxed) == 0 && self.seen_count.load(Relaxed) >= SEEN_RECORDS_MAX {
                break;
            } else if slot.compare_exchange(0, hash, Relaxed, Relaxed).is_ok() {
                self.seen_count.fetch_add(1, Relaxed);
                break;
            } else if slot.load(Relaxed) == hash {
                return true;
            }
        }
        false
    }

    const fn ring_byte(&self, at: usize) -> &AtomicU8 {
        &self.ring[at % RING_BYTES]
    }

    /// Whether any record was dropped for lack of space since the last call.
    pub fn take_overflow_flag(&self) -> bool {
        self.has_overflowed.swap(false, Relaxed)
    }

    /// Whether records have been added that were not taken.
    #[inline]
    pub fn has_pending(&self) -> bool {
        self.read_position.load(Relaxed) != self.write_position.load(Relaxed)
    }

    /// Removes and returns the oldest record, if it is completely written. Only one thread at a
    /// time may call this.
    pub fn take(&self) -> Option<(u8, Vec<u8>)> {
        if self.seen_count.load(Relaxed) >= SEEN_RECORDS_MAX {
            for hash in &self.seen_hashes {
                hash.store(0, Relaxed);
            }
            self.seen_count.store(0, Relaxed);
        }
        let start = Some(self.read_position.load(Relaxed)).filter(|_| self.has_pending())?;
        let tag = Some(self.ring_byte(start).swap(0, Acquire)).filter(|tag| *tag != 0)?;
        let bytes = (start + 1..).map(|at| self.ring_byte(at).swap(0, Relaxed));
        let bytes: Vec<u8> = bytes.take_while(|byte| *byte != 0).collect();
        self.read_position.store(start + 2 + bytes.len(), Release);
        Some((tag, bytes))
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_record_is_taken_once_in_each_period_unless_too_many_wait() {
        let journal = <Journal>::new().unwrap();
        let long = [b'x'; 999];
        let add = |count: usize| {
            for n in 0..count {
                journal.add(1, &[n.to_string().as_bytes(), &long]);
            }
        };
        let take = || std::iter::from_fn(|| journal.take()).collect::<Vec<_>>();
        // The third period's records wrap around the end of the ring buffer.
        for period in 0..3 {
            journal.set_period(period);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| add(1000));
                }
            });
            let taken = take();
            assert_eq!((taken.len(), BTreeSet::from_iter(&taken).len()), (1000, 1000));
            assert!(taken.iter().all(|(tag, bytes)| *tag == 1 && bytes.ends_with(&long)));
            assert!(!journal.has_pending() && !journal.take_overflow_flag());
        }
        for n in 0..SEEN_RECORDS_MAX {
            journal.add(2, &[n.to_string().as_bytes()]);
        }
        assert_eq!((take().len(), journal.take_overflow_flag()), (SEEN_RECORDS_MAX, false));
        for _ in 0..2 {
            journal.add(3, &[b"after the table was full"]);
        }
        assert_eq!(take().len(), 1);
        add(3000);
        assert!(take().len() < 3000 && journal.take_overflow_flag());
    }
}
