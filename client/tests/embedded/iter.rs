//! Tests of distributed loops with rayon-style methods: captures, early ends, failures and options.

mod arrivals;
mod chains;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use allhands::CapturesNothing;
use allhands::prelude::*;
use serde::{Deserialize, Serialize};

use crate::tally::{counted, file, tally};

#[allhands::test]
fn random_chains_agree_with_std() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    chains::agree_with_std(&cluster, -1, 12);
    chains::agree_with_std(&cluster, 1, 64);
}

#[allhands::test]
fn ranges_reach_the_limits_of_their_types() {
    let all: Vec<i8> = (i8::MIN..=i8::MAX).into_dist_iter().with_min_len(200).collect().unwrap();
    assert!(all.into_iter().eq(i8::MIN..=i8::MAX));
    assert_eq!((u128::MAX - 2..).into_dist_iter().count().unwrap(), 3);
    assert_eq!((0..=u128::MAX).into_dist_iter().find_first(|n| *n > 99).unwrap(), Some(100));
}

#[allhands::test]
fn sum_of_floats_does_not_depend_on_the_slots() {
    let sum = |n_jobs| {
        let numbers = (1..40_000).into_dist_iter().with_options(Parallel::new().n_jobs(n_jobs));
        numbers.map(|n| 1.0 / n as f32).sum::<f32>().unwrap()
    };
    assert_eq!(sum(1).to_bits(), sum(-1).to_bits());
}

#[allhands::test]
fn reduction_groups_its_items_alike_in_the_program_and_on_workers() {
    let mixed = |n_jobs| {
        let numbers = (0..300u64).into_dist_iter().with_options(Parallel::new().n_jobs(n_jobs));
        numbers.reduce_with(|a, b| (a.rotate_left(7) ^ b).wrapping_mul(31)).unwrap()
    };
    assert_eq!(mixed(1), mixed(-1));
}

/// A type that deliberately does not implement `Clone`.
#[derive(Serialize, Deserialize)]
struct Table(BTreeMap<usize, usize>);

impl Table {
    fn total(&self, weights: &mut [usize], f: impl Fn(usize) -> usize + CapturesNothing) -> usize {
        let weigh = capture!([self, weights, len = weights.len()] |n: usize| -> usize {
            f(self.0[&n]) * weights[n % len]
        });
        (0..self.0.len()).into_dist_iter().map(weigh).sum().unwrap()
    }
}

#[allhands::test]
fn variables_of_every_kind_are_captured() {
    let table = Table((0..3).map(|n| (n, n + 1)).collect());
    assert_eq!(table.total(&mut [1, 10], |n| n * n), 50);
    let (text, large) = ("hands", vec![2u8; 5 << 20]);
    let array = allhands::put(&[7usize, 8, 9]).unwrap();
    let sums = (0..3).into_dist_iter().map(capture!(
        [table, text, large, array] | n | {
            table.0[&n] + text.len() + usize::from(large[n]) + array[n]
        }
    ));
    assert_eq!(sums.collect::<Vec<_>>().unwrap(), [15, 17, 19]);
}

#[allhands::test]
fn loops_nest() {
    let triangle = |n: u64| (0..n).into_dist_iter().map(capture!([n] | m | m * n)).sum::<u64>();
    let sums = (0..4).into_dist_iter().map(move |n| triangle(n).unwrap());
    assert_eq!(sums.collect::<Vec<_>>().unwrap(), [0, 0, 2, 9]);
    let step = 3;
    let inner = capture!([step] |m: u64| m * step);
    let outer = move |n| (0..n).into_dist_iter().map(inner.clone()).sum::<u64>().unwrap();
    assert_eq!((0..4).into_dist_iter().map(outer).sum::<u64>().unwrap(), 12);
}

#[allhands::test]
fn state_is_made_for_each_piece() {
    let numbers = vec![1, 2, 3, 4, 5].into_dist_iter().with_min_len(3);
    let previous = numbers.map_init(|| 0, std::mem::replace);
    assert_eq!(previous.collect::<Vec<_>>().unwrap(), [0, 1, 2, 0, 4]);
    let of_nothing = "".dist_lines().fold(|| 7, |sum, line| sum + line.len());
    assert_eq!(of_nothing.collect::<Vec<_>>().unwrap(), [7]);
}

#[allhands::test]
fn first_find_or_failure_stops_an_endless_loop() {
    let numbers = || std::iter::successors(Some(0u64), |n| Some(n + 1)).dist_bridge();
    assert_eq!(numbers().find_any(|n| *n == 70).unwrap(), Some(70));
    let checked = numbers().map(|n| if n == 70 { Err(n) } else { Ok(n) });
    assert_eq!(checked.collect::<Result<Vec<_>, _>>().unwrap(), Err(70));
    let tried = numbers().try_for_each(|n| {
        anyhow::ensure!(n != 70, "{n} fails on purpose");
        Ok(())
    });
    assert_eq!(tried.unwrap().unwrap_err().to_string(), "70 fails on purpose");
    let failing = || numbers().map(|n| assert_ne!(n, 70));
    for error in [failing().count().unwrap_err(), failing().reduce_with(|(), ()| ()).unwrap_err()] {
        let text = error.to_string();
        assert!(text.contains("iter.rs:") && text.contains("position = 70"), "{text}");
    }
}

#[allhands::test]
fn retries_apply_to_an_err() {
    let (_directory, counts) = file();
    let once = [()].into_dist_iter().with_options(Parallel::new().retries(1));
    let tried = once.map(capture!([counts] | () | (tally(counts) > 1).then_some(5).ok_or(())));
    assert_eq!(tried.try_collect().unwrap(), Ok(vec![5]));
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn named_loop_resumes_unless_a_variable_has_changed() {
    let (directory, counts) = file();
    let cluster =
        Cluster::embedded().slots(1).cache(directory.path().join("cache")).start().unwrap();
    let options = Parallel::new().on(&cluster).resume("loop").pre_dispatch(1);
    let run = |factor: u64| {
        let items = (0..4).into_dist_iter().with_options(&options).map(capture!(
            [counts, factor] | n | {
                if tally(counts) < 9 && n == 3 { Err(()) } else { Ok(n * factor) }
            }
        ));
        (items.try_collect().unwrap(), counted(&counts))
    };
    assert_eq!(run(1), (Err(()), 4));
    assert_eq!(run(2), (Err(()), 8));
    assert_eq!(run(2), (Ok(vec![0, 2, 4, 6]), 9));
}

#[allhands::test]
fn progress_counts_items() {
    let last = Arc::new(Mutex::new((0, None)));
    let shown = Arc::clone(&last);
    let options = Parallel::new().progress(move |it| *shown.lock().unwrap() = (it.done, it.total));
    let even = (0..200).filter(|n| n % 2 == 0).dist_bridge();
    even.with_min_len(7).with_options(&options).count().unwrap();
    assert_eq!(*last.lock().unwrap(), (100, Some(100)));
    (0..90).into_dist_iter().with_min_len(7).with_options(&options).max().unwrap();
    assert_eq!(*last.lock().unwrap(), (90, Some(90)));
    let sums = (0..500).into_dist_iter().with_options(&options).fold(|| 0, |a, b| a + b);
    sums.sum::<i32>().unwrap();
    assert_eq!(*last.lock().unwrap(), (500, Some(500)));
}
