//! Handles messages from links and operators, and attaches sessions and workers to their links.

use std::sync::Arc;

use allhands_common::wire::admin::{Answer, Question};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_scheduler::{Command, Event};

use super::{News, Shell};
use crate::cache::{Request, Say};
use crate::shell::seats::{ClientSeat, SeatId, WorkerSeat};

impl Shell {
    pub(super) fn hear(&mut self, news: News) {
        match news {
            News::ClientUp { seat, owner, out } => {
                self.introduce_leader(|term, leader| {
                    let _ = out.send(ToClient::Leader { term, leader });
                });
                if !self.members.all.is_empty() {
                    let _ = out.send(ToClient::Members(self.members.clone()));
                }
                let finds = Arc::default();
                let new = ClientSeat { owner, out, attach: None, session: None, term: None, finds };
                self.seats.clients.insert(seat, new);
            }
            News::WorkerUp { seat, node, out } => {
                self.introduce_leader(|term, leader| {
                    let _ = out.send(ToWorker::Leader { term, leader });
                });
                if !self.members.all.is_empty() {
                    let _ = out.send(ToWorker::Members(self.members.clone()));
                }
                let new = WorkerSeat {
                    node,
                    out,
                    held: Vec::new(),
                    register: None,
                    worker: None,
                    term: None,
                };
                self.seats.workers.insert(seat, new);
            }
            News::Client { seat, message } => self.hear_client(seat, message),
            News::Worker { seat, message } => self.hear_worker(seat, message),
            News::Down { seat } => self.leave(seat),
            News::Ask { question: Question::Cache(question), answer, .. } if self.leads() => {
                let say = Say::new(move |says| _ = answer.send(Answer::Cache(says)));
                self.ask_cache(None, question, say);
            }
            News::Ask { name, question: Question::Trust(change), answer } if self.leads() => {
                self.change_trust(&name, change, answer);
            }
            News::Join { request, answer } => self.join(&request, answer),
            News::Raise { protocol } => {
                if self.dispatcher.is_some() && protocol > self.state.protocol {
                    // The command is short, and the request is repeated until it takes effect.
                    _ = self.proposals.push(self.now(), Command::Raise { protocol }, true);
                }
            }
            News::Ask { name, question, answer } => {
                let reply = self.answer(name, question);
                // The operator may have given up.
                let _ = answer.send(reply);
            }
            News::Copy { to } => {
                self.cache.ask(Request::Show { applied: self.state.applied, to });
            }
        }
    }

    fn hear_client(&mut self, id: SeatId, message: FromClient) {
        let Some(seat) = self.seats.clients.get_mut(&id) else { return };
        if let FromClient::Attach { session, .. } = &message {
            seat.session = Some(*session);
            seat.attach = Some(message);
            return self.attach_client(id);
        }
        let (session, term, owner) = (seat.session, seat.term, seat.owner.clone());
        let (out, finds) = (seat.out.clone(), Arc::clone(&seat.finds));
        if term.is_some() {
            self.glance(&owner, &message, (&out, finds));
        }
        match &message {
            // Followers accept programs too.
            FromClient::ProgramPiece { program, piece, bytes } => {
                return self.take_piece(id, *program, *piece, bytes.bytes.clone());
            }
            FromClient::Program(program) => return self.offered_program(id, program.clone()),
            FromClient::OpenJob { program, .. } if term.is_some() => {
                self.want_program(id, program.clone());
            }
            FromClient::OpenJob { .. } => {}
            FromClient::AskCache { request, question } if term.is_some() => {
                let request = *request;
                let say = Say::new(move |answer| {
                    _ = out.send(ToClient::CacheSays { request, answer });
                });
                return self.ask_cache(Some(owner), question.clone(), say);
            }
            FromClient::AskCache { .. } => {}
            FromClient::Attach { .. }
            | FromClient::Alive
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
            | FromClient::LookAtJob(_)
            | FromClient::CancelJob { .. }
            | FromClient::CancelGroup { .. }
            | FromClient::Keep { .. }
            | FromClient::Entrust { .. }
            | FromClient::LetGo { .. }
            | FromClient::Fetched { .. }
            | FromClient::Needs { .. }
            | FromClient::Lease(_)
            | FromClient::Detach => {}
        }
        if let (Some(session), Some(_)) = (session, term) {
            self.events.push(Event::Client { session, owner, message });
        }
    }

    /// Attaches a client if this node leads. Otherwise its `Attach` waits.
    pub(super) fn attach_client(&mut self, id: SeatId) {
        let Some(term) = self.term() else { return };
        let Some(seat) = self.seats.clients.get_mut(&id) else { return };
        let (Some(session), Some(message)) = (seat.session, seat.attach.clone()) else { return };
        seat.term = Some(term);
        let owner = seat.owner.clone();
        self.seats.sessions.insert(session, id);
        self.events.push(Event::Client { session, owner, message });
    }

    fn hear_worker(&mut self, id: SeatId, message: FromWorker) {
        let Some(seat) = self.seats.workers.get_mut(&id) else { return };
        let Some(mut message) = message.joined(&mut seat.held) else { return };
        if let FromWorker::Register(registration) = &mut message {
            // Others dial the worker by the name in its certificate, not by a name that it chooses.
            registration.depot.node = seat.node.clone();
            seat.worker = Some(registration.worker);
            seat.register = Some(message);
            return self.register_worker(id);
        }
        let (Some(worker), Some(_)) = (seat.worker, seat.term) else { return };
        if let FromWorker::WantProgram { program, piece } = message {
            return self.serve_program(worker, program, piece);
        }
        self.events.push(Event::Worker { worker, message });
    }

    pub(super) fn register_worker(&mut self, id: SeatId) {
        let Some(term) = self.term() else { return };
        let Some(seat) = self.seats.workers.get_mut(&id) else { return };
        let (Some(worker), Some(message)) = (seat.worker, seat.register.take()) else { return };
        let is_replaced =
            |boot| self.dispatcher.as_ref().is_some_and(|d| d.is_replaced(worker, boot));
        if let FromWorker::Register(registration) = &message
            && is_replaced(registration.boot)
        {
            let name = &registration.name;
            tracing::warn!(%worker, name, "is refused: another process of this worker has registered since");
            self.seats.workers.remove(&id);
            return;
        }
        seat.term = Some(term);
        self.seats.registered.insert(worker, id);
        self.events.push(Event::Worker { worker, message });
    }

    fn leave(&mut self, id: SeatId) {
        if let Some(seat) = self.seats.clients.remove(&id)
            && let Some(session) = seat.session
            && self.seats.sessions.get(&session) == Some(&id)
        {
            self.seats.sessions.remove(&session);
            self.events.push(Event::ClientGone { session });
        }
        if let Some(seat) = self.seats.workers.remove(&id)
            && let Some(worker) = seat.worker
            && self.seats.registered.get(&worker) == Some(&id)
        {
            self.seats.registered.remove(&worker);
            self.events.push(Event::WorkerGone { worker });
        }
    }

    pub(crate) fn hear_operator(&mut self, name: String, question: Question) {
        self.events.push(Event::Operator { name, question });
    }
}
