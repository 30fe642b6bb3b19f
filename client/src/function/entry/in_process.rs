//! Names an [`Entry`] by its address, where no other process needs to find it: on threads, and in a
//! shared library, whose loops run only under `n_jobs(1)`.

use allhands_common::function::FunctionName;
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::RwLock;

use super::Entry;
use crate::error::NotInExecutable;

/// The entries that were named so far.
static NAMED: RwLock<SortedMap<u64, &Entry>> = RwLock::new(SortedMap::new());

pub(crate) fn name_of(entry: &'static Entry) -> Result<FunctionName, NotInExecutable> {
    let name = FunctionName { module: 0, offset: std::ptr::from_ref(entry).addr() as u64 };
    if find(name).is_none() {
        NAMED.write().insert(name.offset, entry);
    }
    Ok(name)
}

pub(crate) fn find(name: FunctionName) -> Option<&'static Entry> {
    NAMED.read().get(&name.offset).copied()
}
