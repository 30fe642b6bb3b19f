#[link(name = "squares")]
unsafe extern "C" {
    safe fn sum_of_squares(factor: u64) -> u64;
}

fn main() {
    assert_eq!(sum_of_squares(2), 28);
}
