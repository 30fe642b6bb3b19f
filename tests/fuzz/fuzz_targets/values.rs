//! Looks for bytes on which `allhands_tests::fuzz::values` panics.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| allhands_tests::fuzz::values(bytes));
