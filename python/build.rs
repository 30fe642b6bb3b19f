//! Links the extension with the unwinder library that the `wheel` script names in
//! `ALLHANDS_UNWINDER`.
//!
//! At exit, Python ends its daemon threads by unwinding them with the system's `libgcc_s`. zig
//! would link a different unwinder into the extension, and mixing the two unwinders crashes the
//! process.

use allhands_variables::ALLHANDS_UNWINDER;

fn main() {
    println!("cargo::rerun-if-env-changed={ALLHANDS_UNWINDER}");
    if let Ok(library) = std::env::var(ALLHANDS_UNWINDER) {
        println!("cargo::rustc-link-arg-cdylib={library}");
    }
}
