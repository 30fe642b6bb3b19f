//! Fetches bytes of a blob from the holders that the leader lists. Workers and programs both use
//! this code, each with its own way to ask the leader.

use allhands_common::chain::chain;
use allhands_common::wire::data::Holder;

use crate::inquiry::{FETCH_ROUNDS_MAX, HolderUpdates, NextStep, NoHolderReason};
use crate::node::{Fetch, FetchError, Transfer};
use crate::store::BlobGuard;

/// Asks the leader who has a blob.
#[expect(
    async_fn_in_trait,
    reason = "whoever needs a future that is `Send` has a type whose futures are"
)]
pub trait HolderLookup {
    type Error: From<FetchError>;

    /// Sends the request once. `use_relay` means that some named holders are unreachable, so a
    /// coordinator should relay the blob.
    ///
    /// # Errors
    /// The link to the leader has ended for good.
    async fn request_holders(&mut self, use_relay: bool) -> Result<(), Self::Error>;

    /// The leader's responses.
    fn responses(&mut self) -> &mut HolderUpdates;

    /// Builds the error for a blob for which the leader has listed no holder.
    fn no_holder_error(&self, why: NoHolderReason) -> Self::Error;
}

/// Fetches from the holders that the leader lists. The caller must already have sent the first
/// request to the leader. If the listed holders fail, this function asks the leader again.
///
/// # Errors
/// The blob has no holder, its holders do not deliver, or there is no leader.
pub async fn obtain<A: HolderLookup>(
    transfer: &Transfer,
    fetch: &Fetch,
    lookup: &mut A,
) -> Result<BlobGuard, A::Error> {
    let mut round = 1;
    let mut use_relay = false;
    loop {
        let holders = wait_for_holders(lookup, use_relay).await?;
        match fetch_from(transfer, fetch, holders, lookup.responses()).await {
            Ok(hold) => return Ok(hold),
            Err(error @ FetchError::BlobLost { has_unreachable_holder, .. })
                if round < FETCH_ROUNDS_MAX =>
            {
                let blob = fetch.blob;
                let error = chain(&error);
                tracing::debug!(%blob, error, "fetch failed; asking the leader for the blob's locations again");
                round += 1;
                use_relay |= has_unreachable_holder;
                lookup.responses().discard_current();
                lookup.request_holders(use_relay).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits for a response that names a holder.
async fn wait_for_holders<A: HolderLookup>(
    lookup: &mut A,
    use_relay: bool,
) -> Result<Vec<(Holder, bool)>, A::Error> {
    loop {
        match lookup.responses().next().await {
            Ok(NextStep::FetchFrom(holders)) => return Ok(holders),
            Ok(NextStep::AskAgain) => lookup.request_holders(use_relay).await?,
            Err(why) => return Err(lookup.no_holder_error(why)),
        }
    }
}

/// Fetches from `holders`, and from any that the leader names meanwhile.
async fn fetch_from(
    transfer: &Transfer,
    fetch: &Fetch,
    holders: Vec<(Holder, bool)>,
    responses: &mut HolderUpdates,
) -> Result<BlobGuard, FetchError> {
    let mut fetching = std::pin::pin!(transfer.fetch(Fetch { holders, ..fetch.clone() }));
    loop {
        tokio::select! {
            fetched = &mut fetching => return fetched.map(|fetched| fetched.guard),
            more = responses.next_holders() => transfer.add_holders(fetch.blob, more).await,
        }
    }
}
