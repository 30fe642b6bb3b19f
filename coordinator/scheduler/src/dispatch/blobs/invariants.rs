//! Consistency checks for the leader's index of blobs.

use alloc::format;
use alloc::string::String;

use allhands_common::id::BlobId;
use allhands_common::limit::{
    SESSION_BLOB_REQUESTS_MAX, SESSION_OFFERS_MAX, SESSION_PINS_MAX, WORKER_BLOB_REQUESTS_MAX,
    WORKER_BLOBS_MAX,
};
use allhands_common::sorted::SortedMap;
use allhands_common::violation::{Violation, violated};

use super::claims::{Claim, Owner};
use super::{BlobEntry, Blobs};
use crate::State;
use crate::dispatch::clients::Clients;
use crate::dispatch::workers::Workers;

impl Blobs {
    pub(in crate::dispatch) fn check_invariants(
        &self,
        state: &State,
        workers: &Workers,
        clients: &Clients,
    ) -> Result<(), Violation> {
        self.check_indexes(workers, clients)?;
        self.check_claims_of_jobs(state)?;
        self.check_claims_of_calls(state)?;
        self.chunk_needs.check_invariants(clients)
    }

    /// Checks that the indexes by blob, worker and session agree and are bounded.
    fn check_indexes(&self, workers: &Workers, clients: &Clients) -> Result<(), Violation> {
        if !self.stores.keys().eq(workers.iter().map(|(id, _)| id)) {
            return disagree("the workers with a store differ from the known workers".into());
        }

        // The other indexes have all that the entries list. If the totals are equal too, they have
        // nothing else.
        for (blob, entry) in &self.entries {
            self.check_entry_is_indexed(blob, entry)?;
            check_entry_is_consistent(blob, entry)?;
        }
        self.check_totals()?;

        self.check_claims(clients)?;
        self.check_limits()?;
        self.check_nodes_are_known(clients)
    }

    /// Checks that an entry lists some node, and that each such node lists the blob in turn.
    fn check_entry_is_indexed(&self, blob: &BlobId, entry: &BlobEntry) -> Result<(), Violation> {
        if entry.is_empty() {
            return disagree(format!("the entry of {blob} is empty"));
        }

        let holds = |id| self.stores.get(id).is_some_and(|store| store.blobs.contains(blob));
        if !entry.complete_holders.iter().chain(&entry.partial_holders).all(holds) {
            return disagree(format!("{blob} is missing from the store of one of its holders"));
        }

        let wants = |id| self.stores.get(id).is_some_and(|store| store.wanted_blobs.contains(blob));
        if !entry.wanting_workers.keys().all(wants) {
            return disagree(format!(
                "a worker wants {blob}, but its store's record does not say so"
            ));
        }

        let offers = |id| self.offers.get(id).is_some_and(|offers| offers.blobs.contains(blob));
        if !entry.offered_by.iter().chain(entry.changed_files.keys()).all(offers) {
            return disagree(format!(
                "{blob} is missing from the offers of a session that offers it"
            ));
        }

        let awaits = |id| self.session_wants.get(id).is_some_and(|wanted| wanted.contains(blob));
        if !entry.wanting_sessions.keys().all(awaits) {
            return disagree(format!(
                "{blob} is missing from the requests of a session that wants it"
            ));
        }
        Ok(())
    }

    /// Checks that the entries and the nodes count the same number of holdings, requests of
    /// workers, offers, and requests of sessions.
    fn check_totals(&self) -> Result<(), Violation> {
        let by_holder = (
            self.stores.values().map(|store| store.blobs.len()).sum::<usize>(),
            self.stores.values().map(|store| store.wanted_blobs.len()).sum::<usize>(),
            self.offers.values().map(|offers| offers.blobs.len()).sum::<usize>(),
            self.session_wants.values().map(|wants| wants.len()).sum::<usize>(),
        );

        let total =
            |count: fn(&BlobEntry) -> usize| self.entries.values().map(count).sum::<usize>();
        let by_blob = (
            total(|entry| entry.complete_holders.len() + entry.partial_holders.len()),
            total(|entry| entry.wanting_workers.len()),
            total(|entry| entry.offered_by.len() + entry.changed_files.len()),
            total(|entry| entry.wanting_sessions.len()),
        );

        if by_holder != by_blob {
            return disagree(format!(
                "the totals are {by_holder:?} by holder, but {by_blob:?} by blob"
            ));
        }
        Ok(())
    }

    /// Checks that no node makes the leader remember more than its limits allow.
    fn check_limits(&self) -> Result<(), Violation> {
        let is_exceeded = self.stores.values().any(|store| store.blobs.len() > WORKER_BLOBS_MAX)
            || self
                .stores
                .values()
                .any(|store| store.wanted_blobs.len() > WORKER_BLOB_REQUESTS_MAX)
            || self.session_wants.values().any(|wants| wants.len() > SESSION_BLOB_REQUESTS_MAX)
            || self.offers.values().any(|offers| offers.blobs.len() > SESSION_OFFERS_MAX);
        if is_exceeded {
            return disagree(
                "a worker or session exceeds its limit of blobs, requests or offers".into(),
            );
        }
        Ok(())
    }

    /// Checks that nothing is left of the workers and clients that have gone.
    fn check_nodes_are_known(&self, clients: &Clients) -> Result<(), Violation> {
        if let Some(session) = self.offers.keys().find(|id| !clients.contains(id)) {
            return disagree(format!("session {session} is not known"));
        }
        if let Some(what) =
            self.locations.find_violation(|worker| self.stores.contains_key(&worker))
        {
            return disagree(what);
        }
        if let Some(session) = self.session_wants.keys().find(|id| !clients.is_attached(id)) {
            return disagree(format!("session {session} wants a blob, but is not attached"));
        }
        Ok(())
    }

    /// Checks that the claims by blob, session and worker agree and are bounded.
    fn check_claims(&self, clients: &Clients) -> Result<(), Violation> {
        let wrong = |what: String| violated("the indexes of claims on blobs must agree", what);
        let mut by = 0;
        let mut at = 0;
        for (blob, kept) in &self.claimed {
            if kept.claims.is_empty() {
                return wrong(format!("{blob} is listed as claimed, but has no claim"));
            }
            let keeps =
                |id| self.session_claims.get(id).is_some_and(|keeps| keeps.contains_key(blob));
            if !kept.sessions().all(keeps) {
                return wrong(format!(
                    "{blob} is missing from the claims of a session that claims it"
                ));
            }
            let told = |id| self.kept_by_worker.get(id).is_some_and(|told| told.contains(blob));
            if !kept.replicas.keys().all(told) {
                return wrong(format!(
                    "{blob} is missing from the kept blobs of one of its replicas"
                ));
            }
            if kept.replicas.keys().any(|id| kept.refused_by.contains(id)) {
                return wrong(format!("a worker that has refused {blob} is listed as its replica"));
            }
            by += kept.sessions().count();
            at += kept.replicas.len();
        }
        let counts = (
            self.session_claims.values().map(|keeps| keeps.len()).sum::<usize>(),
            self.kept_by_worker.values().map(|told| told.len()).sum::<usize>(),
        );
        if counts != (by, at) {
            return wrong(format!(
                "the totals are {counts:?} by session and worker, but {:?} by blob",
                (by, at)
            ));
        }
        if self.session_claims.values().any(|keeps| keeps.len() > SESSION_PINS_MAX) {
            return wrong("a session has more than `SESSION_PINS_MAX` claims".into());
        }
        if self.claimed.values().filter(|kept| kept.claims.contains_key(&Owner::Cache)).count()
            != self.cache_claim_count
        {
            return wrong("the count of the cache's claims is wrong".into());
        }
        match self.session_claims.keys().find(|id| !clients.contains(id)) {
            Some(session) => wrong(format!("session {session} is not known")),
            None => Ok(()),
        }
    }

    /// Checks that the blob claims of detached jobs match the replicated state.
    fn check_claims_of_jobs(&self, state: &State) -> Result<(), Violation> {
        let mut needed = 0;
        for (id, job) in &state.jobs {
            let blobs = job.detached.iter().flat_map(|detached| detached.blobs.iter());
            for (blob, wanted) in blobs {
                let kept = self.claimed.get(blob);
                let kept = kept.and_then(|kept| kept.claims.get(&Owner::Job(*id)));
                if kept != Some(&Claim::with_replicas(wanted.replicas())) {
                    let what = format!("{blob} of job {id}: {kept:?}, not {wanted:?}");
                    return violated("a job must have a claim on each blob that it needs", what);
                }
                needed += 1;
            }
        }
        let owners = self.claimed.values().flat_map(|kept| kept.claims.keys());
        let kept = owners.filter(|owner| matches!(owner, Owner::Job(_))).count();
        match kept == needed {
            true => Ok(()),
            false => violated(
                "jobs must claim only the blobs that they need",
                format!("{kept} blobs are claimed, but {needed} are needed"),
            ),
        }
    }

    /// Checks that the blob claims of calls made by tasks match the replicated state.
    fn check_claims_of_calls(&self, state: &State) -> Result<(), Violation> {
        let mut needed: SortedMap<_, u32> = SortedMap::new();
        for (holder, blob) in state.arrays_of_calls() {
            *needed.entry((blob.id, holder)).or_default() += 1;
        }
        let lent = self.claimed.iter().flat_map(|(blob, kept)| {
            kept.claims.iter().filter_map(|(owner, claim)| match owner {
                Owner::Calls(holder) => Some(((*blob, *holder), claim.call_count)),
                Owner::Job(_)
                | Owner::Session(_)
                | Owner::Value(..)
                | Owner::Cache
                | Owner::Spare(_) => None,
            })
        });
        let lent: SortedMap<_, u32> = lent.collect();
        match lent == needed {
            true => Ok(()),
            false => violated(
                "the claims of child calls must match the arrays that they need",
                format!("claimed {lent:?}, needed {needed:?}"),
            ),
        }
    }
}

/// Checks that an entry does not contradict itself.
fn check_entry_is_consistent(blob: &BlobId, entry: &BlobEntry) -> Result<(), Violation> {
    if entry.changed_files.keys().any(|id| entry.offered_by.contains(id)) {
        return disagree(format!("a session still offers {blob}, although its file has changed"));
    }

    let holds = |id| entry.complete_holders.contains(id) || entry.partial_holders.contains(id);
    if !entry.distrusted.iter().all(holds) {
        return disagree(format!("a worker is distrusted for {blob}, but does not hold it"));
    }

    if entry.partial_holders.iter().any(|id| entry.complete_holders.contains(id)) {
        return disagree(format!("a worker is both a complete and a partial holder of {blob}"));
    }
    Ok(())
}

fn disagree(what: String) -> Result<(), Violation> {
    violated("the indexes of blobs must agree", what)
}
