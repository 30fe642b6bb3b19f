use allhands::prelude::*;

fn plain() {
    let _ = Parallel::new().map(0..3, |n| if n == 0 { "zero" } else { "more" });
}

fn checked(n: u64) -> Result<u64, &'static str> {
    n.checked_sub(1).ok_or("zero")
}

fn main() {
    let _ = delayed(checked)(1);
}
