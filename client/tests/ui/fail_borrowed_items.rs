use allhands::prelude::*;

fn references(numbers: Vec<u64>) {
    let _ = numbers.iter().dist_bridge();
}

fn lines(text: String) {
    let _ = text.lines().dist_bridge();
}

fn argument(table: Vec<u64>) {
    let _ = delayed(|table: &Vec<u64>| table[0])(&table);
}

fn changed(mut numbers: Vec<u64>) {
    let _ = borrowed(numbers.iter_mut());
}

fn main() {}
