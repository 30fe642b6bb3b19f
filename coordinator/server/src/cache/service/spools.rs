//! Creates and removes the [spools](allhands_store::spool) of named runs, and recovers the results in those of killed programs.

use allhands_common::caching::Caching;
use allhands_common::id::BatchId;
use allhands_common::segment::DONE;
use allhands_store::spool::{Spool, Spooled};

use super::Service;
use crate::cache::Owner;
use crate::cache::entry::{self, Head, Outcome, hour_of};

impl Service {
    pub(super) fn begin_spool(&mut self, batch: BatchId, owner: &str, caching: &Caching) {
        self.recover_spools();
        match Spool::create(&self.config.directory, batch, owner, caching) {
            Ok(spool) => _ = self.spools.insert(batch, spool),
            // The program is told if its results cannot be cached at all.
            Err(error) => tracing::debug!(%error, "cannot create a directory in the result cache"),
        }
    }

    pub(super) fn end_spool(&mut self, batch: BatchId) {
        self.write();
        self.spools.remove(&batch);
    }

    /// Writes the results that killed programs have left in their spools, and removes those.
    pub(super) fn recover_spools(&mut self) {
        let Some(table) = self.table() else { return };
        for spool in Spool::abandoned(&self.config.directory) {
            let Some((owner, caching)) = spool.batch() else { continue };
            let (function, whose) = (self.name(&owner, &caching), Owner::of(&owner));
            self.write();
            let reader = table.read().ok();
            spool.read(&mut |Spooled { key, codec, value, at_ms }| {
                let key = whose.key(&key);
                let written = reader.as_ref().and_then(|reader| reader.get(&key));
                if written.is_none_or(|(head, _)| head.at_ms < at_ms) {
                    let head = Head { at_ms, function, used_h: hour_of(at_ms), task_us: 0 };
                    let outcome = Outcome { tag: DONE, codec, value, names: &[] };
                    self.add(key, Some(entry::encode(&key, &head, outcome)));
                }
            });
            drop(reader);
            self.write();
        }
    }
}
