//! Enlarges the kernel's futex hash table of this process.
//!
//! Since Linux 6.17 the table has four buckets for each core, however many threads wait. Each
//! wake-up searches a bucket, so thousands of waiting threads make wake-ups slow.

#![expect(unsafe_code, reason = "rustix lacks this `prctl`")]

use libc::{c_int, c_ulong};

const PR_FUTEX_HASH: c_int = 78;
const PR_FUTEX_HASH_SET_SLOTS: c_ulong = 1;
const PR_FUTEX_HASH_GET_SLOTS: c_ulong = 2;

/// The size of the enlarged table, which must be a power of two. A bucket takes 64 bytes.
const BUCKETS: u16 = 4096;

/// Makes room for thousands of waiting threads, which takes some 30 ms. If the kernel refuses,
/// wake-ups are only slower.
pub fn grow_table() {
    if is_table_small() {
        futex_hash_prctl(PR_FUTEX_HASH_SET_SLOTS, BUCKETS.into());
    }
}

/// Whether the table has fewer than `BUCKETS` buckets. Older kernels return an error, as they have
/// one large table for all processes.
fn is_table_small() -> bool {
    (1..BUCKETS.into()).contains(&futex_hash_prctl(PR_FUTEX_HASH_GET_SLOTS, 0))
}

fn futex_hash_prctl(operation: c_ulong, buckets: c_ulong) -> c_int {
    const UNUSED_ARGUMENT: c_ulong = 0;
    // SAFETY: the call takes only numbers, and the kernel moves the waiting threads to the new
    // table.
    unsafe { libc::prctl(PR_FUTEX_HASH, operation, buckets, UNUSED_ARGUMENT, UNUSED_ARGUMENT) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_of_a_process_with_threads_grows() {
        std::thread::spawn(grow_table).join().unwrap();
        assert!(!is_table_small());
    }
}
