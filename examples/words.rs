//! The most frequent words of text files. `words_rayon.rs` uses rayon, and `words.rs` is its port.
//!
//! ```text
//! cargo run --release --example words -- docs/*/*.md
//! diff examples/words_rayon.rs examples/words.rs
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use allhands::prelude::*;
use anyhow::Context;

type Counts = BTreeMap<String, u64>;

fn count(ignored: &BTreeSet<String>, mut counts: Counts, line: &str) -> Counts {
    let words = line.split(|letter: char| !letter.is_alphabetic()).map(str::to_lowercase);
    for word in words.filter(|word| word.len() > 2 && !ignored.contains(word)) {
        *counts.entry(word).or_default() += 1;
    }
    counts
}

fn merge(mut all: Counts, more: Counts) -> Counts {
    for (word, count) in more {
        *all.entry(word).or_default() += count;
    }
    all
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    let mut text = String::new();
    for path in std::env::args().skip(1) {
        text += &std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        text.push('\n');
    }
    let ignored = BTreeSet::from(["the", "and", "that", "for", "with"].map(String::from));
    let counts = text
        .dist_lines()
        .fold(Counts::new, capture!([ignored] | counts, line | count(ignored, counts, line)))
        .reduce(Counts::new, merge)?;
    println!("{} words, {} different", counts.values().sum::<u64>(), counts.len());
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    for (word, count) in counts.iter().take(20) {
        println!("{count:6} {word}");
    }
    Ok(())
}
