//! An exchange rate is fetched only once, however many callers want it. The result of a
//! `#[task(cache)]` is kept by the cluster or, without one, in this user's cache directory.
//!
//! ```text
//! cargo run --release --example rates --features services
//! ```
//! The server is this program's own, on loopback, and counts its requests. Two calls are one
//! request; another process, which is this program once more, makes none; a call for which that
//! rate is too old makes one again. On a cluster of several machines say by which of its addresses
//! they reach this one: `rates 192.0.2.10`.

use std::process::Command;
use std::thread;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Failure, Memory};
use allhands_examples_services::serve;

/// Dollars for one unit of a currency.
#[allhands::task(cache(max_age = "1h"))]
fn rate(server: String, currency: String) -> Result<f64, Failure> {
    Ok(ureq::get(format!("{server}/{currency}")).call()?.body_mut().read_to_string()?.parse()?)
}

#[allhands::main]
fn main() -> Result<(), Failure> {
    let own = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1".into());
    if own.starts_with("http://") {
        println!("another process: a euro is {} dollars", rate::call(own, "EUR")?);
        return Ok(());
    }
    let server = serve(own.parse()?, |_, number| format!("{}", 1.08 + number as f64 / 100.0));
    let server = server.map_err(Failure::msg)?;
    let url = format!("http://{}", server.address);

    println!("first call: a euro is {} dollars", rate::call(&url, "EUR")?);
    println!("second call: a euro is {} dollars", rate::call(&url, "EUR")?);
    println!("  requests so far: {}", server.requests());

    // Results are written a moment after they have come, or when somebody asks what there is.
    let memory = Memory::new(&Cluster::from_env()?);
    println!("  functions with cached results: {}", memory.functions()?.len());
    Command::new(std::env::current_exe()?).arg(&url).status()?;
    println!("  requests so far: {}", server.requests());

    // A caller for which an hour is too old sets its own maximum age.
    thread::sleep(Duration::from_secs(1));
    let recent = memory.max_age(Duration::from_secs(1)).cache(rate);
    println!("a second later: a euro is {} dollars", recent(url, "EUR".into()).submit()?.ok()?);
    println!("  requests so far: {}", server.requests());
    Ok(())
}
