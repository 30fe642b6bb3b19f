//! Serves exports and imports of cached results. An export reads the leader's table. An import goes
//! through the log, so that all coordinators get the results.

use allhands_common::wire::admin::AdminResponse;
use allhands_common::wire::cache_transfer::{ResultPage, TransferRequest, TransferResponse};
use allhands_scheduler::Command;
use tokio::sync::oneshot;

use super::proposals::Urgency;
use crate::cache::{Request, Responder, Transfer};
use crate::extent::Extent;
use crate::requester::Requester;
use crate::shell::Shell;

impl Shell {
    pub(super) fn serve_cache_transfer(
        &mut self,
        requester: &Requester,
        mut request: TransferRequest,
        response: oneshot::Sender<AdminResponse>,
    ) {
        if let Err(why) = restrict_to_requester(requester, &mut request) {
            _ = response.send(AdminResponse::Refused(why));
            return;
        }
        let responder =
            Responder::new(move |reply| _ = response.send(AdminResponse::TransferCache(reply)));
        match (request, &self.dispatcher) {
            (TransferRequest::Write(page), _) => self.propose_import(page, responder),
            (TransferRequest::Locate(blobs), Some(dispatcher)) => {
                let presences = blobs.into_iter().map(|blob| dispatcher.blob_presence(blob));
                responder.respond(TransferResponse::Located(presences.collect()));
            }
            (request, _) => {
                self.cache.send(Request::Transfer(Transfer::new(request, Some(responder))))
            }
        }
    }

    fn propose_import(&mut self, page: ResultPage, responder: Responder<TransferResponse>) {
        if !self.state.features().cache_imports {
            let why = "the leader has not yet raised the protocol of its log";
            return responder.respond(TransferResponse::NotYet(why.into()));
        }
        let request_id = self.next_cache_request_id();
        let is_well_formed = page.is_well_formed();
        let command = Command::ImportResults { page, request_id };
        if is_well_formed && self.proposals.push(self.now(), command, Urgency::Awaited).is_ok() {
            self.cache.pending_imports.insert(request_id, responder);
        } else {
            let cause = "a page of results is malformed, or too large for the log".into();
            responder.respond(TransferResponse::Failed { cause });
        }
    }

    /// Applies an `ImportResults` entry. Every coordinator does this.
    pub(super) fn import_results(
        &mut self,
        page: ResultPage,
        request_id: u64,
        extent_of: &dyn Fn(&[u8]) -> Option<Extent>,
    ) {
        let extents = page.results.iter().map(|result| extent_of(&result.value.bytes)).collect();
        let responder = self.cache.pending_imports.remove(&request_id);
        let transfer = Transfer::new(TransferRequest::Write(page), responder);
        self.cache.send(Request::Transfer(Transfer { extents, ..transfer }));
    }
}

/// Narrows a user's request to their own results, and refuses it if it names another owner.
fn restrict_to_requester(
    requester: &Requester,
    request: &mut TransferRequest,
) -> Result<(), String> {
    match request {
        TransferRequest::Count { filter, .. } | TransferRequest::Read { filter, .. } => {
            filter.owner = requester.select_owner(filter.owner.take())?;
        }
        TransferRequest::Write(ResultPage { owner, .. }) | TransferRequest::Find { owner, .. } => {
            requester.select_owner(Some(owner.clone()))?;
        }
        // Whoever knows a blob's id may even fetch it.
        TransferRequest::Locate(_) => {}
    }
    Ok(())
}
