use allhands::prelude::*;

fn look_up(table: &[u64]) {
    let _ = borrowed(&[0usize, 1]).delayed(|at| table[*at]);
}

fn main() {
    let factor = 2u64;
    let _ = Parallel::new().run((0..3).map(delayed(|n: u64| n * factor)));
    look_up(&[1, 2, 3]);
}
