//! The back end without processes: calls run on a pool of the program's threads. Nothing is cached,
//! and tasks see the program's own files.

pub(crate) mod arrays;
pub(crate) mod files;
pub(crate) mod jobs;
pub(crate) mod link;
pub(crate) mod process;
pub(crate) mod task;
