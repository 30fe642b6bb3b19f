//! Identifies one compilation of a library, so that its cached functions keep their results while
//! only a binary changes.
//!
//! A macro cannot see all that its crate depends on: other modules, other crates, build scripts and
//! C code. Cargo can, and compiles the library again after any such change. So each compilation
//! draws a random number. A digest of what the macro does see would give stale results.

use std::ffi::OsString;
use std::hash::BuildHasher;

use proc_macro2::TokenStream as Tokens;
use quote::quote;

/// The expression for `Task::library`.
pub(crate) fn quote_library_id(private: &Tokens) -> Tokens {
    // A macro runs inside rustc, and so sees its arguments. An editor's server has others.
    if !is_library(&std::env::args_os().collect::<Vec<_>>()) {
        return quote!(::core::option::Option::None);
    }

    #[expect(clippy::disallowed_types, reason = "it is the only randomness in std")]
    let random = std::hash::RandomState::new();
    let id = u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1));
    quote!(::core::option::Option::Some(#private::Digest(#id)))
}

/// Whether rustc, with these arguments, makes a library for other Rust crates.
fn is_library(arguments: &[OsString]) -> bool {
    let mut pairs = arguments.windows(2);
    pairs.any(|pair| pair[0] == "--crate-type" && (pair[1] == "lib" || pair[1] == "rlib"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_library_has_an_identity_of_its_own() {
        let is_library =
            |line: &str| super::is_library(&line.split(' ').map(Into::into).collect::<Vec<_>>());

        assert!(is_library("rustc src/lib.rs --crate-type lib --emit=link"));
        assert!(is_library("rustc src/lib.rs --crate-type cdylib --crate-type rlib"));
        assert!(!is_library("rustc --crate-name lib src/main.rs --crate-type bin"));
        assert!(!is_library("rustc src/lib.rs --test"));
    }
}
