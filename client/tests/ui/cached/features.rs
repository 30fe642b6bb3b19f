//! A library with cached functions. `--cfg fixed` stands for an edit to their helper.

fn square(n: u64) -> u64 {
    if cfg!(fixed) { n * n } else { n + n }
}

#[allhands::task(cache)]
pub fn energy(n: u64) -> u64 {
    eprintln!("computes energy");
    square(n)
}

#[allhands::task(cache(version = 1))]
pub fn promised(n: u64) -> u64 {
    eprintln!("computes promised");
    square(n)
}

pub trait Scale {
    const FACTOR: u64;
}

#[allhands::task(cache)]
pub fn generic<S: Scale + 'static>(n: u64) -> u64 {
    eprintln!("computes generic");
    n * S::FACTOR
}

pub static OFFSET: std::sync::OnceLock<u64> = std::sync::OnceLock::new();

#[allhands::task(cache)]
pub fn initialized(n: u64) -> u64 {
    eprintln!("computes initialized");
    n + OFFSET.get().unwrap()
}
