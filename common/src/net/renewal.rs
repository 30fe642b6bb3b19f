//! The messages with which a worker renews its certificate. The crate `allhands-authority` sends
//! and answers them.

use serde::{Deserialize, Serialize};

use super::join::JoinRefusal;
use crate::bulk::{Bulk, HasBulk};
use crate::frame::{Kind, Message};

/// A certificate signing request (PKCS #10) for the key of the worker's current certificate.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenewalRequest(pub Vec<u8>);

/// The new certificate chain in PEM, or the reason for refusing.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenewalReply(pub Result<String, JoinRefusal>);

impl Message for RenewalRequest {
    const KIND: Kind = Kind::RenewalRequest;
}

impl Message for RenewalReply {
    const KIND: Kind = Kind::RenewalReply;
}

impl HasBulk for RenewalRequest {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}

impl HasBulk for RenewalReply {
    fn each_bulk(&mut self, _visit: &mut dyn FnMut(&mut Bulk)) {}
}
