//! Storage on one machine.
//!
//! * [`blobs`] is the chunk store: blobs on disk, verified chunk by chunk and mapped read-only
//!   ([`map`]). It reaches the file system through [`disk`](allhands_os::disk). [`pieces`] frames
//!   an array that is streamed while it is written.
//! * [`in_place`] maps a user's files without copying them, [`program`] stores executables, and
//!   [`tree`] the files that they need. [`folder`] has the versions of the files that a user names,
//!   whose permissions and times are their [`attributes`].
//! * [`digests`] hashes a user's files, and remembers the digests of large ones.
//! * [`scratch`] makes temporary directories.
//! * [`frames`] is the record format of the job history's files, and of the [`spool`] files that
//!   protect recent results from a crash.
//!
//! Only `map.rs` and `mapped.rs` use `unsafe`.

pub mod attributes;
pub mod blobs;
mod buffer;
pub mod digests;
pub mod folder;
pub mod frames;
pub mod in_place;
pub mod map;
pub mod mapped;
pub mod pieces;
pub mod program;
pub mod scratch;
pub mod spool;
mod threads;
pub mod tree;
