//! Handlers. A step that involves several parts runs on a handler, which borrows just those parts. So its fields say what
//! the step can read and change.

use super::Dispatcher;
use super::blobs::Blobs;
use super::clients::Clients;
use super::workers::Workers;

/// Answers those who ask for blobs, and chooses the workers that keep them.
pub(super) struct BlobHandler<'a> {
    pub(super) blobs: &'a mut Blobs,
    pub(super) workers: &'a mut Workers,
    pub(super) clients: &'a mut Clients,
}

impl Dispatcher {
    pub(super) const fn blob_handler(&mut self) -> BlobHandler<'_> {
        let Self { blobs, workers, clients, .. } = self;
        BlobHandler { blobs, workers, clients }
    }
}
