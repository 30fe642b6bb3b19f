//! Calls each function in `features.rs`.

use allhands::prelude::*;

#[allhands::main]
fn main() -> allhands::Result<()> {
    let promised = Parallel::new().run([features::promised::delayed("monday")])?;
    let unversioned = features::unversioned::delayed().submit()?.result()?;
    let private = features::private::delayed().submit()?.result()?;
    features::report::delayed().submit()?.result()?;

    println!("{} {unversioned} {private}", promised[0]);
    Ok(())
}
