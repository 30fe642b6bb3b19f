//! The platform of a build whose tasks run in other processes.

pub(crate) use allhands_os::abort_message;
pub use allhands_os::buffer::allocate_buffer;
pub use allhands_os::own_threads::spawn as spawn_own_thread;
pub use allhands_store::blobs::{Blob, ReadError};
pub use allhands_store::in_place::{FileInPlace, InPlaceError};
pub use allhands_store::map::{FileRange, Map, PrivateMap};
