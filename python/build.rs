//! Links the extension with the unwinder that `wheel` names.
//!
//! Python ends daemon threads that outlive it by unwinding them, with the system's `libgcc_s`. zig
//! would link another unwinder into the extension, and the two crash when they meet.

fn main() {
    println!("cargo::rerun-if-env-changed=ALLHANDS_UNWINDER");
    if let Ok(library) = std::env::var("ALLHANDS_UNWINDER") {
        println!("cargo::rustc-link-arg-cdylib={library}");
    }
}
