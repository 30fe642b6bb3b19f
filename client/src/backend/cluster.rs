//! The back end of Linux: calls go through a session, and tasks run in executors.

mod addresses;
pub(crate) mod arrays;
pub(crate) mod files;
pub(crate) mod jobs;
pub(crate) mod link;
pub(crate) mod process;
pub(crate) mod task;
