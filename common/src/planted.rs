//! Switches for deliberate bugs. `tests/planted.sh` turns each bug on, to show that the simulator
//! finds it.

/// Whether this bug is planted. In a normal build it is always `false`, and the bugs compile away.
#[cfg(not(planted))]
#[inline(always)]
pub const fn planted(_: &str) -> bool {
    false
}

#[cfg(planted)]
pub fn planted(bug: &str) -> bool {
    extern crate std;
    static BUG: std::sync::OnceLock<std::string::String> = std::sync::OnceLock::new();
    BUG.get_or_init(|| std::env::var("PLANTED").unwrap_or_default()) == bug
}
