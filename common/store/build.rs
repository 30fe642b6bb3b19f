//! Compiles the encoder of patches with optimisation, whatever the profile. Only a user's own
//! manifest could ask that for Rust, and a debug build sends hundreds of megabytes through it.

const SOURCE: &str = "src/program/patch/encode.c";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    cc::Build::new().file(SOURCE).opt_level(3).std("c11").compile("allhands_patch");
}
