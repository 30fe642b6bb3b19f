//! A reduction of large random results that loses all its levels at once.

use std::time::Instant;

use allhands::prelude::*;
use serde::{Deserialize, Serialize};

use super::gates::{Gate, Gates};
use super::workers::{WORKERS, kill_together, replace};
use crate::batch::connect;
use crate::direct::with_workers;
use crate::support::eventually;

/// Too many leaves for one task to combine, so that the tree has two levels.
const LEAVES: usize = 20;

#[derive(Serialize, Deserialize)]
struct Sum {
    leaves: Vec<usize>,
    noise: String,
    gates: Gates,
}

/// The second run of one leaf returns a result that is no longer large.
fn leaf(number: usize, gates: Gates) -> Sum {
    let shrinks = number == 1 && gates.is_held("root");
    let padding = " ".repeat(if shrinks { 0 } else { 1 << 20 });
    Sum { leaves: vec![number], noise: format!("{:?}{padding}", Instant::now()), gates }
}

fn add(mut left: Sum, right: Sum) -> Sum {
    left.leaves.extend(right.leaves);
    if left.leaves.len() == LEAVES {
        left.gates.hold("root", Gate::AfterFault);
    }
    left
}

pub(crate) fn random_reduction_survives_all_workers() {
    let dev = with_workers("2");
    let gates = Gates::new(dev.dir());
    let parallel = Parallel::new().on(&connect(&dev));
    let leaves = Vec::from_iter((0..LEAVES).map(|number| (number, gates.clone())));
    let reduction = std::thread::spawn(move || {
        let leaves = leaves.into_dist_iter().with_options(parallel);
        leaves.map(|(number, gates)| leaf(number, gates)).reduce_with(add)
    });
    eventually("the last task runs", || gates.is_held("root"));
    kill_together(&dev, &WORKERS[..2]);
    gates.open(Gate::AfterFault);
    let _successor = replace(&dev, WORKERS[0]);
    assert_eq!(reduction.join().unwrap().unwrap().unwrap().leaves, Vec::from_iter(0..LEAVES));
}
