//! The programs that use `Parallel` and tasks.

use std::path::PathBuf;
use std::sync::OnceLock;

use allhands::Failure;
use allhands::prelude::*;
use anyhow::{Context, Result};
use rayon::prelude::*;

use crate::{Tool, mix};

/// Each call returns a vector of a few thousand numbers.
pub(crate) fn sieves(size: u64, tool: Tool) -> Result<u64> {
    const SPAN: u64 = 100_000;

    fn primes(start: u64) -> Vec<u64> {
        let mut is_prime = vec![true; SPAN as usize];
        for factor in 2..=(start + SPAN).isqrt() {
            let multiples = (start.next_multiple_of(factor)..start + SPAN).step_by(factor as usize);
            multiples.for_each(|multiple| is_prime[(multiple - start) as usize] = false);
        }
        (start..start + SPAN).filter(|number| is_prime[(number - start) as usize]).collect()
    }

    let starts: Vec<_> = (0..700 * size).map(|block| 1_000_000_000 + block * SPAN).collect();
    let found: Vec<_> = match tool {
        Tool::Rayon => starts.into_par_iter().map(primes).collect(),
        Tool::Allhands => Parallel::new().run(starts.into_iter().map(delayed(primes)))?,
    };
    Ok(found.iter().flatten().sum())
}

/// Divides and conquers, down to pieces of about 1 ms.
pub(crate) fn integral(size: u64, tool: Tool) -> Result<u64> {
    let steps = 80_000_000 * size;
    Ok(match tool {
        Tool::Rayon => joined_area(0, steps),
        Tool::Allhands => submitted_area::submit(0, steps)?.ok()?,
    })
}

const PIECE_STEPS_MAX: u64 = 100_000;

fn area(start: u64, end: u64) -> u64 {
    (start..end).map(|step| (((step % 6283) as f64 * 0.001).sin().abs() * 100.0) as u64).sum()
}

fn joined_area(start: u64, end: u64) -> u64 {
    if end - start <= PIECE_STEPS_MAX {
        return area(start, end);
    }
    let middle = start.midpoint(end);
    let (left, right) = rayon::join(|| joined_area(start, middle), || joined_area(middle, end));
    left + right
}

#[allhands::task]
fn submitted_area(start: u64, end: u64) -> Result<u64, Failure> {
    if end - start <= PIECE_STEPS_MAX {
        return Ok(area(start, end));
    }
    let middle = start.midpoint(end);
    let right = submitted_area::submit(middle, end)?;
    Ok(submitted_area(start, middle)? + right.ok()?)
}

/// Each call reads a file, and may fail.
pub(crate) fn tables(_: u64, tool: Tool) -> Result<u64> {
    fn total(path: PathBuf) -> Result<u64> {
        let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path:?}"))?;
        let cells = text.lines().flat_map(|row| row.split(','));
        Ok(cells.map(str::parse::<u64>).sum::<Result<_, _>>()?)
    }

    let paths = std::fs::read_dir("in")?.map(|entry| Ok(entry?.path()));
    let paths = paths.collect::<Result<Vec<_>>>()?;
    let totals: Vec<_> = match tool {
        Tool::Rayon => paths.into_par_iter().map(total).collect::<Result<_>>()?,
        Tool::Allhands => Parallel::new().try_run(paths.into_iter().map(delayed(total)))?,
    };
    Ok(totals.iter().sum())
}

/// An initializer loads a model, in which each call searches.
pub(crate) fn neighbours(size: u64, tool: Tool) -> Result<u64> {
    static MODEL: OnceLock<Vec<u64>> = OnceLock::new();

    fn load(entries: u64) {
        MODEL.get_or_init(|| (0..entries).map(mix).collect());
    }

    fn distance(query: u64) -> u64 {
        let model = MODEL.get().expect("`load` has run");
        model.iter().map(|entry| u64::from((entry ^ query).count_ones())).min().unwrap_or_default()
    }

    let queries: Vec<_> = (0..3000 * size).map(|number| mix(!number)).collect();
    let distances: Vec<_> = match tool {
        Tool::Rayon => {
            load(200_000);
            queries.into_par_iter().map(distance).collect()
        }
        Tool::Allhands => Parallel::new()
            .initializer(load, (200_000,))
            .run(queries.into_iter().map(delayed(distance)))?,
    };
    Ok(distances.iter().sum())
}
