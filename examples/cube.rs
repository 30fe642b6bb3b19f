//! The mean of each image of a cube that lies on disk: (N, 1024, 1024) bytes, one task an image.
//!
//! ```text
//! cargo run --release --example cube -- 512
//! ```
//! The cube is opened where it is, and each task gets a handle on its own image. Without a cluster
//! nothing of it is copied: tasks read it from the pages that the system has in memory for
//! everybody. On a cluster each worker gets the images of its tasks, and no others.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use allhands::prelude::*;

const SIDE: usize = 1024;
const USAGE: &str = "usage: cube [IMAGES], of 1 MiB each; 64 if nothing is said";

/// An image is one row of the cube, of the shape (1, 1024, 1024).
fn mean(image: Shared<[u8]>) -> f64 {
    image.iter().map(|pixel| u64::from(*pixel)).sum::<u64>() as f64 / image.len() as f64
}

/// Image `n` is of the grey `n`, with some noise.
fn write_cube(path: &Path, images: usize) -> std::io::Result<()> {
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    for n in 0..images {
        let image: Vec<u8> = (0..SIDE * SIDE).map(|at| (n + at % 3) as u8).collect();
        file.write_all(&image)?;
    }
    file.flush()
}

#[allhands::main]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let images: usize = match std::env::args().nth(1).as_deref() {
        None => 64,
        Some("--help" | "-h") => {
            println!("{USAGE}");
            return Ok(());
        }
        Some(text) => {
            text.parse().map_err(|_| format!("{text} is no number of images; {USAGE}"))?
        }
    };
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("cube");
    write_cube(&path, images)?;

    let started = Instant::now();
    let cube = Shared::<[u8]>::open(&path)?.reshape(&[images, SIDE, SIDE])?;
    let rows = (0..images).map(|n| cube.rows(n..n + 1));
    let means = Parallel::new().run(rows.map(delayed(mean)))?;
    let elapsed = started.elapsed();

    println!("the first three means: {:.3?}", &means[..means.len().min(3)]);
    println!("{images} images of 1 MiB in {elapsed:.2?}, from the file where it lies");
    Ok(())
}
