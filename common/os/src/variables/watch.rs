//! Tells whether this process has gone through all its variables, as `std::env::vars` does.
//!
//! No function is called for that, so there is none to intercept. Instead, one more variable is
//! set, whose closing zero is in a page that the process has never touched. `getenv` reads only its
//! name.

#![expect(unsafe_code, reason = "std copies the variables that it sets")]

use std::sync::atomic::{AtomicUsize, Ordering};

use allhands_variables::ALLHANDS_WATCH;
use memmap2::{Advice, MmapMut, UncheckedAdvice};
use rustix::param::page_size;

use crate::proc;

/// The address of the variable's string, which our own code must not read.
static ADDRESS: AtomicUsize = AtomicUsize::new(0);

pub(super) fn is_watched(string: *const libc::c_char) -> bool {
    string.addr() == ADDRESS.load(Ordering::Relaxed)
}

/// The two pages that hold the variable.
#[derive(Debug)]
pub struct VariablesWatch(&'static MmapMut);

impl VariablesWatch {
    /// Starts to watch. Call this once, before other threads may use the variables. Returns `None`
    /// if that is impossible.
    pub fn start() -> Option<Self> {
        let pages = Box::leak(Box::new(MmapMut::map_anon(2 * page_size()).ok()?));
        // A kernel without huge pages refuses this, and has no need of it.
        _ = pages.advise(Advice::NoHugePage);

        let text = format!("{ALLHANDS_WATCH}=1");
        let string = &mut pages[page_size() - text.len()..];
        string[..text.len()].copy_from_slice(text.as_bytes());
        ADDRESS.store(string.as_ptr().addr(), Ordering::Relaxed);

        // SAFETY: the string ends with a zero and is never freed. No other thread uses the
        // variables.
        let is_set = unsafe { libc::putenv(string.as_mut_ptr().cast()) } == 0;
        let watch = is_set.then_some(Self(pages))?;
        watch.take_was_read();
        Some(watch)
    }

    /// Whether all variables were read since the last call. Starting a command reads them too. In
    /// doubt, the answer is yes.
    pub fn take_was_read(&self) -> bool {
        let was_read = proc::is_page_touched(self.0.as_ptr().addr() + page_size()) != Some(false);
        if was_read {
            let (advice, page) = (UncheckedAdvice::DontNeed, page_size());
            // SAFETY: the page holds only zeros, as it will afterwards.
            _ = unsafe { self.0.unchecked_advise_range(advice, page, page) };
        }
        was_read
    }
}
