//! Leaves a detached job of which half is done, and takes its results. It compiles with every release.

use std::path::PathBuf;
use std::time::Duration;

use allhands::JobId;
use allhands::prelude::*;

/// From 3 on, a call waits for the file `gate`. The result says whether that was there, so a repeated call shows.
fn step(n: u32, gate: PathBuf) -> (u32, bool) {
    while n >= 3 && !gate.exists() {
        std::thread::sleep(Duration::from_millis(20));
    }
    (n, gate.exists())
}

fn leave(gate: &str) -> Result<(), Box<dyn std::error::Error>> {
    let job = Cluster::from_env()?.detached("unfinished", Duration::from_secs(3600))?;
    for n in 0..6 {
        let call = job.submit(delayed(step)(n, PathBuf::from(gate)))?;
        if n < 3 {
            call.result()?;
        }
    }
    println!("{}", job.leave()?.0);
    Ok(())
}

fn take(id: u64) -> Result<(), Box<dyn std::error::Error>> {
    let mut job = Cluster::from_env()?.job(JobId(id))?;
    let lines = job.results::<(u32, bool)>().map(|ended| match ended.result() {
        Ok((n, false)) => format!("{n} ran before"),
        Ok((n, true)) => format!("{n} ran after"),
        Err(error) => format!("failed: {}", error.to_string().replace('\n', " ")),
    });
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    println!("{}", lines.join("\n"));
    Ok(())
}

#[allhands::main]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["leave", gate] => leave(gate),
        ["take", id] => take(id.parse()?),
        _ => panic!("usage: unfinished leave GATE | take JOB"),
    }
}
