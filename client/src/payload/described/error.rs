//! Why a value cannot be written or read.

use std::fmt::{self, Display};

use super::depth::NESTING_DEPTH_MAX;

/// An encoding or decoding error. It is boxed, so that a `Result` of a small value fits in
/// registers.
#[derive(Debug)]
pub(crate) struct Error(Box<Cause>);

#[derive(Debug)]
enum Cause {
    TooDeep,
    Other(String),
}

pub(super) type Result<T> = std::result::Result<T, Error>;

impl Error {
    #[cold]
    pub(super) fn too_deep() -> Self {
        Self(Box::new(Cause::TooDeep))
    }

    #[cold]
    pub(super) fn from_message(text: &dyn Display) -> Self {
        Self(Box::new(Cause::Other(text.to_string())))
    }

    /// The error for input that this release's encoder cannot have produced.
    #[cold]
    pub(super) fn malformed() -> Self {
        Self::from_message(
            &"the bytes are of another type, damaged, or from a newer release of allhands",
        )
    }

    pub(super) fn is_too_deep(&self) -> bool {
        matches!(*self.0, Cause::TooDeep)
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Cause::TooDeep => write!(
                f,
                "the value is nested more than {NESTING_DEPTH_MAX} levels deep: keep its parts in a `Vec`"
            ),
            Cause::Other(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Error {}

impl serde::ser::Error for Error {
    fn custom<T: Display>(text: T) -> Self {
        Self::from_message(&text)
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(text: T) -> Self {
        Self::from_message(&text)
    }
}
