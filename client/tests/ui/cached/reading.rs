//! Calls functions that read files, variables and the command line: cached, in a named run, and
//! plainly. `--cfg edited` stands for an edit to a constant.

use std::io::Write;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use allhands::prelude::*;

const UNIT: &str = if cfg!(edited) { "kg" } else { "g" };

static SETTINGS: LazyLock<String> = LazyLock::new(|| read("settings"));

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|_| "none".into())
}

#[allhands::task]
fn inner() -> String {
    read("nested")
}

#[allhands::task]
fn echo(text: String) -> String {
    text
}

#[allhands::task]
fn forward(steps: u32) -> Execution<String> {
    match steps {
        0 => echo::submit(read("forwarded")).unwrap(),
        _ => forward::submit(steps - 1).unwrap().flatten(),
    }
}

/// One write keeps the lines of two processes apart.
fn announce(what: &str) {
    std::io::stderr().write_all(format!("computes {what}\n").as_bytes()).unwrap();
}

fn plain(what: &str) -> String {
    let found = match what {
        "lazy" => SETTINGS.clone(),
        "listing" => fs::read_dir("folder").unwrap().count().to_string(),
        "size" => fs::metadata("sized").map_or(0, |it| it.len()).to_string(),
        "variable" => env::var("READING_MODE").unwrap_or_default(),
        "flag" => env::args().nth(1).unwrap_or_default(),
        "inner" => inner::call().unwrap(),
        "forward" => forward::submit(0).unwrap().flatten().result().unwrap(),
        "chain" => forward::submit(2).unwrap().flatten().result().unwrap(),
        "ensured" => {
            fs::create_dir_all("ensured").unwrap();
            fs::read_dir("ensured").unwrap().count().to_string()
        }
        "locked" => {
            let _lock = fs::File::options().write(true).open("locked").unwrap();
            read("locked")
        }
        "resolved" => read(fs::canonicalize("current/file").unwrap().to_str().unwrap()),
        "all" => env::vars().find(|(name, _)| name == "READING_MODE").unwrap_or_default().1,
        "command" => {
            let output = Command::new("cat").arg("file").current_dir("first").output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        }
        path => read(path),
    };
    format!("{found}{UNIT}")
}

#[allhands::task(cache)]
fn cached(what: &str) -> String {
    announce(what);
    plain(what)
}

#[allhands::task]
fn of_run(what: &str) -> String {
    announce(what);
    plain(what)
}

#[allhands::main]
fn main() -> Result<(), allhands::Failure> {
    let calls = env::var("READING_CALLS").unwrap();
    let calls: Vec<_> = calls.split(' ').collect();

    let results: Vec<String> = match &*env::var("READING_WAY").unwrap() {
        "cached" => Parallel::new().run(calls.iter().map(|what| cached::delayed(*what)))?,
        "single" => calls.iter().map(|what| cached::call(*what)).collect::<Result<_, _>>()?,
        "named" => Parallel::new().resume("run").run(calls.iter().map(|it| of_run::delayed(*it)))?,
        _ => calls.iter().map(|what| plain(what)).collect(),
    };
    println!("{}", results.join(" "));
    Ok(())
}
