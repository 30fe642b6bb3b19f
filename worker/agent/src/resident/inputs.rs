//! Fetches resident values (results held in workers' memory), and inserts them into the outcomes
//! that this worker's tasks receive. Each value is fetched once for the whole worker.

use alloc::string::String;
use alloc::vec::Vec;

use allhands_common::execution::{Awaited, OutcomeReply};
use allhands_common::hash_map::HashMap;
use allhands_common::id::{AttemptId, WorkerId};
use allhands_common::resident::{ResidentRef, ValueId, inline_values};
use allhands_common::wire::resident::Value;
use bytes::Bytes;

use super::ResidentValues;
use crate::{Agent, AgentAction};

/// The outcomes that cannot be delivered until their resident values have been fetched.
#[derive(Debug, Default)]
pub(crate) struct PendingInputs {
    incomplete: HashMap<Recipient, IncompleteOutcomes>,
    recipients_by_value: HashMap<ValueId, Vec<Recipient>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Recipient {
    /// A range that has not started.
    Attempt(AttemptId),
    /// The tasks of this owner that have asked for an outcome.
    Requesters(Awaited, Option<String>),
}

#[derive(Debug)]
struct IncompleteOutcomes {
    outcomes: Vec<OutcomeReply>,
    received_values: HashMap<ValueId, Bytes>,
    missing_count: usize,
}

impl PendingInputs {
    pub(crate) fn are_missing(&self, attempt: AttemptId) -> bool {
        self.incomplete.contains_key(&Recipient::Attempt(attempt))
    }
}

impl Agent {
    /// Gives a new attempt the outcomes that its arguments refer to. The attempt does not start
    /// until their values have been fetched.
    pub(crate) fn supply_attempt_inputs(
        &mut self,
        attempt: AttemptId,
        given: Vec<OutcomeReply>,
        out: &mut Vec<AgentAction>,
    ) {
        self.fetch_and_deliver(Recipient::Attempt(attempt), given, out);
    }

    /// Gives an outcome to the tasks that have asked for it.
    pub(crate) fn supply_requesters(
        &mut self,
        owner: Option<String>,
        given: OutcomeReply,
        out: &mut Vec<AgentAction>,
    ) {
        self.fetch_and_deliver(
            Recipient::Requesters(given.awaited, owner),
            alloc::vec![given],
            out,
        );
    }

    fn fetch_and_deliver(
        &mut self,
        recipient: Recipient,
        outcomes: Vec<OutcomeReply>,
        out: &mut Vec<AgentAction>,
    ) {
        let all =
            outcomes.iter().flat_map(|given| ResidentRef::all_in_segment(&given.outcome.bytes));
        let residents: Vec<ResidentRef> = all.collect();
        if residents.is_empty() {
            return self.deliver_inputs(recipient, outcomes, out);
        }
        let ResidentValues { inputs, store, fetcher, .. } = &mut self.residents;
        // The leader repeats its response as long as a task waits.
        if inputs.incomplete.contains_key(&recipient) {
            return;
        }
        let mut incomplete =
            IncompleteOutcomes { outcomes, received_values: HashMap::default(), missing_count: 0 };
        for resident in residents {
            if let Some(bytes) = store.get(&resident.id) {
                incomplete.received_values.insert(resident.id, bytes);
            } else {
                incomplete.missing_count += 1;
                inputs.recipients_by_value.entry(resident.id).or_default().push(recipient.clone());
                fetcher.enqueue(resident, false);
            }
        }
        self.complete_or_wait(recipient, incomplete, out);
    }

    /// Handles a value that a replica or the leader has sent.
    pub(super) fn receive_input(
        &mut self,
        from: Option<WorkerId>,
        value: &Value,
        out: &mut Vec<AgentAction>,
    ) {
        let Some(ResidentRef { id, .. }) =
            self.residents.fetcher.on_response(from, value.id, value.bytes().is_some())
        else {
            return;
        };
        if let Some(bytes) = value.bytes() {
            self.residents.store.add_fetched(id, bytes);
        }
        for recipient in self.residents.inputs.recipients_by_value.remove(&id).unwrap_or_default() {
            if let Some(mut incomplete) = self.residents.inputs.incomplete.remove(&recipient) {
                incomplete.received_values.extend(value.bytes().map(|bytes| (id, bytes)));
                incomplete.missing_count -= 1;
                self.complete_or_wait(recipient, incomplete, out);
            }
        }
    }

    fn complete_or_wait(
        &mut self,
        recipient: Recipient,
        incomplete: IncompleteOutcomes,
        out: &mut Vec<AgentAction>,
    ) {
        if incomplete.missing_count > 0 {
            self.residents.inputs.incomplete.insert(recipient, incomplete);
            return;
        }
        let IncompleteOutcomes { mut outcomes, received_values, .. } = incomplete;
        for OutcomeReply { outcome, .. } in &mut outcomes {
            *outcome = inline_values(&outcome.bytes, |id| received_values.get(id).cloned()).into();
        }
        self.deliver_inputs(recipient, outcomes, out);
    }

    fn deliver_inputs(
        &mut self,
        recipient: Recipient,
        given: Vec<OutcomeReply>,
        out: &mut Vec<AgentAction>,
    ) {
        match recipient {
            Recipient::Attempt(id) => {
                if let Some(attempt) = self.attempts.get_mut(&id) {
                    attempt.inputs = given;
                }
            }
            Recipient::Requesters(_, owner) => {
                for given in &given {
                    self.deliver_outcome(owner.as_deref(), given, out);
                }
            }
        }
    }
}
