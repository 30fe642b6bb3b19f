//! The levels of a reduction: which results are combined, and when.

use std::sync::Arc;
use std::time::Instant;

use allhands_calls::writer::CALL_BYTES_MAX;
use allhands_common::sorted::SortedMap;
use bytes::Bytes;

use super::group::{Group, Recombine};
use super::level_run::LevelRun;
use super::operand::Operand;
use crate::error::Result;
use crate::function::Arg;
use crate::function::call::{CallSource, ceil_millis};
use crate::function::delayed::{Delayed, TypedCallSource};
use crate::function::entry::Entry;
use crate::parallel::run::BatchContext;
use crate::parallel::{Options, run_error};

/// The number of results that one task combines. A smaller number needs more tasks, and a larger
/// number makes each task wait longer for its inputs.
pub(super) const FAN_IN: usize = 16;

/// A round of combining tasks starts when the complete groups hold this many results. That
/// amortises the round trip, and still bounds the number of results in memory.
const RESULTS_PER_ROUND: usize = 16 << 10;

/// A round also begins when the complete groups hold this many bytes.
const BYTES_PER_ROUND: usize = 32 << 20;

/// The results on one level of the tree that have not been combined yet.
struct Level<'a, R> {
    /// The groups that are still filling, by their numbers.
    open_groups: SortedMap<usize, OpenGroup<'a, R>>,
    /// Complete groups, each with its number.
    complete_groups: Vec<(usize, Group<'a, R>)>,
    /// The total size of the complete groups. A result that stays on a worker counts only with a
    /// fraction of its size.
    complete_bytes: usize,
    /// The number of results so far.
    result_count: usize,
}

struct OpenGroup<'a, R> {
    operands: Vec<Option<Operand<R>>>,
    recombiners: Vec<(usize, Recombine<'a, R>)>,
    total_bytes: usize,
}

impl<'a, R> OpenGroup<'a, R> {
    fn close(self) -> Group<'a, R> {
        Group {
            operands: self.operands.into_iter().flatten().collect(),
            recombiners: self.recombiners,
        }
    }
}

/// A task's result, on its way into a level.
struct Arrival<'a, R> {
    index: usize,
    operand: Operand<R>,
    bytes: usize,
    recombine: Option<Recombine<'a, R>>,
}

impl<'a, R> Level<'a, R> {
    const fn new() -> Self {
        Self {
            open_groups: SortedMap::new(),
            complete_groups: Vec::new(),
            complete_bytes: 0,
            result_count: 0,
        }
    }

    /// Adds result number `index`. Returns whether enough groups are complete to start a round of
    /// combining tasks.
    fn add(&mut self, Arrival { index, operand, bytes, recombine }: Arrival<'a, R>) -> bool {
        let number = index / FAN_IN;
        let place = index % FAN_IN;
        let group = self.open_groups.entry(number).or_insert_with(|| OpenGroup {
            operands: Vec::new(),
            recombiners: Vec::new(),
            total_bytes: 0,
        });
        group.operands.resize_with(FAN_IN, || None);
        group.operands[place] = Some(operand);
        group.recombiners.extend(recombine.map(|recombine| (place, recombine)));
        group.total_bytes += bytes;
        self.result_count += 1;
        if group.operands.iter().rev().all(Option::is_some)
            && let Some(group) = self.open_groups.remove(&number)
        {
            self.complete_bytes += group.total_bytes;
            self.complete_groups.push((number, group.close()));
        }
        self.complete_groups.len() * FAN_IN >= RESULTS_PER_ROUND
            || self.complete_bytes >= BYTES_PER_ROUND
    }

    /// Takes out a value for which `is_wanted` holds. The level is of no use after that.
    fn take_if(&mut self, is_wanted: fn(&R) -> bool) -> Option<R> {
        let open = self.open_groups.values_mut().flat_map(|it| it.operands.iter_mut().flatten());
        let complete = self.complete_groups.iter_mut().flat_map(|(_, it)| &mut it.operands);
        let mut all = open.chain(complete);
        let found = all.find(|it| matches!(it, Operand::Value(value) if is_wanted(value)))?;
        match std::mem::replace(found, Operand::Encoded(0, Bytes::new())) {
            Operand::Value(value) => Some(value),
            Operand::Long(_) | Operand::Encoded(..) => None,
        }
    }

    /// Marks the last group as complete, once all results have arrived.
    fn close_last_group(&mut self) {
        let last = self.open_groups.pop_last();
        self.complete_groups.extend(last.map(|(number, group)| (number, group.close())));
    }
}

/// Runs the tasks of one reduction. The first failure ends it, and cancels the other tasks.
pub(crate) struct ReductionTree {
    options: Options,
    batch_context: BatchContext,
    started_at: Instant,
}

impl ReductionTree {
    pub(in crate::parallel) fn new(options: &Options, batch_context: BatchContext) -> Result<Self> {
        let mut options = options.clone();
        options.validate(Some(1)).map_err(run_error)?;

        // A shared call number makes one `n_jobs` limit cover both the user's calls and the
        // combining tasks.
        options.call_number = Some(Arc::default());

        Ok(Self { options, batch_context, started_at: Instant::now() })
    }

    /// Runs `calls`, and combines their results with the function `join`. `on_end` gets the index
    /// of each call that ends. If `stops_at` a result, that is returned and the other calls are
    /// cancelled.
    pub(crate) fn reduce<R: Arg, I: Iterator<Item = Delayed<R>>>(
        mut self,
        calls: I,
        join: &'static Entry,
        on_end: fn(&mut I, usize),
        stops_at: fn(&R) -> bool,
    ) -> Result<Option<R>> {
        let source = &mut TypedCallSource::new(calls);
        let decoder = source.decoder();
        if source.size_hint().1 == Some(0) {
            return Ok(None);
        }

        let mut run = self.open_leaf_run(source)?;
        let mut reduce_all = || {
            let mut levels = vec![Level::new()];
            while let Some((index, operand, bytes)) = run.next(source, decoder)? {
                on_end(source.calls_mut(), index);

                let operand = match operand {
                    Operand::Value(value) if stops_at(&value) => {
                        run.fail();
                        return Ok(Some(value));
                    }
                    operand => operand,
                };
                if !levels[0].add(Arrival { index, operand, bytes, recombine: None }) {
                    continue;
                }

                // `join` may give the value that stops the loop, and an endless loop would never
                // get to see it at the root.
                self.combine_upwards(&mut levels, join)?;
                if let Some(value) = levels.iter_mut().find_map(|level| level.take_if(stops_at)) {
                    run.fail();
                    return Ok(Some(value));
                }
            }
            self.finish(levels, join)
        };
        reduce_all().inspect_err(|_| run.fail())
    }

    /// Combines the complete groups of the lowest of `levels`, and adds the results to the next.
    /// Repeats this upwards for each level that fills up in turn.
    fn combine_upwards<'a, R: Arg>(
        &'a self,
        levels: &mut Vec<Level<'a, R>>,
        join: &'static Entry,
    ) -> Result<()> {
        let mut height = 0;
        loop {
            let results = self.run_round(&mut levels[height], join)?;

            height += 1;
            if levels.len() == height {
                levels.push(Level::new());
            }

            let mut is_full = false;
            for arrival in results {
                is_full = levels[height].add(arrival);
            }
            if !is_full {
                return Ok(());
            }
        }
    }

    /// Combines what is left, from the lowest of `levels` up.
    fn finish<'a, R: Arg>(
        &'a self,
        mut levels: Vec<Level<'a, R>>,
        join: &'static Entry,
    ) -> Result<Option<R>> {
        loop {
            levels[0].close_last_group();
            if let [top] = &mut levels[..]
                && top.result_count <= 1
            {
                return top.complete_groups.pop().map_or(Ok(None), |(_, root)| root.into_root());
            }

            self.combine_upwards(&mut levels, join)?;
            levels.remove(0);
        }
    }

    /// Combines the complete groups of `level`.
    fn run_round<'a, R: Arg>(
        &'a self,
        level: &mut Level<'a, R>,
        join: &'static Entry,
    ) -> Result<Vec<Arrival<'a, R>>> {
        level.complete_bytes = 0;
        let (numbers, mut groups): (Vec<_>, Vec<_>) = level.complete_groups.drain(..).unzip();
        let results = self.combine_groups(&mut groups, join)?;
        let mut arrivals = Vec::new();
        for ((index, mut group), (operand, bytes)) in numbers.into_iter().zip(groups).zip(results) {
            let is_needed = group.is_needed_for(&operand);
            let recombine = move || self.recombine(&mut group, join);
            let recombine = is_needed.then(|| Box::new(recombine) as Recombine<'a, R>);
            arrivals.push(Arrival { index, operand, bytes, recombine });
        }
        Ok(arrivals)
    }

    fn recombine<R: Arg>(
        &self,
        group: &mut Group<'_, R>,
        join: &'static Entry,
    ) -> Result<Option<Operand<R>>> {
        if !group.replace_lost()? {
            return Ok(None);
        }
        Ok(self
            .combine_groups(std::slice::from_mut(group), join)?
            .pop()
            .map(|(operand, _)| operand))
    }

    /// Runs a task for each group, and returns each result with its size. After a failure, tries
    /// again if operands were lost and have changed.
    fn combine_groups<R: Arg>(
        &self,
        groups: &mut [Group<'_, R>],
        join: &'static Entry,
    ) -> Result<Vec<(Operand<R>, usize)>> {
        let mut results: Vec<_> = groups.iter().map(|_| None).collect();
        while let Err(error) = self.fill_results(groups, join, &mut results) {
            let mut has_changed = false;
            for (group, _) in groups.iter_mut().zip(&results).filter(|(_, it)| it.is_none()) {
                has_changed |= group.replace_lost()?;
            }
            if !has_changed {
                return Err(error);
            }
        }
        Ok(results.into_iter().map(|it| it.expect("each call has a result")).collect())
    }

    /// Combines the groups that have no result yet, until a task fails.
    fn fill_results<R: Arg>(
        &self,
        groups: &[Group<'_, R>],
        join: &'static Entry,
        results: &mut [Option<(Operand<R>, usize)>],
    ) -> Result<()> {
        let places: Vec<usize> = (0..groups.len()).filter(|at| results[*at].is_none()).collect();
        if places.is_empty() {
            return Ok(());
        }

        let call = |at: &usize| {
            Delayed::<R>::new(join, |writer| writer.put(&groups[*at].operands.as_slice()))
        };
        let source = &mut TypedCallSource::new(places.iter().map(call));
        let decoder = source.decoder();
        let mut run = self.open_round(source)?;
        while let Some((index, operand, bytes)) = run.next(source, decoder)? {
            results[places[index]] = Some((operand, bytes));
        }
        Ok(())
    }

    /// Opens the run of the user's calls, and then adjusts the options for the combining rounds.
    fn open_leaf_run(&mut self, source: &mut dyn CallSource) -> Result<LevelRun> {
        let run = LevelRun::open(&self.options, self.batch_context.clone(), source)?;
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

    fn open_round(&self, source: &mut dyn CallSource) -> Result<LevelRun> {
        let mut options = self.options.clone();
        if let Some(limit_ms) = &mut options.call_options.deadline_ms {
            *limit_ms = limit_ms.saturating_sub(ceil_millis(self.started_at.elapsed())).max(1);
        }
        LevelRun::open(&options, self.batch_context.clone(), source)
    }
}
