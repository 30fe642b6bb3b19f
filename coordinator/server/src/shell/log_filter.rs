//! Forwards [questions about a program's filter](allhands_common::wire::log_filter).

use allhands_common::id::{JobId, SessionId, WorkerId};
use allhands_common::wire::client::ToClient;
use allhands_common::wire::log_filter::FilterQuestion;
use allhands_common::wire::worker::ToWorker;

use super::Shell;

impl Shell {
    pub(super) fn ask_program(&self, worker: WorkerId, job: JobId, question: FilterQuestion) {
        let job = self.state.jobs.get(&job).filter(|job| !job.was_attached());
        self.ask_session(worker, job.map(|job| job.session), question);
    }

    fn ask_session(&self, worker: WorkerId, session: Option<SessionId>, question: FilterQuestion) {
        let link = session.and_then(|session| self.links.sessions.get(&session));
        match link.and_then(|link| self.links.clients.get(link)) {
            Some(client) => _ = client.outgoing.send(ToClient::FilterQuestion(worker, question)),
            None => {
                self.links.send_to_worker(worker, ToWorker::FilterAnswer(question.answer(true)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::ExecutorId;

    use super::*;
    use crate::shell::programs::tests::{CLIENT, WORKER, rig};

    #[tokio::test]
    async fn leader_answers_for_a_program_that_is_away() {
        let question = FilterQuestion { executor: ExecutorId(1), token: 2, callsite: Vec::new() };
        for (session, is_asked) in [(Some(CLIENT), true), (None, false)] {
            let mut rig = rig();
            rig.shell.ask_session(WORKER, session, question.clone());
            assert_eq!(rig.client.try_recv().is_ok(), is_asked);
            let answer = ToWorker::FilterAnswer(question.answer(true));
            assert_eq!(rig.worker.try_recv().ok(), (!is_asked).then_some(answer));
        }
    }
}
