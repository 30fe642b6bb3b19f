//! Tests of values that each process builds for itself.

use std::path::PathBuf;

use allhands::PerProcess;
use allhands::prelude::*;

use crate::tally::{counted, file, tally};

type Adder = Box<dyn Fn(u64) -> u64 + Send + Sync>;

fn build(counts: PathBuf) -> Adder {
    let builds = tally(&counts);
    Box::new(move |n| n + 100 * builds)
}

#[allhands::test]
fn each_value_is_built_once_in_a_process() {
    let (_directory, counts) = file();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let options = Parallel::new().on(&cluster);
    for round in 1..3 {
        let add = PerProcess::new(counts.clone(), build);
        let sums = (0..3).into_dist_iter().with_options(&options).map(capture!([add] | n | add(n)));
        assert_eq!(sums.sum::<u64>().unwrap(), 300 * round + 3);
        let call = delayed(|add: PerProcess<Adder, PathBuf>| add(0));
        assert_eq!(options.run([call(add.clone()), call(add)]).unwrap(), [100 * round; 2]);
        assert_eq!(counted(&counts), round);
    }
}

#[allhands::test]
fn process_keeps_as_many_values_as_the_program() {
    let (_directory, counts) = file();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let adders = [(); 9].map(|()| PerProcess::new(counts.clone(), build));
    let in_turn = borrowed(adders.iter().cycle().take(50)).dist_bridge();
    in_turn.with_options(Parallel::new().on(&cluster)).for_each(|add| _ = add(0)).unwrap();
    assert_eq!(counted(&counts), 9);
}

#[allhands::task(cache)]
fn read(value: PerProcess<u64, u64>, counts: PathBuf) -> u64 {
    tally(&counts);
    *value
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs a cache")]
fn cache_key_has_the_function_and_the_arguments() {
    let (directory, counts) = file();
    let cluster =
        Cluster::embedded().slots(1).cache(directory.path().join("cache")).start().unwrap();
    let double = |n| PerProcess::new(n, |n: u64| 2 * n);
    let values = [double(1), double(1), double(2), PerProcess::new(2, |n| 3 * n)];
    let result = |value: PerProcess<u64, u64>| {
        cluster.submit(read::delayed(value, counts.clone())).unwrap().result().unwrap()
    };
    assert_eq!((values.map(result), counted(&counts)), ([2, 2, 4, 6], 3));
}
