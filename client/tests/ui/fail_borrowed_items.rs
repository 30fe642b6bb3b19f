use allhands::prelude::*;

fn references(numbers: Vec<u64>) {
    let _ = Parallel::new().map(numbers.iter(), |n| n + 1);
}

fn lines(text: String) {
    let _ = Parallel::new().map(text.lines(), |line| line.len());
}

fn context(table: Vec<u64>) {
    let _ = Parallel::new().map_with(&table, 0..3usize, |table, at| table[at]);
}

fn changed(mut numbers: Vec<u64>) {
    let _ = borrowed(numbers.iter_mut());
}

fn main() {}
