//! Lineage: where what a task has left is lost with the worker that kept it, the task is run again.
//!
//! It runs as another one, in a batch of its own: its first outcome was accepted, and stays. So it has to leave the very
//! same bytes, because others may have read the first ones. Only a long result of a `Parallel` that was not delivered
//! has had no reader: there, whatever comes this time is the outcome.
//!
//! ```text
//! a caller reads it ──────────► make_again ── batch of one task ──► leader
//! a long result is not there ──► │  ▲                                 │
//! a task lacks it (`Lost`) ────► │  └──────── remade ◄────────────────┘
//! ```

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use allhands_common::blob::Content;
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::failure::Failed;
use allhands_common::id::{BatchId, BlobId, TaskId, WorkerId};
use allhands_common::names::Names;
use allhands_common::range::TaskRange;
use allhands_common::segment::{ERROR, Segment};
use allhands_scheduler::client::{End, Event};
use bytes::Bytes;

use super::{Opened, Shell};
use crate::error::error_of_end;
use crate::session::Remade;
use crate::session::left;
use crate::session::outcomes::result_of;
use crate::session::recipe::{NO_RECIPE, Recipe};

/// A task that runs again.
#[derive(Debug)]
pub(super) struct Remaking {
    blob: BlobId,
    waiting: Vec<For>,
    /// Nobody has read what it had left.
    is_unread: bool,
    /// Keeps what its arguments name.
    _recipe: Arc<Recipe>,
}

/// Who wants what is lost.
#[derive(Debug)]
pub(super) enum For {
    /// A task, which looks for it again by itself.
    Task,
    /// A caller.
    Caller(SyncSender<Remade>),
    /// Outcomes, for which it could not be fetched for this reason.
    Outcomes(String),
}

impl Shell {
    /// How a task is run again that has no outcome yet, as far as this process knows.
    pub(super) fn recipe_of(&self, task: TaskId) -> Option<Recipe> {
        let called = match self.batches.get(&task.batch) {
            Some(Opened::Call(outbox, _)) => outbox.called(task.index),
            Some(Opened::Singles(singles)) => singles.call(task.index)?.called(0),
            None => self.session.submits_called(task),
        };
        Recipe::new(&self.session.budget, self.core.shared_by(&task.batch)?, called?)
    }

    /// How the task is run again that has left this; and whether nobody has read it.
    fn recipe_for(&self, blob: &BlobId) -> Result<(Arc<Recipe>, bool), String> {
        if let Some(recipe) = left::recipe_for(self.data.cluster(), blob) {
            return recipe.map(|recipe| (recipe, false));
        }
        let made = self.deliveries.made_by(blob);
        let recipe = made.and_then(|(task, alone)| Some((Arc::new(self.recipe_of(task)?), alone)));
        recipe.ok_or_else(|| NO_RECIPE.into())
    }

    /// Nobody has `blob` any more: runs its task again, if that does not run already.
    pub(super) fn make_again(&mut self, blob: BlobId, whom: For) {
        if let Some(running) = self.remaking.values_mut().find(|running| running.blob == blob) {
            return running.waiting.push(whom);
        }
        let (recipe, is_unread) = match self.recipe_for(&blob) {
            Ok(found) => found,
            Err(why) => return self.not_again(blob, vec![whom], &why),
        };
        // Names were given before links are listened to.
        let Some((batch, sequence)) = self.session.submits.name_batch() else { return };
        tracing::info!(%blob, %batch, "what a task has left is lost: it is run again");
        let (spec, context, segment) = recipe.call();
        let (call, mentions) = (sequence, recipe.mentions());
        self.events.extend([
            Event::Open { batch, sequence, call, spec, context, kept: false },
            Event::Append { batch, tasks: 1, segment, mentions, needs: None },
            Event::Seal { batch },
        ]);
        let waiting = vec![whom];
        self.remaking.insert(batch, Remaking { blob, waiting, is_unread, _recipe: recipe });
    }

    /// What came of a batch, if that is a task that was run again.
    pub(super) fn remade(&mut self, batch: BatchId, segment: &Bytes) -> bool {
        let Some(remaking) = self.remaking.remove(&batch) else { return false };
        let Remaking { blob, waiting, is_unread, _recipe } = remaking;
        let outcome = Segment::parse(segment.clone()).ok().filter(|segment| segment.tasks() == 1);
        let Some(outcome) = outcome else {
            self.not_again(blob, waiting, "its outcome was damaged on the way");
            return true;
        };
        let (made, by) = made_in(&outcome);
        let result = result_of(&outcome, 0);
        if made.contains(&blob) {
            // All that its first run has left was lost together. It is kept before the batch is over, with which it
            // would go.
            self.events.extend(made.into_iter().map(|blob| Event::Remade { blob, by }));
            let is_fetched = waiting.iter().any(For::is_outcomes) && self.is_awaited(&blob);
            waiting.into_iter().for_each(|whom| whom.tell(Ok(())));
            match result.filter(|_| is_fetched) {
                Some(result) => {
                    self.unread.insert(blob, batch);
                    self.fetch(result);
                }
                None => self.events.push(Event::Consumed { batch, segments: 1 }),
            }
        } else if is_unread && waiting.iter().all(For::is_outcomes) {
            self.replace(blob, batch, outcome);
            match result.filter(|result| self.is_awaited(&result.id)) {
                Some(result) => _ = self.unread.insert(result.id, batch),
                None => self.events.push(Event::Consumed { batch, segments: 1 }),
            }
        } else {
            self.events.push(Event::Consumed { batch, segments: 1 });
            self.not_again(blob, waiting, &why_not(&outcome));
        }
        true
    }

    /// A task that was run again has ended without an outcome, if this is one.
    pub(super) fn remaking_ended(&mut self, batch: BatchId, end: &End) -> bool {
        let Some(Remaking { blob, waiting, .. }) = self.remaking.remove(&batch) else {
            return false;
        };
        let why = match (end, error_of_end(end)) {
            (End::Complete { rest: Some(failed) }, _) => failed.cause.to_string(),
            (_, Some(error)) => chain(&error),
            (_, None) => "it has no outcome".into(),
        };
        self.not_again(blob, waiting, &format!("its task was run again, and ended: {why}"));
        true
    }

    /// A blob that is lost stays it.
    fn not_again(&mut self, blob: BlobId, waiting: Vec<For>, why: &str) {
        left::cannot_be_made(self.data.cluster(), &blob, why);
        self.events.push(Event::Remade { blob, by: None });
        for whom in waiting {
            match whom {
                For::Outcomes(lost) => self.result_is(blob, &Err(format!("{lost}; {why}"))),
                whom => whom.tell(Err(why.to_owned())),
            }
        }
    }

    /// The task of a long result that nobody has read has had another outcome: it has that.
    fn replace(&mut self, blob: BlobId, batch: BatchId, outcome: Segment) {
        let replaced = self
            .keep_named(batch, TaskRange::new(0, 1), outcome)
            .and_then(|(outcome, named)| self.deliveries.replace(&blob, &outcome, named));
        match replaced {
            Ok(ready) => self.hand_on(ready),
            Err(error) => {
                let why = format!("its task was run again, and {error}");
                self.result_is(blob, &Err(why));
            }
        }
    }

    /// What was fetched anew is here, or not wanted any more: its batch may be forgotten. Whether it was.
    pub(super) fn was_remade(&mut self, blob: &BlobId) -> bool {
        let batch = self.unread.remove(blob);
        self.events.extend(batch.map(|batch| Event::Consumed { batch, segments: 1 }));
        batch.is_some()
    }
}

impl For {
    const fn is_outcomes(&self) -> bool {
        matches!(self, Self::Outcomes(_))
    }

    fn tell(self, remade: Remade) {
        if let Self::Caller(tell) = self {
            // One that does not wait any more wants no answer.
            _ = tell.try_send(remade);
        }
    }
}

/// What a task has left with its worker, and who that is.
fn made_in(outcome: &Segment) -> (Vec<BlobId>, Option<WorkerId>) {
    let Some(Ok(names)) = outcome.names(0).map(Names::read) else { return (Vec::new(), None) };
    let arrays = names.contents.iter().filter_map(|(content, made)| match content {
        Content::Blob { id, .. } if *made => Some(*id),
        Content::Blob { .. } | Content::File(_) => None,
    });
    let result = result_of(outcome, 0).map(|result| result.id);
    (arrays.chain(result).collect(), names.worker)
}

/// Why an outcome does not help.
fn why_not(outcome: &Segment) -> String {
    let failed = match outcome.value(0) {
        Some((ERROR, text)) => codec::decode::<Failed>(text).ok(),
        _ => None,
    };
    match failed {
        Some(failed) => format!("its task was run again, and ended: {}", failed.cause),
        None => "its task was run again, and has left other bytes, which do not belong to what was read of it".into(),
    }
}
