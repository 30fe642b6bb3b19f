//! Random bytes that distinguish a process or a file from all others. They come from the operating
//! system, not a clock.

use std::io;

use allhands_common::net::random;

/// 16 random bytes.
pub(crate) fn nonce() -> io::Result<[u8; 16]> {
    random::bytes()
}
