//! The levels of a reduction: which results are combined, and when.

use std::any::TypeId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use allhands_calls::writer::CALL_BYTES_MAX;

use super::level_run::LevelRun;
use super::merged::{ForwardFn, submit_and_forward};
use super::piece::Piece;
use crate::error::Result;
use crate::function::Arg;
use crate::function::call::{CallSource, ceil_millis};
use crate::function::delayed::{Delayed, TypedCallSource};
use crate::function::entry::Entry;
use crate::parallel::run::MapContext;
use crate::parallel::{FailFast, OnError, Options, Parallel, run_error};

/// The number of results that one task combines. A smaller number needs more tasks, and a larger
/// number makes each task wait longer for its inputs.
pub(super) const FAN_IN: usize = 16;

/// A round of combining tasks starts when the complete groups hold this many results. That
/// amortises the round trip, and still bounds the number of results in memory.
const RESULTS_PER_ROUND: usize = 16 << 10;

/// A round also begins when the complete groups hold this many bytes.
const BYTES_PER_ROUND: usize = 32 << 20;

/// The results on one level of the tree that have not been combined yet.
struct Level<R> {
    /// The groups that are still filling, starting with number `first_open_group`. `None` marks a
    /// group that has moved to `complete_groups`.
    open_groups: VecDeque<Option<ResultGroup<R>>>,
    first_open_group: usize,
    /// Complete groups, each with its number.
    complete_groups: Vec<(usize, ResultGroup<R>)>,
    /// The total size of the complete groups. A result that stays on a worker counts only with a
    /// fraction of its size.
    complete_bytes: usize,
    /// The number of results so far.
    result_count: usize,
}

struct ResultGroup<R> {
    pieces: Vec<Option<Piece<R>>>,
    total_bytes: usize,
}

impl<R> Level<R> {
    const fn new() -> Self {
        Self {
            open_groups: VecDeque::new(),
            first_open_group: 0,
            complete_groups: Vec::new(),
            complete_bytes: 0,
            result_count: 0,
        }
    }

    /// Adds result number `index`. Returns whether enough groups are complete to start a round of
    /// combining tasks.
    fn add(&mut self, index: usize, piece: Piece<R>, bytes: usize) -> bool {
        let number = index / FAN_IN;
        let place = index % FAN_IN;
        while self.first_open_group + self.open_groups.len() <= number {
            self.open_groups.push_back(Some(ResultGroup { pieces: Vec::new(), total_bytes: 0 }));
        }
        let open = &mut self.open_groups[number - self.first_open_group];
        let group = open.as_mut().expect("each result comes once");
        group.pieces.resize_with(FAN_IN, || None);
        group.pieces[place] = Some(piece);
        group.total_bytes += bytes;
        self.result_count += 1;
        if let Some(group) = open.take_if(|group| group.pieces.iter().rev().all(Option::is_some)) {
            self.complete_bytes += group.total_bytes;
            self.complete_groups.push((number, group));
            while self.open_groups.pop_front_if(|group| group.is_none()).is_some() {
                self.first_open_group += 1;
            }
        }
        self.complete_groups.len() * FAN_IN >= RESULTS_PER_ROUND
            || self.complete_bytes >= BYTES_PER_ROUND
    }

    /// Marks the last group as complete, once all results have arrived.
    fn close_last_group(&mut self) {
        self.complete_groups.extend(
            self.open_groups.pop_front().flatten().map(|group| (self.first_open_group, group)),
        );
    }
}

/// Runs the tasks of one `reduce` or `fold`.
pub(crate) struct ReductionTree {
    options: Options,
    map_context: MapContext,
    failure_limit: Option<u32>,
    /// Whether the first failure is returned at once, while the other calls go on.
    keeps_running_on_failure: bool,
    started_at: Instant,
}

/// Builds the call that combines a group.
type CombineCallBuilder<'a, R, A> = &'a dyn Fn(Vec<Piece<R>>) -> Delayed<A>;

impl ReductionTree {
    pub(in crate::parallel) fn new<M: OnError>(
        parallel: &Parallel<M>,
        map_context: MapContext,
    ) -> Result<Self> {
        let mut options = parallel.options.clone();
        let failure_limit = parallel.mode.stop_after();
        options.validate(failure_limit).map_err(run_error)?;
        // A shared call number makes one `n_jobs` limit cover both the user's calls and the
        // combining tasks.
        options.call_number = Some(Arc::default());
        let keeps_running_on_failure = TypeId::of::<M>() == TypeId::of::<FailFast>();
        Ok(Self {
            options,
            map_context,
            failure_limit,
            keeps_running_on_failure,
            started_at: Instant::now(),
        })
    }

    /// Runs `calls`, and combines their results with the function `join`.
    pub(crate) fn reduce<R: Arg>(
        self,
        calls: impl Iterator<Item = Delayed<R>>,
        join: &'static Entry,
    ) -> Result<Option<R>> {
        self.fold(calls, &join_call_builder(join), join)
    }

    /// Runs `calls` and combines the results. `lowest` builds the combining calls for the first
    /// level of the tree, and `join` is the function for all higher levels.
    pub(super) fn fold<R: Arg, A: Arg>(
        mut self,
        calls: impl Iterator<Item = Delayed<R>>,
        lowest: CombineCallBuilder<'_, R, A>,
        join: &'static Entry,
    ) -> Result<Option<A>> {
        let source = &mut TypedCallSource::new(calls);
        let mut leaves = Level::new();
        let mut levels = Vec::new();
        let decoder = source.decoder();
        if source.size_hint().1 == Some(0) {
            return Ok(None);
        }
        let mut run = self.open_leaf_run(source, submit_and_forward::<R>)?;
        let mut all = || {
            while let Some((index, piece, bytes)) = run.next(source, decoder)? {
                if leaves.add(index, piece, bytes) {
                    self.combine_upwards(&mut leaves, lowest, &mut levels, 0, join)?;
                }
            }
            leaves.close_last_group();
            self.combine_upwards(&mut leaves, lowest, &mut levels, 0, join)?;
            self.finish(std::mem::take(&mut levels), join)
        };
        all().inspect_err(|_| run.fail(source, self.keeps_running_on_failure))
    }

    /// Combines the complete groups of `level`, and adds the results to `levels[to]`. Repeats this
    /// upwards for each level that fills up in turn.
    fn combine_upwards<R: Arg, A: Arg>(
        &self,
        level: &mut Level<R>,
        combine: CombineCallBuilder<'_, R, A>,
        levels: &mut Vec<Level<A>>,
        mut to: usize,
        join: &'static Entry,
    ) -> Result<()> {
        let mut results = self.run_round(level, combine)?;
        loop {
            if levels.len() == to {
                levels.push(Level::new());
            }
            let add = |_, (index, piece, bytes)| levels[to].add(index, piece, bytes);
            if !results.into_iter().fold(false, add) {
                return Ok(());
            }
            results = self.run_round(&mut levels[to], &join_call_builder(join))?;
            to += 1;
        }
    }

    /// Combines what is left, from the lowest of `levels` up.
    fn finish<A: Arg>(&self, mut levels: Vec<Level<A>>, join: &'static Entry) -> Result<Option<A>> {
        while !levels.is_empty() {
            let mut level = levels.remove(0);
            level.close_last_group();
            if level.result_count <= 1 {
                let root =
                    level.complete_groups.pop().and_then(|(_, mut it)| it.pieces.swap_remove(0));
                return root.map(Piece::into_value).transpose();
            }
            self.combine_upwards(&mut level, &join_call_builder(join), &mut levels, 0, join)?;
        }
        Ok(None)
    }

    /// Combines the complete groups of `level`. Returns the group number, the result and the
    /// result's size for each group.
    fn run_round<R, A: Arg>(
        &self,
        level: &mut Level<R>,
        combine: CombineCallBuilder<'_, R, A>,
    ) -> Result<Vec<(usize, Piece<A>, usize)>> {
        let mut results = Vec::new();
        if level.complete_groups.is_empty() {
            return Ok(results);
        }
        level.complete_bytes = 0;
        let numbers: Vec<usize> = level.complete_groups.iter().map(|(number, _)| *number).collect();
        let call =
            |(_, it): (_, ResultGroup<R>)| combine(it.pieces.into_iter().flatten().collect());
        let source = &mut TypedCallSource::new(level.complete_groups.drain(..).map(call));
        let decoder = source.decoder();
        let mut run = self.open_round(source, submit_and_forward::<A>)?;
        while let Some((index, piece, bytes)) = run.next(source, decoder)? {
            results.push((numbers[index], piece, bytes));
        }
        Ok(results)
    }

    /// Opens the run of the user's calls, and then adjusts the options for the combining rounds.
    fn open_leaf_run(
        &mut self,
        source: &mut dyn CallSource,
        forward: ForwardFn,
    ) -> Result<LevelRun> {
        let run = LevelRun::open(
            &self.options,
            self.map_context.clone(),
            self.failure_limit,
            source,
            forward,
        )?;
        let options = &mut self.options;
        // Use the same session for the combining tasks. A named run has a separate session, which
        // owns the large results.
        options.cluster = run.cluster().cloned();
        options.resume_name = None;
        options.pre_dispatch = None;
        options.call_options.batch_size = None;
        options.verbose = 0;
        options.progress = None;
        // Always store large arguments as blobs, because a group of results may exceed the size
        // limit of a call.
        options.max_nbytes.get_or_insert(CALL_BYTES_MAX / 2);
        Ok(run)
    }

    fn open_round(&self, source: &mut dyn CallSource, forward: ForwardFn) -> Result<LevelRun> {
        let mut options = self.options.clone();
        if let Some(limit_ms) = &mut options.call_options.deadline_ms {
            *limit_ms = limit_ms.saturating_sub(ceil_millis(self.started_at.elapsed())).max(1);
        }
        LevelRun::open(&options, self.map_context.clone(), Some(1), source, forward)
    }
}

fn join_call_builder<A: Arg>(join: &'static Entry) -> impl Fn(Vec<Piece<A>>) -> Delayed<A> {
    move |pieces| Delayed::new(join, |writer| writer.put(&pieces))
}
