//! Creates and removes [spools](allhands_store::spool), the files that hold a named run's newest
//! results. Also recovers the results from spools that killed programs have left.

use allhands_common::caching::{CacheSelection, Caching};
use allhands_common::id::BatchId;
use allhands_common::segment::DONE;
use allhands_store::spool::{Spool, SpooledResult};

use super::Service;
use crate::cache::Owner;
use crate::cache::entry::{self, Outcome, ResultHeader, hour_of};

impl Service {
    pub(super) fn begin_spool(&mut self, batch: BatchId, owner: &str, caching: &Caching) {
        self.recover_spools(Some(caching));
        match Spool::create(&self.config.directory, batch, owner, caching) {
            Ok(spool) => _ = self.spools.insert(batch, spool),
            // The program is told if its results cannot be cached at all.
            Err(error) => tracing::debug!(%error, "cannot create a directory in the result cache"),
        }
    }

    pub(super) fn end_spool(&mut self, batch: BatchId) {
        self.flush_and_evict();
        self.spools.remove(&batch);
    }

    /// Clears the spools that match `selection`, so that recovery cannot bring back results that
    /// were removed from the table.
    pub(super) fn clear_spools(&mut self, selection: &CacheSelection) {
        self.recover_spools(None);
        for (batch, spool) in Spool::open_all(&self.config.directory) {
            if spool
                .read_batch_info()
                .is_some_and(|(_, of)| selection.includes(&of.namespace, &of.function))
            {
                spool.clear();
                // This program's running calls began before the request, so their results do not
                // count either.
                self.spools.remove(&batch);
            }
        }
    }

    /// Moves the results from the spools of killed programs into the table, and removes these
    /// spools. Spools of the `wanted` run are read even if they are locked, because a forked child
    /// may still hold a dead program's lock.
    pub(super) fn recover_spools(&mut self, wanted: Option<&Caching>) {
        let Some(table) = self.table() else { return };
        for (batch, spool) in Spool::open_all(&self.config.directory) {
            let Some((owner, caching)) = spool.read_batch_info() else { continue };
            if self.spools.contains_key(&batch) || !spool.is_owned() && wanted != Some(&caching) {
                continue;
            }
            let function_id = self.register_function(&owner, &caching);
            let whose = Owner::from_name(&owner);
            self.flush_and_evict();
            let reader = table.read().ok();
            spool.for_each_result(&mut |result| {
                let SpooledResult { key, codec, value, result_refs, ended_at_ms } = result;
                let key = whose.table_key(&key);
                let written = reader.as_ref().and_then(|reader| reader.header(&key));
                if written.is_none_or(|head| head.computed_at_ms < ended_at_ms) {
                    let head = ResultHeader {
                        computed_at_ms: ended_at_ms,
                        function_id,
                        last_used_hour: hour_of(ended_at_ms),
                        task_us: 0,
                    };
                    let outcome = Outcome { tag: DONE, codec, value, blob_refs: result_refs };
                    self.buffer_result(key, Some(entry::encode(&key, &head, outcome)));
                }
            });
            drop(reader);
            self.flush_and_evict();
        }
    }
}
