//! A pipeline. Books are surveyed concurrently (fan-out), each by a task that calls others to count
//! its pages (nesting), and the counts are merged in pairs (fan-in). In a second set of calls, the
//! first failure cancels the rest.
//!
//! ```text
//! cargo run --release --example pipeline
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Until, context, wait};

/// How often each letter occurs.
type Letters = BTreeMap<char, u64>;

const WORDS: [&str; 6] = ["many", "hands", "make", "light", "work", "together"];

/// Reads page `page` of a book.
fn read(book: u64, page: u64) -> Result<String, String> {
    match (book, page) {
        (404, 3) => Err(format!("page {page} of book {book} is torn out")),
        _ => Ok((0..200).map(|n| WORDS[((n * n + page + book) % 6) as usize]).collect()),
    }
}

#[allhands::task]
fn count(text: &str) -> Letters {
    let mut letters = Letters::new();
    for letter in text.chars() {
        *letters.entry(letter).or_default() += 1;
    }
    letters
}

#[allhands::task]
fn add(mut left: Letters, right: Letters) -> Letters {
    for (letter, n) in right {
        *left.entry(letter).or_default() += n;
    }
    left
}

#[allhands::task]
fn sum(all: &[Letters]) -> Letters {
    all.iter().cloned().fold(Letters::new(), add)
}

/// Each page is a task of its own, and their sum another one. This one ends when it has called
/// them: what it returns is what will come of the last.
#[allhands::task]
fn survey(book: u64) -> Result<Execution<Letters>, String> {
    let pages = (0..16).map(|page| read(book, page)).collect::<Result<Vec<_>, _>>()?;
    let counted = || sum::submit(&pages.iter().map(count::submit).collect::<Result<Vec<_>, _>>()?);
    counted().map_err(|error| error.to_string())
}

/// Reads a book from its first page to its last, as long as somebody wants to know.
#[allhands::task]
fn proofread(book: u64) -> Result<u64, String> {
    let mut bytes = 0;
    for page in 0..16 {
        if context().cancelled().is_set() {
            break;
        }
        bytes += read(book, page)?.len() as u64;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(bytes)
}

#[allhands::main]
fn main() -> allhands::Result<()> {
    // What all these calls return stays in the cluster, and goes from task to task.
    let surveys = (0..8).map(survey::submit).collect::<Result<Vec<_>, _>>()?;
    let mut row: Vec<_> = surveys.into_iter().map(|survey| survey.flatten()).collect();
    while row.len() > 1 {
        let pairs = row.chunks_exact(2).map(|pair| add::submit(&pair[0], &pair[1]));
        row = pairs.collect::<allhands::Result<_>>()?;
    }
    let letters = row[0].result()?;
    println!("{} letters in 8 books, the e {} times", letters.values().sum::<u64>(), letters[&'e']);

    let books = (400..1_400).map(proofread::submit).collect::<Result<Vec<_>, _>>()?;
    let waited = wait(&books, Until::FirstError);
    let cancelled = waited.open.iter().filter(|place| books[**place].cancel()).count();
    let failed = waited.done.iter().find_map(|place| books[*place].result().ok()?.err());
    if let Some(error) = failed {
        println!("{cancelled} books are not read to their end, because {error}");
    }
    Ok(())
}
