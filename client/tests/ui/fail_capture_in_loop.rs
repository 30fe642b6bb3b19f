use allhands::prelude::*;

fn main() {
    let (rate, fee) = (2, 1);
    _ = (0..9).into_dist_iter().map(|n| n * rate);
    _ = (0..9).into_dist_iter().map(capture!([rate] | n | n * rate + fee));
}
