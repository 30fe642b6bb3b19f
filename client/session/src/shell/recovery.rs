//! Helps the leader with the lost values of executions: says what this program has read, supplies
//! what only it has, and takes over the blobs of draining workers.

use std::time::Duration;

use allhands_common::blob::BlobRef;
use allhands_common::hash_map::HashSet;
use allhands_common::id::{BatchId, BlobId, TaskId};
use allhands_common::lineage::{DataId, rows_with_remote_data};
use allhands_common::range::TaskRange;
use allhands_common::segment::Segment;
use allhands_common::sorted::{SortedMap, SortedSet};
use allhands_common::time::Instant;
use allhands_common::wire::recovery::{RecoveryFromClient, RecoveryToClient, Retained, Usage};
use allhands_common::wire::resident::Value;
use allhands_protocol::Event;

use super::Shell;
use crate::deliveries::FETCHES_MAX;
use crate::fetching::FetchOrder;
use crate::holdings::{Holdings, OfferGuard};
use crate::retained::RetainedArguments;

/// The pause between two checks of what this program retains. It grows with each item that is sent
/// or merely scanned, which bounds the traffic and the processor time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PAUSE_PER_SENT_ITEM: Duration = Duration::from_micros(100);
const PAUSE_PER_SCANNED_ITEM: Duration = Duration::from_micros(20);

/// The most items in one message. They take about 150 KiB.
const ITEMS_PER_MESSAGE: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Recovery {
    pub(super) arguments: RetainedArguments,
    /// Tasks whose arguments were dropped, until the cluster no longer counts on those.
    dropped_arguments: SortedSet<TaskId>,
    /// The blobs of draining workers that are being fetched.
    pub(super) adopting: HashSet<BlobId>,
    /// The blobs that this program offers because no worker keeps them.
    adopted: SortedMap<BlobId, OfferGuard>,
    next_check_at: Option<Instant>,
}

impl Shell {
    pub(super) fn on_recovery_message(&mut self, message: RecoveryToClient) {
        match message {
            RecoveryToClient::Allow => self.session.value_usage.enable(),
            // The client's state machine handles this.
            RecoveryToClient::Reattach => {}
            RecoveryToClient::Lost(mut data) => {
                data.retain(|id| !self.has_bytes(*id));
                self.revoke(&data);
            }
            RecoveryToClient::QueryUsage { query, producer, data, is_needed } => {
                let usage = self.supply(&data, is_needed).unwrap_or_else(|| Usage::Missing {
                    is_read: self.revoke(&data),
                    arguments: self.recovery.arguments.row(producer).into(),
                });
                // New offers must reach the leader before the response.
                let offers = std::mem::take(&mut self.session.state().offer_changes);
                self.queue_offers(&offers);
                self.events.push(Event::Recovery(RecoveryFromClient::Usage(query, usage)));
            }
            RecoveryToClient::Adopt(blobs) => self.start_adoptions(blobs),
            RecoveryToClient::RetainArguments(task) => self.retain_caller(task),
            RecoveryToClient::FoundLost(blobs) => self.recompute_unread(blobs),
            RecoveryToClient::Unneeded(items) => {
                for item in items {
                    self.release_retained(item);
                }
            }
        }
    }

    fn holdings(&self) -> Option<Holdings> {
        self.blobs.data_plane()?.holdings().ok()
    }

    fn has_bytes(&self, data: DataId) -> bool {
        match data {
            DataId::Resident(_) => self.session.value_usage.fetched_bytes(data).is_some(),
            DataId::Blob(blob) => self.holdings().is_some_and(|it| it.store().has_complete(&blob)),
        }
    }

    /// Ends the fetches of lost data, and makes its readers ask for the outcome again. Returns
    /// whether this program has read any of it.
    fn revoke(&self, data: &[DataId]) -> bool {
        let is_read = self.session.value_usage.revoke(data);
        for id in data {
            if let DataId::Blob(blob) = *id {
                self.session.send_to_fetcher(FetchOrder::Lost(blob));
            }
        }
        is_read
    }

    /// Makes this program's copy of a value available, if that `is_needed`. Returns `None` if it
    /// has no complete copy.
    fn supply(&mut self, data: &[DataId], is_needed: bool) -> Option<Usage> {
        if data.is_empty() || !data.iter().all(|id| self.has_bytes(*id)) {
            return None;
        }
        let mut value = None;
        for &id in data.iter().filter(|_| is_needed) {
            match id {
                DataId::Blob(blob) => self.adopt(blob)?,
                DataId::Resident(resident) => {
                    value = Some(Value::new(
                        resident,
                        Some(self.session.value_usage.fetched_bytes(id)?),
                    ));
                }
            }
        }
        Some(Usage::Present(value))
    }

    fn start_adoptions(&mut self, blobs: Vec<BlobRef>) {
        for blob in blobs {
            let Recovery { adopting, adopted, .. } = &mut self.recovery;
            // The leader repeats its request for the blobs that are skipped here.
            let is_new = adopting.len() < FETCHES_MAX
                && !adopted.contains_key(&blob.id)
                && adopting.insert(blob.id);
            if is_new {
                self.start_fetch(blob);
            }
        }
    }

    /// Offers a blob that is complete in this program's store.
    pub(super) fn adopt(&mut self, blob: BlobId) -> Option<()> {
        let offer = self.holdings()?.offer_fetched(blob)?;
        self.recovery.adopted.insert(blob, offer);
        Some(())
    }

    /// Keeps the arrays and large arguments of the executions whose `outcomes` can still be lost.
    pub(super) fn retain_arguments(
        &mut self,
        batch: BatchId,
        range: TaskRange,
        outcomes: &Segment,
    ) {
        for row in rows_with_remote_data(outcomes) {
            let task = TaskId { batch, index: range.start + row };
            self.recovery.arguments.add_blobs(task, self.session.keep_alives_of(task));
        }
    }

    /// Keeps the arrays and large arguments of a running task, whatever its outcome will be.
    fn retain_caller(&mut self, task: TaskId) {
        let blobs = match self.arguments_of(task) {
            Some(arguments) => arguments.keep_alives,
            None => self.session.keep_alives_of(task),
        };
        self.recovery.arguments.add_blobs(task, blobs);
    }

    /// Asks the leader from time to time which of the retained items it still needs.
    pub(super) fn check_retained(&mut self) {
        let now = self.now();
        let Recovery { arguments, dropped_arguments, adopted, next_check_at, .. } =
            &mut self.recovery;
        if Some(now) < *next_check_at && !arguments.has_grown() {
            return;
        }
        dropped_arguments.extend(arguments.enforce_limits());
        let dropped: Vec<TaskId> = dropped_arguments.iter().copied().collect();
        let unheld = self.session.without_handles(arguments.tasks());
        let (usages, usage_count) = self.session.value_usage.start_check();
        let items: Vec<Retained> =
            (unheld.iter().chain(&dropped).copied().map(Retained::Arguments))
                .chain(usages.into_iter().map(Retained::Usage))
                .chain(adopted.keys().copied().map(Retained::Blob))
                .collect();
        let scanned = usage_count + arguments.tasks().len();
        *next_check_at = Some(
            now + CHECK_INTERVAL
                + PAUSE_PER_SENT_ITEM * items.len() as u32
                + PAUSE_PER_SCANNED_ITEM * scanned as u32,
        );
        let drops = dropped
            .chunks(ITEMS_PER_MESSAGE)
            .map(|some| RecoveryFromClient::DropLineage(some.to_vec()));
        let checks = items
            .chunks(ITEMS_PER_MESSAGE)
            .map(|some| RecoveryFromClient::CheckRetained(some.to_vec()));
        self.events.extend(drops.chain(checks).map(Event::Recovery));
    }

    fn release_retained(&mut self, item: Retained) {
        match item {
            Retained::Arguments(task) => {
                self.recovery.arguments.remove(task);
                self.recovery.dropped_arguments.remove(&task);
            }
            Retained::Usage(data) => self.session.value_usage.forget(data),
            Retained::Blob(blob) => _ = self.recovery.adopted.remove(&blob),
        }
    }
}
