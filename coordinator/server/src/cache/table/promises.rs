//! Records for how long named runs have asked to keep the results of each function.
//!
//! The times are in the table's metadata, because the encoding of a function is released. A time is
//! unknown if an older release has stored the results, or if they came from another coordinator.

use heed::{RoTxn, RwTxn};

use super::Table;

fn metadata_key(function_id: u64) -> Vec<u8> {
    [&b"keep"[..], &function_id.to_le_bytes()].concat()
}

impl Table {
    pub(super) fn promised_ms(
        &self,
        txn: &RoTxn<'_>,
        function_id: u64,
    ) -> heed::Result<Option<u64>> {
        let row = self.metadata.get(txn, &metadata_key(function_id))?;
        Ok(row.and_then(|row| row.try_into().ok()).map(u64::from_le_bytes))
    }

    /// Records `keep_ms`, unless an earlier run was promised more.
    pub(super) fn extend_promise(
        &self,
        txn: &mut RwTxn<'_>,
        function_id: u64,
        keep_ms: u64,
    ) -> heed::Result<()> {
        if self.promised_ms(txn, function_id)? < Some(keep_ms) {
            self.metadata.put(txn, &metadata_key(function_id), &keep_ms.to_le_bytes())?;
        }
        Ok(())
    }

    pub(super) fn forget_promise(&self, txn: &mut RwTxn<'_>, function_id: u64) -> heed::Result<()> {
        self.metadata.delete(txn, &metadata_key(function_id)).map(drop)
    }
}
