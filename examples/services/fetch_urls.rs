//! Forty pages are fetched from a server that takes its time: tasks that wait rather than compute
//! run as threads of one executor, twenty at once.
//!
//! ```text
//! cargo run --release --example fetch_urls --features services
//! ```
//! The server is this program's own, on loopback. On a cluster of several machines say by which of
//! its addresses they reach this one: `fetch_urls 192.0.2.10`.

use std::thread;
use std::time::{Duration, Instant};

use allhands::Failure;
use allhands::prelude::*;
use allhands_examples_services::serve;

/// How long the server thinks about each page.
const THINKING: Duration = Duration::from_millis(100);

/// Fetches a page; its length.
fn fetch(url: String) -> Result<usize, Failure> {
    Ok(ureq::get(&url).call()?.body_mut().read_to_string()?.len())
}

#[allhands::main]
fn main() -> Result<(), Failure> {
    let own = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1".into());
    let server = serve(own.parse()?, |page, _| {
        thread::sleep(THINKING);
        format!("This is page {page}.")
    });
    let address = server.map_err(Failure::msg)?.address;

    let started = Instant::now();
    let urls = (0..40).map(|n| format!("http://{address}/page/{n}"));
    let parallel = Parallel::new().n_jobs(20).prefer(Prefer::Threads);
    match parallel.try_run(urls.map(delayed(fetch))) {
        Ok(lengths) => println!(
            "{} pages, {} bytes in {:.1?} (one after the other: {:.1?})",
            lengths.len(),
            lengths.iter().sum::<usize>(),
            started.elapsed(),
            THINKING * 40
        ),
        Err(error) => {
            println!("{address} is not reached by all (see `fetch_urls ADDRESS`): {error}")
        }
    }
    Ok(())
}
