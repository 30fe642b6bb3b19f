//! The colour of a function, which is the same on all pages of its job.

use allhands_history::Run;

/// The colour classes in the style sheet. They are reused if a job has more functions than there
/// are classes.
const CSS_CLASSES: [&str; 8] = ["f0", "f1", "f2", "f3", "f4", "f5", "f6", "f7"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Colour(usize);

impl Colour {
    /// Chooses the colour by the order of the functions' first calls, which never changes.
    pub(crate) fn for_function(run: &Run, function: &str) -> Self {
        let place = run.summary.functions.iter().position(|(name, _)| name == function);
        Self(place.unwrap_or(CSS_CLASSES.len() - 1) % CSS_CLASSES.len())
    }

    pub(crate) const fn class(self) -> &'static str {
        CSS_CLASSES[self.0]
    }
}
