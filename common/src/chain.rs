//! Formats an error with its causes.

use alloc::string::{String, ToString};
use core::error::Error;

/// An error and its causes, in one line.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        next = cause.source();
        let cause = cause.to_string();
        // Some libraries repeat their cause in their own text.
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Link {
        text: &'static str,
        source: Option<Box<Self>>,
    }

    #[test]
    fn error_chain_lists_each_cause_once() {
        let link = |text, source: Option<Link>| Link { text, source: source.map(Into::into) };
        let error = link("outer: middle", Some(link("middle", Some(link("inner", None)))));
        assert_eq!(chain(&error), "outer: middle: inner");
    }
}
