//! Sets `allhands_threads` on every system but Linux, where the user may set it.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let is_linux = std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    // Setting it again tells rustdoc too, which does not get `RUSTFLAGS`.
    if !is_linux || std::env::var_os("CARGO_CFG_ALLHANDS_THREADS").is_some() {
        println!("cargo::rustc-cfg=allhands_threads");
    }
}
