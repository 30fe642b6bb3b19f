use allhands::prelude::*;

fn forgets(rates: Vec<usize>, fee: usize) {
    _ = (0..9usize).into_dist_iter().map(capture!([fee] | n | rates[n] + fee));
}

fn lists_a_field(pair: (u8, u8)) {
    _ = capture!([pair.0] || ());
}

fn keeps_an_item(words: &'static [String]) {
    _ = words.dist_iter().for_each(|word| _ = std::thread::spawn(move || word.len()));
}

fn main() {}
