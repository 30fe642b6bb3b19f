//! Handles messages from links and operators, and attaches sessions and workers to their links.

use std::sync::Arc;

use allhands_common::id::SessionId;
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::driver::Scope;
use allhands_common::wire::resident::FromReader;
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::Requester as Reader;
use allhands_scheduler::{Command, Event};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::cache_requests::Reach;
use super::proposals::Urgency;
use super::{LinkEvent, Shell};
use crate::cache::{Request, Responder};
use crate::requester::Requester;
use crate::shell::links::{ConnectedClient, ConnectedWorker, LinkId};

impl Shell {
    pub(super) fn handle_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::ClientUp { link, owner, scope, out } => {
                self.on_client_up(link, owner, scope, out);
            }
            LinkEvent::WorkerUp { link, node, version, out } => {
                self.on_worker_up(link, node, version, out)
            }
            LinkEvent::Client { link, message } => self.handle_client_message(link, message),
            LinkEvent::Worker { link, message } => self.handle_worker_message(link, message),
            LinkEvent::Down { link } => self.on_link_down(link),

            LinkEvent::Admin { requester, request, response } => {
                self.route_admin_request(requester, request, response);
            }
            LinkEvent::Driver { scope, report, response } => {
                self.handle_driver_report(scope, report, response);
            }
            LinkEvent::Join { request, response } => self.handle_join_request(&request, response),
            LinkEvent::RaiseProtocol { protocol } => self.propose_protocol(protocol),
            LinkEvent::ExportCache { to } => {
                self.cache.send(Request::Export { applied: self.state.last_applied, to });
            }
        }
    }

    fn on_client_up(
        &mut self,
        id: LinkId,
        owner: String,
        scope: Option<Scope>,
        outgoing: UnboundedSender<ToClient>,
    ) {
        // The client may know only this coordinator, and must be able to find the leader.
        self.announce_leader(|term, leader| {
            _ = outgoing.send(ToClient::Leader { term, leader });
        });
        if !self.members.coordinators.is_empty() {
            _ = outgoing.send(ToClient::Members(self.members.clone()));
        }

        let client = ConnectedClient {
            owner,
            scope,
            outgoing,
            attach_message: None,
            session: None,
            attached_term: None,
            last_calls_all_hit: Arc::default(),
        };
        self.links.clients.insert(id, client);
    }

    fn on_worker_up(
        &mut self,
        id: LinkId,
        node_name: String,
        version: u16,
        outgoing: UnboundedSender<ToWorker>,
    ) {
        // The worker may know only this coordinator, and must be able to find the leader.
        self.announce_leader(|term, leader| {
            _ = outgoing.send(ToWorker::Leader { term, leader });
        });
        if !self.members.coordinators.is_empty() {
            _ = outgoing.send(ToWorker::Members(self.members.clone()));
        }

        let worker = ConnectedWorker {
            node_name,
            version,
            outgoing,
            address: None,
            partial_inventory: Vec::new(),
            serves: None,
            pending_registration: None,
            worker: None,
            registered_term: None,
        };
        self.links.workers.insert(id, worker);
    }

    fn route_admin_request(
        &mut self,
        requester: Requester,
        request: AdminRequest,
        response: oneshot::Sender<AdminResponse>,
    ) {
        let is_leader = self.is_leader();
        match (requester, request) {
            // The loop must not wait for the cache or the log, so these are answered later.
            (requester, AdminRequest::Cache(request)) if is_leader => {
                self.respond_about_cache(&requester, None, Reach::Teams, request, response);
            }
            (requester, AdminRequest::CacheOfOwner { owner, request }) if is_leader => {
                self.respond_about_cache(&requester, Some(owner), Reach::Owner, request, response);
            }
            (requester, AdminRequest::CacheOfMember { member, request }) if is_leader => {
                self.respond_about_cache(&requester, Some(member), Reach::Teams, request, response);
            }
            (requester, AdminRequest::TransferCache(request)) if is_leader => {
                self.serve_cache_transfer(&requester, request, response);
            }
            (Requester::Operator(name), AdminRequest::ChangeTrust(change)) if is_leader => {
                self.change_trust(&name, change, response);
            }

            // Sending fails only if the requester has given up.
            (Requester::Owner(owner), request) => {
                _ = response.send(self.respond_to_owner(owner, request));
            }
            (Requester::Operator(name), request) => {
                _ = response.send(self.respond_to_operator(name, request));
            }
        }
    }

    /// Proposes to raise the cluster's protocol, if this node leads.
    fn propose_protocol(&mut self, protocol: u16) {
        if self.is_leader() && protocol > self.state.protocol {
            // The result can be ignored: the command is small, and the request is repeated until it
            // takes effect.
            let command = Command::RaiseProtocol { protocol };
            _ = self.proposals.push(self.now(), command, Urgency::Awaited);
        }
    }

    fn handle_client_message(&mut self, id: LinkId, message: FromClient) {
        let Some(link) = self.links.clients.get_mut(&id) else { return };
        if let FromClient::Attach { session, .. } = &message {
            link.session = Some(*session);
            link.attach_message = Some(message);
            return self.attach_client(id);
        }

        let session = link.session;
        let is_attached = link.attached_term.is_some();
        let owner = link.owner.clone();
        let outgoing = link.outgoing.clone();
        let all_hits = Arc::clone(&link.last_calls_all_hit);

        if is_attached {
            // A driver's credential allows less than its owner may do, so check it before anything
            // is answered from the cache.
            if let Some(scope) = link.scope.clone()
                && let Err(refusal) = self.check_scope(&scope, &message)
            {
                _ = outgoing.send(*refusal);
                return;
            }
            if let Some(refusal) = self.refuse_detached_job(&owner, session, &message) {
                _ = outgoing.send(refusal);
                return;
            }
            self.peek_cache(&owner, &message, &outgoing, all_hits);
        }

        match message {
            // Followers accept programs too, so these messages need no attached client.
            FromClient::Program(program) => self.handle_program_offer(id, program),
            FromClient::OfferCompression { program, earlier } => {
                self.enable_upload_compression(id, program, &earlier);
            }
            FromClient::ProgramPiece { program, piece, bytes } => {
                // On a slow link the client's heartbeats queue behind its chunks, so each chunk
                // counts as a heartbeat.
                if is_attached && let Some(session) = session {
                    let message = FromClient::Heartbeat;
                    self.events.push(Event::Client { session, owner, message });
                }
                self.receive_program_piece(id, program, piece, bytes.bytes);
            }

            FromClient::QueryCache { request, query } if is_attached => {
                let responder = Responder::new(move |response| {
                    _ = outgoing.send(ToClient::CacheResponse { request, response });
                });
                self.handle_cache_request(Some(owner), Reach::Teams, query, responder);
            }

            message => {
                let Some(session) = session else { return };
                self.serve_session(id, session, is_attached, &owner, &message);
                if is_attached {
                    self.events.push(Event::Client { session, owner, message });
                }
            }
        }
    }

    /// Does the shell's part for a message that the dispatcher gets too, if the client is attached.
    fn serve_session(
        &mut self,
        id: LinkId,
        session: SessionId,
        is_attached: bool,
        owner: &str,
        message: &FromClient,
    ) {
        match message {
            FromClient::OpenJob { program, .. } => {
                if is_attached {
                    self.request_program(id, program.clone());
                }
            }
            FromClient::ExpectedTasks(_) | FromClient::Exit(_) | FromClient::Detach => {
                if is_attached {
                    self.handle_program_report(session, owner, message);
                }
            }

            // These are for workers, or ask how to reach one.
            FromClient::Arguments(worker, arguments) => {
                self.forward_arguments(session, *worker, arguments.clone());
            }
            FromClient::Tree(worker, received) => {
                self.forward_to_workers(session, *worker, received);
            }
            FromClient::FilterAnswer(worker, answer) => {
                self.links.send_to_worker(*worker, ToWorker::FilterAnswer(*answer));
            }
            FromClient::WantWorker => self.suggest_worker(session),
            FromClient::WantRelay { worker } => self.arrange_relay(session, worker.clone()),
            FromClient::Reader(FromReader::WantAddress(worker)) => {
                self.send_worker_address(Reader::Session(session), *worker);
            }

            // `handle_client_message` deals with these.
            FromClient::Attach { .. }
            | FromClient::Program(_)
            | FromClient::OfferCompression { .. }
            | FromClient::ProgramPiece { .. }
            | FromClient::QueryCache { .. } => {}
            // These are only for the dispatcher.
            FromClient::Heartbeat
            | FromClient::OpenBatch { .. }
            | FromClient::Append { .. }
            | FromClient::Seal { .. }
            | FromClient::Acknowledge { .. }
            | FromClient::Cancel { .. }
            | FromClient::CancelTasks { .. }
            | FromClient::Offer { .. }
            | FromClient::Withdraw { .. }
            | FromClient::WantBlob { .. }
            | FromClient::UnwantBlob { .. }
            | FromClient::Await(_)
            | FromClient::Unawait(_)
            | FromClient::AttachJob { .. }
            | FromClient::Read(_)
            | FromClient::PollJob(_)
            | FromClient::Collected { .. }
            | FromClient::Rejected { .. }
            | FromClient::CancelJob { .. }
            | FromClient::CancelGroup { .. }
            | FromClient::Keep { .. }
            | FromClient::Persist { .. }
            | FromClient::Release { .. }
            | FromClient::Fetched { .. }
            | FromClient::Needs { .. }
            | FromClient::Reader(FromReader::Want(_))
            | FromClient::Dropped { .. }
            | FromClient::Recovery(_)
            | FromClient::Lease(_) => {}
        }
    }

    /// Attaches a client if this node leads. Otherwise the client's `Attach` message stays stored
    /// until this node does.
    pub(super) fn attach_client(&mut self, id: LinkId) {
        let Some(term) = self.term() else { return };
        let Some(link) = self.links.clients.get_mut(&id) else { return };
        let (Some(session), Some(message)) = (link.session, link.attach_message.clone()) else {
            return;
        };
        let (owner, out) = (link.owner.clone(), link.outgoing.clone());
        if let Some(scope) = link.scope.clone()
            && let Err(refusal) = self.bind_session(&scope, session)
        {
            _ = out.send(*refusal);
            self.links.clients.remove(&id);
            return;
        }
        if let Some(link) = self.links.clients.get_mut(&id) {
            link.attached_term = Some(term);
        }
        self.links.sessions.insert(session, id);
        self.enable_client_features(id);
        self.events.push(Event::Client { session, owner, message });
        self.retry_program_requests();
    }

    fn handle_worker_message(&mut self, id: LinkId, message: FromWorker) {
        let Some(link) = self.links.workers.get_mut(&id) else { return };
        let Some(mut message) = message.reassemble_inventory(&mut link.partial_inventory) else {
            return;
        };
        if let FromWorker::Serves(_) = message {
            link.serves = Some(message);
            return;
        }
        if let FromWorker::Register(registration) = &mut message {
            // Others dial the worker by the name in its certificate, not by a name that it chooses.
            registration.store_info.node_name = link.node_name.clone();
            link.address = registration.store_info.holder();
            link.worker = Some(registration.worker);
            link.pending_registration = Some(message);
            return self.register_worker(id);
        }
        let (Some(worker), Some(_)) = (link.worker, link.registered_term) else { return };
        match message {
            FromWorker::WantProgram { program, piece } => {
                self.serve_program(worker, program, piece);
            }
            FromWorker::WantArguments(wanted) => self.forward_arguments_request(worker, wanted),
            FromWorker::Tree(job, received) => self.forward_to_program(worker, job, received),
            FromWorker::FilterQuestion(job, question) => self.ask_program(worker, job, question),
            FromWorker::WantLink { job } => self.arrange_direct_link(worker, job),
            FromWorker::WantCredential { job, request } => {
                self.issue_credential(worker, job, request);
            }
            FromWorker::WantPartner(job) => {
                self.links.send_to_worker(
                    worker,
                    ToWorker::Partner(job, self.choose_partner(worker, job)),
                );
            }
            FromWorker::Reader(FromReader::WantAddress(of)) => {
                self.send_worker_address(Reader::Worker(worker), of);
            }
            message => self.events.push(Event::Worker { worker, message }),
        }
    }

    pub(super) fn register_worker(&mut self, id: LinkId) {
        let Some(term) = self.term() else { return };
        let Some(link) = self.links.workers.get_mut(&id) else { return };
        let (Some(worker), Some(message)) = (link.worker, link.pending_registration.take()) else {
            return;
        };
        let is_replaced =
            |boot| self.dispatcher.as_ref().is_some_and(|d| d.is_stale_boot(worker, boot));
        if let FromWorker::Register(registration) = &message
            && is_replaced(registration.boot)
        {
            let name = &registration.name;
            tracing::warn!(%worker, name, "worker refused: a newer process of the same worker has registered");
            self.links.workers.remove(&id);
            return;
        }
        link.registered_term = Some(term);
        self.links.registered_workers.insert(worker, id);
        self.events.extend(link.serves.clone().map(|message| Event::Worker { worker, message }));
        self.events.push(Event::Worker { worker, message });
    }

    fn on_link_down(&mut self, id: LinkId) {
        if let Some(link) = self.links.clients.remove(&id)
            && let Some(session) = link.session
            && self.links.sessions.get(&session) == Some(&id)
        {
            self.links.sessions.remove(&session);
            self.events.push(Event::ClientDisconnected { session });
        }
        if let Some(link) = self.links.workers.remove(&id)
            && let Some(worker) = link.worker
            && self.links.registered_workers.get(&worker) == Some(&id)
        {
            self.links.registered_workers.remove(&worker);
            self.events.push(Event::WorkerDisconnected { worker });
        }
    }

    pub(crate) fn queue_operator_request(&mut self, name: String, request: AdminRequest) {
        self.events.push(Event::Operator { name, request });
    }
}
