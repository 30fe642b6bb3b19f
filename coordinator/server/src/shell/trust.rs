//! Handles operators' changes to join tokens and revocations, and the requests of nodes that join
//! with a token.
//!
//! Every change goes through the log, so each use of a token is counted once, even across leaders.
//! A committed change completes all requests for an equal change, so repeating a request is
//! harmless.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use allhands_common::chain::chain;
use allhands_common::codec::EncodeError;
use allhands_common::net::identity::Identity;
use allhands_common::net::join::{Certifier, JoinRefusal, JoinReply, JoinRequest};
use allhands_common::net::validity::Validity;
use allhands_common::role::Role;
use allhands_common::sorted::SortedMap;
use allhands_common::time::ClusterTime;
use allhands_common::trust::{
    IDENTITIES_SHOWN_MAX, IssuedIdentity, JOINABLE_ROLES, Token, TrustChange, TrustError,
    UnixSeconds, is_valid_name,
};
use allhands_common::wire::admin::{AdminResponse, Identities, IdentityView};
use allhands_common::wire::worker::ToWorker;
use allhands_scheduler::{Command, Entry};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::proposals::Urgency;
use crate::cache::wall_clock_ms;
use crate::peers::parse_certificate_name;
use crate::shell::{Shell, proposals};

/// The tolerated clock skew of a joining node. It is half of the skew that certificates allow,
/// because other nodes' clocks may be off too.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30 * 60);

/// The validity of certificates issued for the standing token, a reusable join token configured in
/// the coordinators' files. The period is short because Kubernetes pods are replaced often, and the
/// cluster remembers each certificate until it expires.
const STANDING_DAYS: u32 = 7;

/// The identity and issuer with which this coordinator admits and rejects peers.
#[derive(Debug)]
pub(crate) struct Credentials {
    /// The certificate and key that all of this coordinator's endpoints use.
    pub(crate) identity: Identity,
    /// Issues certificates to joining nodes, if this coordinator can.
    pub(crate) issuer: Option<Arc<dyn Certifier>>,
}

/// A requester waiting for a change to be committed, with the reply that it gets on success.
#[derive(Debug)]
pub(crate) enum TrustWaiter {
    Operator(oneshot::Sender<AdminResponse>, String),
    Joiner(oneshot::Sender<JoinReply>, JoinReply),
}

impl TrustWaiter {
    /// Sends the reply or the refusal. The requester may be gone.
    fn respond(self, refused: Option<TrustError>) {
        match (self, refused) {
            (Self::Operator(to, done), None) => _ = to.send(AdminResponse::Done(done)),
            (Self::Operator(to, _), Some(why)) => {
                _ = to.send(AdminResponse::Refused(why.to_string()));
            }
            (Self::Joiner(to, reply), None) => _ = to.send(reply),
            (Self::Joiner(to, _), Some(why)) => {
                _ = to.send(JoinReply::Refused(JoinRefusal::Trust(why)));
            }
        }
    }
}

/// Encodes a log entry that revokes these names.
///
/// # Errors
/// When a name is too long.
pub fn encode_revocation(names: impl Iterator<Item = String>) -> Result<Bytes, EncodeError> {
    let commands = names.map(|name| Command::Trust(TrustChange::Revoke { name })).collect();
    proposals::encode(Entry { at: ClusterTime(0), commands })
}

fn now() -> UnixSeconds {
    UnixSeconds(wall_clock_ms() / 1000)
}

impl Shell {
    /// Proposes an operator's change, or refuses it.
    pub(crate) fn change_trust(
        &mut self,
        operator: &str,
        change: TrustChange,
        responder: oneshot::Sender<AdminResponse>,
    ) {
        let change = to_local_clock(change);
        match self.validate_trust_change(operator, &change) {
            Ok(done) => self.propose_trust_change(change, TrustWaiter::Operator(responder, done)),
            Err(why) => _ = responder.send(AdminResponse::Refused(why)),
        }
    }

    /// Validates a change. Returns the operator's message for success, or the reason for a refusal.
    fn validate_trust_change(
        &self,
        operator: &str,
        change: &TrustChange,
    ) -> Result<String, String> {
        self.state.trust.check(change).map_err(|error| error.to_string())?;
        match change {
            TrustChange::AddToken { token, .. } => {
                let Some(credentials) = &self.credentials else {
                    return Err("cannot create a join token: this coordinator has no key to issue identities with".into());
                };
                if credentials.issuer.is_none() {
                    let coordinator = credentials.identity.subject().name.clone();
                    return Err(JoinRefusal::NoIssuer { coordinator }.to_string());
                }
                if !JOINABLE_ROLES.contains(&token.role) {
                    return Err(format!(
                        "cannot create a join token for the role {}: create the identity with \
                         `allhands init DIR --add {}:NAME`",
                        token.role, token.role
                    ));
                }
                match &token.name {
                    Some(name) => self.check_name(name).map_err(|error| error.to_string())?,
                    None if token.role == Role::Client => {
                        return Err(
                            "a client's token needs --name, because jobs and cached results are owned by that name"
                                .into(),
                        );
                    }
                    None => {}
                }
                Ok("the token is created".into())
            }
            TrustChange::RemoveToken { id } => Ok(format!("token {id} is revoked")),
            // Operators cannot issue identities on behalf of others.
            TrustChange::Issue { .. } => {
                Err("cannot issue an identity for another node: that node must request it itself, with a join token".into())
            }
            TrustChange::Revoke { name } if name == operator => Err(format!(
                "cannot revoke your own identity {name}: ask another admin, or create a second \
                 admin with `allhands init DIR --add admin:NAME`"
            )),
            TrustChange::Revoke { name }
                if parse_certificate_name(name).is_some_and(|id| self.members.get(id).is_some()) =>
            {
                Err(format!(
                    "{name} is a coordinator, and cannot be revoked. If its identity folder was \
                     stolen, make a new cluster: the thief can issue other identities"
                ))
            }
            TrustChange::Revoke { name } => {
                let exists = self.state.trust.identities.contains_key(name)
                    || self.connected_identities().contains_key(name);
                let machine = self.links.workers.values().find(|link| {
                    let record = link.worker.and_then(|worker| self.state.workers.get(&worker));
                    record.is_some_and(|record| record.name == *name)
                });
                if let (false, Some(link)) = (exists, machine) {
                    return Err(format!(
                        "there is no identity `{name}`; worker {name} uses the identity `{0}`: \
                         run `allhands identity revoke {0}`",
                        link.node_name
                    ));
                }
                let spelling_hint = "; check the spelling, because no identity of that name is connected or has joined with a token";
                Ok(format!(
                    "{name} is revoked: it can no longer connect{}",
                    if exists { "" } else { spelling_hint }
                ))
            }
        }
    }

    fn check_name(&self, name: &str) -> Result<(), TrustError> {
        if is_valid_name(name) && parse_certificate_name(name).is_none() {
            Ok(())
        } else {
            Err(TrustError::BadName { name: name.to_owned() })
        }
    }

    /// The certificate names of all connected clients and workers. The list covers the whole
    /// cluster, because every node connects to all coordinators.
    pub(super) fn connected_identities(&self) -> SortedMap<&String, Role> {
        let workers = self.links.workers.values().map(|link| (&link.node_name, Role::Worker));
        workers.chain(self.links.clients.values().map(|link| (&link.owner, Role::Client))).collect()
    }

    /// Handles a request to trade a token for a certificate.
    pub(crate) fn handle_join_request(
        &mut self,
        request: &JoinRequest,
        responder: oneshot::Sender<JoinReply>,
    ) {
        let id = request.token_id();
        let created_at = now();
        let standing = self.standing_token(request, created_at);
        let (change, reply) = match self.issue_certificate(request, standing.as_ref(), created_at) {
            Ok(certified) => certified,
            Err(refusal) => return drop(responder.send(JoinReply::Refused(refusal))),
        };
        let waiter = TrustWaiter::Joiner(responder, reply);
        let Some(token) = standing else { return self.propose_trust_change(change, waiter) };
        // The standing token is added to the state only for this one use, so it stops working once
        // it is removed from the coordinators' files.
        _ = self.proposals.push(
            self.now(),
            Command::Trust(TrustChange::AddToken { id, token, created_at }),
            Urgency::Awaited,
        );
        self.propose_trust_change(change, waiter);
        _ = self.proposals.push(
            self.now(),
            Command::Trust(TrustChange::RemoveToken { id }),
            Urgency::Awaited,
        );
    }

    /// If the request presents the standing token from the coordinators' files, returns a temporary
    /// `Token` record for it.
    fn standing_token(&self, request: &JoinRequest, at: UnixSeconds) -> Option<Token> {
        let is_standing =
            self.credentials.as_ref()?.issuer.as_ref()?.is_standing(request.token_id());
        let expires_at = UnixSeconds(at.0 + 1);
        is_standing.then_some(Token {
            role: Role::Worker,
            name: None,
            uses: u32::MAX,
            expires_at,
            validity_days: STANDING_DAYS,
        })
    }

    /// Issues a certificate. It must not be sent until the log has accepted the returned change.
    fn issue_certificate(
        &self,
        request: &JoinRequest,
        standing: Option<&Token>,
        issued_at: UnixSeconds,
    ) -> Result<(TrustChange, JoinReply), JoinRefusal> {
        let credentials = self.credentials.as_ref().filter(|_| self.dispatcher.is_some());
        let Some(credentials) = credentials else {
            let leader = self.leadership.leader.map(|leader| leader.id);
            return Err(JoinRefusal::NotLeader { leader: leader.filter(|one| *one != self.id) });
        };
        let coordinator = || credentials.identity.subject().name.clone();
        let seconds = issued_at.0.abs_diff(request.sent_at.0);
        if seconds > CLOCK_SKEW_MAX.as_secs() {
            return Err(JoinRefusal::ClockSkew { coordinator: coordinator(), seconds });
        }
        let issuing = credentials.issuer.as_ref();
        let issuing =
            issuing.ok_or_else(|| JoinRefusal::NoIssuer { coordinator: coordinator() })?;
        let id = request.token_id();
        let token = standing.or_else(|| self.state.trust.tokens.get(&id));
        let token = token.ok_or(JoinRefusal::Trust(TrustError::UnknownToken))?;
        let name = token.name.as_ref().unwrap_or(&request.name).clone();
        self.check_name(&name).map_err(JoinRefusal::Trust)?;
        let now = UNIX_EPOCH + Duration::from_secs(issued_at.0);
        let validity = Validity::for_days(now, token.validity_days);
        let certified = issuing.certify(&request.signing_request, request.role, &name, validity);
        let certified = certified.map_err(|error| {
            tracing::warn!(error = chain(&*error), "cannot issue a certificate to a joining node");
            JoinRefusal::BadRequest
        })?;
        let until = validity.not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
        let issued = IssuedIdentity {
            role: request.role,
            serial: certified.serial,
            expires_at: UnixSeconds(until.as_secs()),
        };
        let change = TrustChange::Issue { id, name: name.clone(), issued, issued_at };
        if standing.is_none() {
            self.state.trust.check(&change).map_err(JoinRefusal::Trust)?;
        }
        if let Some(role) = self.connected_identities().get(&name) {
            return Err(JoinRefusal::Trust(TrustError::NameTaken { name, role: *role }));
        }
        let chain_pem = certified.chain_pem;
        let authority_pem = credentials.identity.authority_pem().to_vec();
        Ok((change, JoinReply::Certified { chain_pem, authority_pem }))
    }

    fn propose_trust_change(&mut self, change: TrustChange, waiter: TrustWaiter) {
        let command = Command::Trust(change.clone());
        match self.proposals.push(self.now(), command, Urgency::Awaited) {
            Ok(()) => self.trust_waiters.push((change, waiter)),
            // The command is too small to be refused. If it were, the requester would retry.
            Err(_) => drop(waiter),
        }
    }

    /// Carries out a committed change, and responds to the requesters that wait for it.
    pub(crate) fn handle_trust_change(
        &mut self,
        change: &TrustChange,
        refused: Option<&TrustError>,
    ) {
        let revoked = self.state.trust.affected_revocation(change).filter(|_| refused.is_none());
        if let (Some(revoked), Some(credentials)) = (revoked, &self.credentials) {
            credentials.identity.add_revocations([revoked.clone()]);
            for worker in self.links.registered_workers.keys() {
                self.links.send_to_worker(*worker, ToWorker::Revoked(vec![revoked.clone()]));
            }
        }
        if let (TrustChange::Issue { id, name, issued, .. }, None) = (change, refused) {
            tracing::info!(%name, role = %issued.role, token = %id, "a node joined with a token");
        }
        let decided = self.trust_waiters.extract_if(.., |(waited, _)| waited == change);
        for (_, waiter) in decided {
            waiter.respond(refused.cloned());
        }
    }

    /// Rejects all revoked identities, after a snapshot has replaced the state.
    pub(crate) fn load_revocations(&self) {
        if let Some(credentials) = &self.credentials {
            credentials.identity.add_revocations(self.state.trust.revoked());
        }
    }

    /// All identities that the leader knows.
    pub(crate) fn identities(&self) -> Identities {
        let trust = &self.state.trust;
        let view = |name: &String| IdentityView {
            name: name.clone(),
            role: None,
            issued: None,
            is_connected: false,
            is_revoked: false,
        };
        let mut all: SortedMap<&String, IdentityView> = SortedMap::new();
        for (name, role) in self.connected_identities() {
            let one = all.entry(name).or_insert_with(|| view(name));
            one.role = Some(role);
            one.is_connected = true;
        }
        for (name, issued) in
            trust.identities.iter().filter(|(_, issued)| issued.expires_at > now())
        {
            let one = all.entry(name).or_insert_with(|| view(name));
            one.role = Some(issued.role);
            one.issued = Some(issued.clone());
        }
        for name in trust.revoked.iter().filter(|(_, good)| good.is_none()).map(|(name, _)| name) {
            all.entry(name).or_insert_with(|| view(name)).is_revoked = true;
        }
        let omitted = all.len().saturating_sub(IDENTITIES_SHOWN_MAX) as u64;
        Identities { identities: all.into_values().take(IDENTITIES_SHOWN_MAX).collect(), omitted }
    }
}

/// Converts a token's times from the requester's clock to this machine's.
fn to_local_clock(mut change: TrustChange) -> TrustChange {
    if let TrustChange::AddToken { token, created_at, .. } = &mut change {
        let now = now();
        token.expires_at =
            UnixSeconds(now.0.saturating_add(token.expires_at.0.saturating_sub(created_at.0)));
        *created_at = now;
    }
    change
}
