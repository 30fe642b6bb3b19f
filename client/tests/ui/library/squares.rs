//! A shared library with a loop, as a Python extension is.

use allhands::prelude::*;

#[unsafe(no_mangle)]
pub extern "C" fn sum_of_squares(factor: u64) -> u64 {
    let squares = || (0..4u64).into_dist_iter().map(capture!([factor] |n| factor * n * n));
    let error = squares().sum::<u64>().unwrap_err().to_string();
    assert!(error.contains("shared library") && error.contains("n_jobs(1)"), "{error}");
    let sum = squares().with_options(Parallel::new().n_jobs(1)).sum().unwrap();

    let table = allhands::PerProcess::new(factor, |factor| [0, 1, 4, 9].map(|n| factor * n));
    let looked_up = (0..4).into_dist_iter().map(capture!([table] |n: usize| table[n]));
    assert_eq!(looked_up.with_options(Parallel::new().n_jobs(1)).sum::<u64>().unwrap(), sum);
    sum
}
