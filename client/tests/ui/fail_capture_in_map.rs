use allhands::prelude::*;

fn look_up(table: &[u64]) {
    let _ = Parallel::new().map(0..3usize, |at| table[at]);
}

fn main() {
    let factor = 2u64;
    let _ = Parallel::new().map(0..3u64, |n| n * factor);
    look_up(&[1, 2, 3]);
}
