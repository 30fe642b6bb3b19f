//! The programs that use the iterator.

use std::collections::HashMap;

use allhands::prelude::*;
use anyhow::{Context, Result};
use rayon::prelude::*;

use crate::{Tool, mix};

/// A sum over a range.
pub(crate) fn collatz(size: u64, tool: Tool) -> Result<u64> {
    fn steps(block: u64) -> u64 {
        let next = |&n: &u64| (n > 1).then(|| if n % 2 == 0 { n / 2 } else { 3 * n + 1 });
        let starts = block * 1000..(block + 1) * 1000;
        starts.map(|start| std::iter::successors(Some(start), next).count() as u64).sum()
    }

    let blocks = 0..4000 * size;
    Ok(match tool {
        Tool::Rayon => blocks.into_par_iter().map(steps).sum(),
        Tool::Allhands => blocks.into_dist_iter().map(steps).sum()?,
    })
}

/// Documents of 25 KB are folded into maps, which are then merged.
pub(crate) fn words(size: u64, tool: Tool) -> Result<u64> {
    type Counts = HashMap<String, u64>;

    #[expect(clippy::ptr_arg, reason = "both loops lend their items as they are")]
    fn count(mut counts: Counts, document: &String) -> Counts {
        for word in document.split_whitespace() {
            *counts.entry(word.to_lowercase()).or_default() += 1;
        }
        counts
    }

    fn merge(mut counts: Counts, more: Counts) -> Counts {
        for (word, count) in more {
            *counts.entry(word).or_default() += count;
        }
        counts
    }

    let vocabulary: Vec<_> = (0..1000).map(|number| format!("W{number} ")).collect();
    let word = |seed| vocabulary[mix(seed) as usize % vocabulary.len()].as_str();
    let document = |number| (0..5000).map(|place| word(number * 5000 + place)).collect();
    let documents: Vec<String> = (0..2000 * size).map(document).collect();

    let counts = match tool {
        Tool::Rayon => documents.par_iter().fold(Counts::new, count).reduce(Counts::new, merge),
        Tool::Allhands => {
            documents.dist_iter().fold(Counts::new, count).reduce(Counts::new, merge)?
        }
    };
    Ok(counts.values().map(|count| count * count).sum())
}

/// The rows of an image are changed in place.
pub(crate) fn blur(size: u64, tool: Tool) -> Result<u64> {
    const WIDTH: usize = 4000;

    fn blur_row(row: &mut [f32]) {
        for _ in 0..20 {
            for x in 1..row.len() - 1 {
                row[x] = (row[x - 1] + row[x] + row[x + 1]) / 3.0;
            }
        }
    }

    let pixels = 0..WIDTH as u64 * 1500 * size;
    let mut image: Vec<_> = pixels.map(|pixel| (mix(pixel) >> 56) as f32).collect();
    match tool {
        Tool::Rayon => image.par_chunks_mut(WIDTH).for_each(blur_row),
        Tool::Allhands => image.dist_chunks_mut(WIDTH).for_each(blur_row)?,
    }
    Ok(image.iter().map(|&pixel| pixel as u64).sum())
}

/// Many rounds of a short loop over one array, each with the result of the round before.
pub(crate) fn clusters(size: u64, tool: Tool) -> Result<u64> {
    /// For each centre, the sum and the number of the points that are nearest to it.
    type Sums = Vec<(u64, u64)>;

    fn assign(centres: &[u32], points: &[u32]) -> Sums {
        let mut sums = vec![(0, 0); centres.len()];
        for &point in points {
            let nearest = (0..centres.len()).min_by_key(|&at| centres[at].abs_diff(point));
            let (sum, count) = &mut sums[nearest.unwrap_or_default()];
            *sum += u64::from(point);
            *count += 1;
        }
        sums
    }

    fn add(one: Sums, other: Sums) -> Sums {
        one.iter().zip(other).map(|(one, other)| (one.0 + other.0, one.1 + other.1)).collect()
    }

    let points: Vec<_> = (0..1_000_000).map(|seed| (mix(seed) >> 32) as u32).collect();
    let shared = match tool {
        Tool::Rayon => None,
        Tool::Allhands => Some(allhands::put(&points)?),
    };

    let mut centres = points[..32].to_vec();
    for _ in 0..25 * size {
        let sums = match &shared {
            None => points.par_chunks(10_000).map(|part| assign(&centres, part)).reduce_with(add),
            Some(shared) => shared
                .dist_chunks(10_000)
                .map(capture!([centres] | part | assign(centres, part)))
                .reduce_with(add)?,
        };
        let sums = sums.context("there are no points")?;
        centres = sums.iter().map(|(sum, count)| (sum / count.max(&1)) as u32).collect();
    }
    Ok(centres.into_iter().map(u64::from).sum())
}

/// Searches that stop at their first match, after about 300 items each.
pub(crate) fn mining(size: u64, tool: Tool) -> Result<u64> {
    fn is_match(block: u64, nonce: u64) -> bool {
        (0..50_000).fold(block << 32 | nonce, |bits, _| mix(bits)) % 300 == 0
    }

    let mut total = 0;
    for block in 0..15 * size {
        let nonces = 0..10_000;
        let found = match tool {
            Tool::Rayon => nonces.into_par_iter().find_first(|&nonce| is_match(block, nonce)),
            Tool::Allhands => nonces
                .into_dist_iter()
                .find_first(capture!([block] | nonce | is_match(block, *nonce)))?,
        };
        total += found.context("no nonce matches")?;
    }
    Ok(total)
}

/// Results of 30 KB are used in their order, as by a program that writes a film.
pub(crate) fn frames(size: u64, tool: Tool) -> Result<u64> {
    fn render(frame: u64) -> Vec<u8> {
        let shade = |pixel| ((f64::from(pixel) * 0.01 + frame as f64).sin() * 127.0 + 128.0) as u8;
        (0..30_000).map(shade).collect()
    }

    let mut checksum = 0;
    let mut write = |frame: Vec<u8>| checksum = mix(checksum ^ u64::from(frame[frame.len() / 2]));
    let frames = 0..2000 * size;
    match tool {
        Tool::Rayon => {
            frames.into_par_iter().map(render).collect::<Vec<_>>().into_iter().for_each(write)
        }
        Tool::Allhands => {
            for frame in frames.into_dist_iter().map(render) {
                write(frame?);
            }
        }
    }
    Ok(checksum)
}
