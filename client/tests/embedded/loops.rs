//! Tests of the items of calls and loops: references, large captured values, and searches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use allhands::prelude::*;
use allhands::{Arg, CapturesNothing, Ret};
use serde::{Deserialize, Serialize};

use crate::tally::{counted, file, tally};

/// A type that deliberately does not implement `Clone`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Model {
    weight: u64,
}

fn square(n: u64) -> u64 {
    n * n
}

#[allhands::test]
fn references_are_items() {
    for parallel in [Parallel::new(), Parallel::new().n_jobs(1)] {
        let text = String::from("all hands\nmake light work");
        assert_eq!(parallel.run(borrowed(text.lines()).delayed(str::len)).unwrap(), [9, 15]);
        let numbered = borrowed(text.lines().enumerate()).delayed(|(n, line)| n + line.len());
        assert_eq!(parallel.run(numbered).unwrap(), [9, 16]);
        let models = [Model { weight: 2 }, Model { weight: 3 }];
        assert_eq!(parallel.run(borrowed(&models).delayed(|model| model.weight)).unwrap(), [2, 3]);
        let chunks = borrowed(text.as_bytes().chunks(20)).delayed(<[u8]>::len);
        assert_eq!(parallel.run(chunks).unwrap(), [20, 5]);
        let paths = borrowed([Path::new("/a")]).delayed(Path::has_root);
        assert_eq!(parallel.run(paths).unwrap(), [true]);
        let pairs = BTreeMap::from([("a".to_owned(), 2)]);
        let repeated = borrowed(&pairs).delayed(|(text, n)| text.repeat(*n));
        assert_eq!(parallel.run(repeated).unwrap(), ["aa"]);
    }
}

#[allhands::test]
fn shared_array_is_cut_into_handles() {
    let array = allhands::put(&[1u64, 2, 3, 4, 5]).unwrap();
    let parts: Vec<_> = Shared::chunks(&array, 2).collect();
    let numbered = borrowed(parts.iter().enumerate());
    let sums = Parallel::new().run(numbered.delayed(|(_, part)| part.iter().sum::<u64>()));
    assert_eq!(sums.unwrap(), [3, 7, 5]);
    assert_eq!(Shared::chunks(&array, usize::MAX).len(), 1);
    assert_eq!(Shared::chunks(&array.slice(0..0), 2).len(), 0);
    let slices: Vec<&[u64]> = array.chunks(4).collect();
    assert_eq!(slices[1], [5]);
}

fn generic<T: Arg, R: Ret<K>, K>(
    items: impl Iterator<Item = T>,
    f: impl Fn(T) -> R + CapturesNothing,
) -> Vec<R::Value> {
    Parallel::new().run(items.map(|item| allhands::call(f, (item,)))).unwrap()
}

#[allhands::test]
fn types_of_items_are_inferred_from_the_function() {
    let parallel = Parallel::new();
    assert_eq!(parallel.run((0..3).map(delayed(square))).unwrap(), [0, 1, 4]);
    assert_eq!(parallel.run((0..3).map(delayed(|n| n * 2))).unwrap(), [0, 2, 4]);
    assert!(parallel.run([].map(delayed(square))).unwrap().is_empty());
    assert_eq!(parallel.run([2u8].map(Into::into).map(delayed(square))).unwrap(), [4]);
    let parsed = ["3"].iter().map(|text| text.parse().unwrap());
    assert_eq!(parallel.run(parsed.map(delayed(square))).unwrap(), [9]);
    assert_eq!(generic(2..4, square), [4, 9]);
}

/// Runs a loop over `item` that captures a text of `bytes`. Returns the length of both in the task.
pub(crate) fn captured_length(parallel: &Parallel, bytes: usize, item: &str) -> usize {
    let text = "x".repeat(bytes);
    let items = [item.to_owned()].into_dist_iter().with_options(parallel);
    items.map(capture!([text] | item | text.len() + item.len())).sum().unwrap()
}

#[allhands::test]
fn captured_value_may_be_a_large_vector_or_set() {
    let prices = vec![1.5f64; 1_000_000];
    let names: BTreeSet<String> = (0..200_000).map(|n| format!("name {n}")).collect();
    for parallel in [Parallel::new(), Parallel::new().max_nbytes(None), Parallel::new().n_jobs(1)] {
        let asked = ["name 7", "nobody"].map(String::from).into_dist_iter().with_options(parallel);
        let price = capture!([prices, names] |name: String| {
            names.contains(&name).then(|| prices[name.len()])
        });
        assert_eq!(asked.map(price).collect::<Vec<_>>().unwrap(), [Some(1.5), None]);
    }
}

#[allhands::task(retries = 1, backoff = "1ms")]
fn second_time(counts: &Path) -> bool {
    assert!(tally(counts) > 1);
    true
}

#[allhands::test]
fn function_of_borrowed_items_keeps_its_task_attribute() {
    let (_directory, counts) = file();
    assert_eq!(Parallel::new().run(borrowed([&*counts]).delayed(second_time)).unwrap(), [true]);
}

#[allhands::test]
fn try_run_and_filter_map_unwrap_their_results() {
    let parallel = Parallel::new();
    let parsed = |text: &'static str| borrowed(text.split(' ')).delayed(str::parse::<u8>);
    assert_eq!(parallel.try_run(parsed("1 2")).unwrap(), [1, 2]);
    let error = parallel.try_run(parsed("1 x")).unwrap_err();
    assert_eq!(error.run().task().unwrap().index(), 1);

    let radix = 16u32;
    let words = borrowed("f x 10".split(' ')).dist_bridge();
    let numbers = words.filter_map(capture!([radix] | word | u8::from_str_radix(word, radix).ok()));
    assert_eq!(numbers.collect::<Vec<_>>().unwrap(), [15, 16]);
}

#[allhands::test]
fn for_each_runs_all_items_or_names_the_one_that_fails() {
    let (_directory, counts) = file();
    let count = |items: std::ops::Range<u64>, counts: PathBuf| {
        let step = capture!([counts] |n: u64| assert!(tally(counts) > 0 && n != 107));
        items.dist_bridge().with_max_len(1).for_each(step)
    };
    count(0..100, counts.clone()).unwrap();
    assert_eq!(counted(&counts), 100);

    let error = count(100..u64::MAX, counts).unwrap_err();
    assert_eq!(error.as_run().unwrap().task().unwrap().index(), 7);
    assert!(error.to_string().contains("loops.rs:"), "{error}");
}

#[allhands::test]
fn find_any_does_not_wait_for_a_task_that_never_ends() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let find = |items: Vec<u8>| {
        let options = Parallel::new().on(&cluster).batch_size(1);
        items.into_dist_iter().with_options(options).find_any(|item| {
            if *item == 0 {
                loop {
                    std::thread::park();
                }
            }
            *item == 1
        })
    };
    assert_eq!(find(vec![2, 3]).unwrap(), None);
    assert_eq!(find(vec![0, 1]).unwrap(), Some(1));
}
