//! Arguments that are still a stub, because this executor's worker is of a release without direct links. The client
//! offers the real segment as a blob.

use std::sync::Arc;

use allhands_calls::arrays::mapping::{self, Mapping};
use allhands_common::failure::Cause;
use allhands_common::segment::Segment;
use allhands_common::segment::stub::{Origin, Stub};
use bytes::Bytes;

struct Mapped(Arc<Mapping>);

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        self.0.all()
    }
}

/// Fetches the segment that `stub` stands for. Returns it with the row of the batch's task `index`.
#[cold]
pub(super) fn fetch(stub: Stub, index: u32) -> Result<(Segment, u32), Cause> {
    let damaged = || Cause::Program {
        message: "the encoding of the task's arguments is invalid; this is a bug in allhands"
            .into(),
    };
    let (Origin::Arguments(blob), Some(row)) = (stub.origin, index.checked_sub(stub.first)) else {
        return Err(damaged());
    };
    let bytes = Bytes::from_owner(Mapped(mapping::lend(blob)?));
    Ok((Segment::parse(bytes).map_err(|_| damaged())?, row))
}
