//! A binary of the library `features`. `--cfg edited` stands for an edit to it.

use allhands::prelude::*;

const FACTOR: u64 = if cfg!(edited) { 3 } else { 2 };

struct Own;

impl features::Scale for Own {
    const FACTOR: u64 = FACTOR;
}

#[allhands::task(cache)]
fn own(n: u64) -> u64 {
    eprintln!("computes own");
    n * FACTOR
}

/// A task must compute the same key as its program.
#[allhands::task]
fn nested(n: u64) -> u64 {
    features::energy::call(n).unwrap() + own::call(n).unwrap()
}

#[allhands::main]
fn main() -> Result<(), allhands::Failure> {
    let energy = features::energy::call(5)?;
    let promised = features::promised::call(5)?;
    let generic = features::generic::call::<Own>(5)?;
    let own = Parallel::new().run([own::delayed(5)])?[0];

    let initialize = || {
        features::OFFSET.get_or_init(|| FACTOR);
    };
    let parallel = Parallel::new().initializer(initialize, ());
    let initialized = parallel.run([features::initialized::delayed(5)])?[0];

    // A task never takes the results of other code.
    if std::env::var_os("ALLHANDS_RESUME").is_none() {
        assert_eq!(nested::call(5)?, energy + own);
    }
    println!("{energy} {promised} {generic} {own} {initialized}");
    Ok(())
}
