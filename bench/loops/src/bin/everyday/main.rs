//! `everyday NAME SIZE rayon|allhands` runs one ordinary program, and prints a checksum of its
//! result. `bench/everyday/measure.py` times it. Every item or call takes at least 100 µs.
#![expect(clippy::print_stdout, reason = "the checksum is its output")]

mod calls;
mod loops;

use anyhow::bail;

#[derive(Clone, Copy)]
enum Tool {
    Rayon,
    Allhands,
}

/// Stands for a random number generator.
fn mix(bits: u64) -> u64 {
    let bits = (bits ^ bits >> 30).wrapping_add(1).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
}

#[allhands::main]
fn main() -> anyhow::Result<()> {
    let words: Vec<_> = std::env::args().skip(1).collect();
    let [name, size, tool] = &words[..] else { bail!("usage: everyday NAME SIZE rayon|allhands") };

    let program = match name.as_str() {
        "blur" => loops::blur,
        "clusters" => loops::clusters,
        "collatz" => loops::collatz,
        "frames" => loops::frames,
        "integral" => calls::integral,
        "mining" => loops::mining,
        "neighbours" => calls::neighbours,
        "sieves" => calls::sieves,
        "tables" => calls::tables,
        "words" => loops::words,
        _ => bail!("there is no program {name}"),
    };
    let tool = match tool.as_str() {
        "rayon" => Tool::Rayon,
        "allhands" => Tool::Allhands,
        _ => bail!("there is no tool {tool}"),
    };

    println!("{}", program(size.parse()?, tool)?);
    Ok(())
}
