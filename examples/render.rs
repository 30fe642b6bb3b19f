//! Renders frames of 100 KB from a directory of palettes, one task a frame. The workers need not
//! see either directory.
//!
//! ```text
//! cargo run --release --example render -- /tmp/film 2000
//! ```
//! `files` sends the palettes to the workers that lack them, and `outputs` brings the frames back.

use std::fs;
use std::time::Instant;

use allhands::prelude::*;
use anyhow::Context;

const USAGE: &str = "usage: render FOLDER [FRAMES]";
const PALETTES: usize = 4;
const WIDTH: usize = 222;
const HEIGHT: usize = 150;

/// Draws a Julia set that changes from frame to frame.
fn render(frame: usize) -> std::io::Result<()> {
    let palette = fs::read(format!("palettes/{}.rgb", frame % PALETTES))?;
    let colours: Vec<&[u8]> = palette.chunks(3).collect();
    let (sine, cosine) = (frame as f64 / 300.0).sin_cos();
    let mut image = format!("P6 {WIDTH} {HEIGHT} 255\n").into_bytes();
    for pixel in 0..WIDTH * HEIGHT {
        let mut x = (pixel % WIDTH) as f64 / 60.0 - 1.85;
        let mut y = (pixel / WIDTH) as f64 / 60.0 - 1.25;
        let mut steps = 0;
        while steps + 1 < colours.len() && x * x + y * y < 4.0 {
            (x, y) = (x * x - y * y + 0.7885 * cosine, 2.0 * x * y + 0.7885 * sine);
            steps += 1;
        }
        image.extend(colours[steps]);
    }
    fs::write(format!("frames/{frame:05}.ppm"), image)
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    let mut words = std::env::args().skip(1);
    let directory = words.next().filter(|word| !word.starts_with('-')).context(USAGE)?;
    let frames: usize = words.next().map_or(Ok(2000), |word| word.parse()).context(USAGE)?;
    fs::create_dir_all(&directory)?;
    std::env::set_current_dir(&directory)?;
    fs::create_dir_all("palettes")?;
    fs::create_dir_all("frames")?;
    for number in 0..PALETTES {
        let colours = (0..96).map(|at| (at / 3 * (3 + (at + number) % 3 * 2)) as u8);
        fs::write(format!("palettes/{number}.rgb"), colours.collect::<Vec<_>>())?;
    }

    let started = Instant::now();
    let parallel = Parallel::new().files(["palettes"]).outputs(["frames"]);
    parallel.try_run((0..frames).map(delayed(render)))?;
    let count = fs::read_dir("frames")?.count();
    println!("{count} frames are in {directory}/frames after {:.2?}", started.elapsed());
    Ok(())
}
