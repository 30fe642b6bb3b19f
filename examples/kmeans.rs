//! k-means. `kmeans_rayon.rs` uses rayon, and `kmeans.rs` is its port.
//!
//! ```text
//! cargo run --release --example kmeans -- --points 1000000 --clusters 8
//! diff examples/kmeans_rayon.rs examples/kmeans.rs
//! ```

use allhands::prelude::*;
use clap::Parser;

/// Finds clusters among random points.
#[derive(Parser)]
struct Options {
    /// The number of points.
    #[arg(long, default_value_t = 20_000)]
    points: usize,
    /// The number of clusters.
    #[arg(long, default_value_t = 4)]
    clusters: usize,
    /// How often the centres move.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Chooses the points.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

type Point = [f64; 2];

/// For each cluster, the sum of its points and their number.
type Sums = Vec<(Point, u64)>;

/// Points with whole coordinates, so that their sums are exact in any order.
fn random_points(options: &Options) -> Vec<Point> {
    let mut state = options.seed;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 54) as f64
    };
    (0..options.points).map(|_| [next(), next()]).collect()
}

/// Adds each point to the cluster with the nearest centre.
fn assign(centres: &[Point], points: &[Point]) -> Sums {
    let mut sums = vec![([0.0; 2], 0); centres.len()];
    for [x, y] in points {
        let distance = |at: &usize| (centres[*at][0] - x).hypot(centres[*at][1] - y);
        let nearest = (0..centres.len()).min_by(|a, b| distance(a).total_cmp(&distance(b)));
        if let Some((sum, count)) = nearest.map(|at| &mut sums[at]) {
            *sum = [sum[0] + x, sum[1] + y];
            *count += 1;
        }
    }
    sums
}

fn add(a: Sums, b: Sums) -> Sums {
    a.iter().zip(b).map(|((p, m), (q, n))| ([p[0] + q[0], p[1] + q[1]], m + n)).collect()
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    anyhow::ensure!(options.clusters <= options.points, "there are more clusters than points");
    let points = random_points(&options);
    let mut centres = points[..options.clusters].to_vec();
    for _ in 0..options.rounds {
        let parts = points.dist_chunks(1000);
        let sums =
            parts.map(capture!([centres] | part | assign(centres, part))).reduce_with(add)?;
        for (centre, (sum, count)) in centres.iter_mut().zip(sums.unwrap_or_default()) {
            if count > 0 {
                *centre = sum.map(|sum| sum / count as f64);
            }
        }
    }
    for [x, y] in centres {
        println!("{x} {y}");
    }
    Ok(())
}
