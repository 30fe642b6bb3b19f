//! Messages about [resident values](crate::resident): results that stay in the memory of two
//! workers, their replicas.
//!
//! A *reader* is a worker or a program that needs such a value. It asks a replica over a [direct
//! link](super::direct).

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bulk::{Bulk, HasBulk};
use crate::id::{BootId, WorkerId};
use crate::resident::ValueId;
use crate::wire::data::Holder;

/// A value, or the response that the sender does not have it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Value {
    pub id: ValueId,
    /// The value's bytes, or empty if the sender lacks it. A resident value is never empty.
    bulk: Bulk,
}

impl Value {
    pub fn new(id: ValueId, bytes: Option<Bytes>) -> Self {
        Self { id, bulk: bytes.unwrap_or_default().into() }
    }

    pub fn bytes(&self) -> Option<Bytes> {
        (!self.bulk.bytes.is_empty()).then(|| self.bulk.bytes.clone())
    }
}

/// A request to a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToReplica {
    /// Answered by a [`FromReplica::Value`] for each.
    Want(Vec<ValueId>),
    /// Asks the replica to keep a copy of a value that belongs to the identity `owner`. Answered by
    /// [`FromReplica::Kept`].
    Keep { owner: String, value: Value },
}

/// A replica's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromReplica {
    Value(Value),
    /// The response to a `Keep`. `replica` is the process that keeps the copy, or `None` if it
    /// declined.
    Kept {
        id: ValueId,
        replica: Option<BootId>,
    },
}

/// A reader's request to the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromReader {
    /// Answered by [`ToReader::Address`].
    WantAddress(WorkerId),
    /// No replica has delivered these values. Answered by a [`ToReader::Value`] for each, and
    /// repeated to a new leader.
    Want(Vec<ValueId>),
}

/// The leader's message to a reader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToReader {
    /// The log accepts resident values, and this leader knows the messages about them.
    Allow,
    /// `None` if the worker is gone, or accepts no link.
    Address(WorkerId, Option<Holder>),
    /// If the bytes are missing, the value is lost.
    Value(Value),
}

impl HasBulk for Value {
    fn each_bulk(&mut self, visit: &mut dyn FnMut(&mut Bulk)) {
        visit(&mut self.bulk);
    }
}
