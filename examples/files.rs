//! Reads five files and converts them to upper case, one task per file. One file is missing: its
//! result is an error value, and the other tasks still finish.
//!
//! ```text
//! cargo run --release --example files
//! ```
//! On a cluster of several machines the files have to lie where all of them find them:
//! `files DIRECTORY` names such a place.

use std::fs;
use std::path::PathBuf;

use allhands::Failure;
use allhands::prelude::*;

/// The text of a file in capitals.
fn capitals(path: PathBuf) -> Result<String, Failure> {
    Ok(fs::read_to_string(path)?.to_uppercase())
}

#[allhands::main]
fn main() -> Result<(), Failure> {
    let shared = std::env::args().nth(1).map_or_else(std::env::temp_dir, PathBuf::from);
    let directory = tempfile::tempdir_in(shared)?;
    let names = ["one", "two", "three", "four", "five"];
    for name in names.iter().filter(|name| **name != "four") {
        fs::write(directory.path().join(name), format!("this is file {name}"))?;
    }

    let paths = names.map(|name| directory.path().join(name));
    let texts = Parallel::new().run(paths.map(delayed(capitals)))?;
    if texts.iter().all(Result::is_err) {
        println!(
            "the machines that ran this do not have {}: see `files FOLDER`",
            directory.path().display()
        );
    }
    for (name, text) in names.iter().zip(texts) {
        match text {
            Ok(text) => println!("{name}: {text}"),
            Err(error) => println!("{name}: cannot be read: {error}"),
        }
    }
    Ok(())
}
