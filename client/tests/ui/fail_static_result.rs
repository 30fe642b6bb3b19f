use allhands::prelude::*;

fn plain() {
    let _ = delayed(|n: u8| if n == 0 { "zero" } else { "more" })(0);
}

fn checked(n: u64) -> Result<u64, &'static str> {
    n.checked_sub(1).ok_or("zero")
}

fn main() {
    let _ = delayed(checked)(1);
}
