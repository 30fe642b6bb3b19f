//! Carries a task's error to the caller when the error's type cannot be serialised.

use std::error::Error;
use std::fmt;

use serde::{Deserialize, Serialize};

/// An error as text, with its causes. A task's error becomes a `Failure` if it is not a serde type.
///
/// `?` converts any [`std::error::Error`] into a `Failure`, as with `anyhow`:
///
/// ```
/// fn lines(path: String) -> Result<usize, allhands::Failure> {
///     Ok(std::fs::read_to_string(path)?.lines().count())
/// }
/// assert!(lines("/does/not/exist".into()).unwrap_err().to_string().contains("os error"));
/// ```
///
/// The conversion above is possible only because `Failure` does not implement `Error` itself. In
/// the other direction, `?` converts a `Failure` into an `anyhow::Error`, a
/// `Box<dyn Error + Send + Sync>` or, with the feature `eyre`, an `eyre::Report`. Each conversion
/// preserves the causes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    message: String,
    causes: Vec<String>,
}

impl Failure {
    /// Creates an error with this message.
    pub fn msg(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), causes: Vec::new() }
    }

    /// The error's message, without its causes.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The messages of the error's `source()` chain, outermost first.
    pub fn causes(&self) -> impl Iterator<Item = &str> {
        self.causes.iter().map(String::as_str)
    }

    pub(crate) fn from_error(error: &(dyn Error + 'static)) -> Self {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        Self { message: error.to_string(), causes: causes.map(ToString::to_string).collect() }
    }
}

/// Prints the message. `{:#}` adds the causes, on one line.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        let causes = if f.alternate() { &self.causes[..] } else { &[] };
        causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

/// Prints the message and its causes, so a `main` that returns this error shows them.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.causes.iter().try_for_each(|cause| write!(f, "\n  caused by: {cause}"))
    }
}

impl<E: AnyError> From<E> for Failure {
    fn from(error: E) -> Self {
        error.into_failure_with_causes()
    }
}

/// The errors that `?` converts to a [`Failure`]: every [`std::error::Error`].
#[doc(hidden)]
// For a failed `?`, the compiler shows only the `label` of this attribute, so the advice goes
// there.
#[diagnostic::on_unimplemented(
    label = "not a `std::error::Error`. To use `?` on an `anyhow::Error`, let the task return `anyhow::Result<T>`"
)]
pub trait AnyError {
    fn into_failure_with_causes(self) -> Failure;
}

#[diagnostic::do_not_recommend]
impl<E: Error + 'static> AnyError for E {
    fn into_failure_with_causes(self) -> Failure {
        Failure::from_error(&self)
    }
}

/// A [`Failure`] as an `Error`, with its causes as `source()`.
struct ErrorChain {
    text: String,
    source: Option<Box<Self>>,
}

impl fmt::Display for ErrorChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for ErrorChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.text)
    }
}

impl Error for ErrorChain {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|link| link as _)
    }
}

impl From<Failure> for ErrorChain {
    fn from(failure: Failure) -> Self {
        let causes = failure.causes.into_iter().rev();
        let source = causes.fold(None, |source, text| Some(Box::new(Self { text, source })));
        Self { text: failure.message, source }
    }
}

impl From<Failure> for Box<dyn Error + Send + Sync> {
    fn from(failure: Failure) -> Self {
        Box::new(ErrorChain::from(failure))
    }
}

impl From<Failure> for Box<dyn Error> {
    fn from(failure: Failure) -> Self {
        Box::new(ErrorChain::from(failure))
    }
}

impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorChain::from(failure))
    }
}

#[cfg(feature = "eyre")]
impl From<Failure> for eyre::Report {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorChain::from(failure))
    }
}

/// An error type without serde that a task may return. The caller receives a [`Failure`] instead.
///
/// The common errors of the standard library implement this trait. For your own type, implement it
/// as follows to preserve the causes:
///
/// ```
/// # #[derive(Debug)] struct DeviceError;
/// # impl std::fmt::Display for DeviceError {
/// #     fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
/// #         f.write_str("device")
/// #     }
/// # }
/// # impl std::error::Error for DeviceError {}
/// impl allhands::OpaqueError for DeviceError {
///     fn into_failure(self) -> allhands::Failure {
///         self.into()
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is an error type that a task cannot return",
    label = "implements neither serde's traits nor `allhands::OpaqueError`",
    note = "return `Result<T, allhands::Failure>` or `anyhow::Result<T>` (`?` converts), or implement \
            `allhands::OpaqueError` for it with `fn into_failure(self) -> allhands::Failure {{ self.into() }}`"
)]
pub trait OpaqueError: fmt::Display + Sized {
    /// Converts the error for the caller. The default keeps only the message. Override it with
    /// `self.into()` to keep the causes.
    fn into_failure(self) -> Failure {
        Failure::msg(self)
    }
}

macro_rules! opaque {
    ($($error:ty,)*) => {$(
        impl OpaqueError for $error {
            fn into_failure(self) -> Failure {
                self.into()
            }
        }
    )*};
}

opaque! {
    std::io::Error,
    fmt::Error,
    std::array::TryFromSliceError,
    std::char::ParseCharError,
    std::env::VarError,
    std::net::AddrParseError,
    std::num::ParseFloatError,
    std::num::ParseIntError,
    std::num::TryFromIntError,
    std::str::ParseBoolError,
    std::str::Utf8Error,
    std::string::FromUtf8Error,
    std::sync::mpsc::RecvError,
    std::time::SystemTimeError,
}

impl OpaqueError for Box<dyn Error + Send + Sync> {
    fn into_failure(self) -> Failure {
        Failure::from_error(&*self)
    }
}

impl OpaqueError for Box<dyn Error> {
    fn into_failure(self) -> Failure {
        Failure::from_error(&*self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse() -> Result<u8, Failure> {
        Ok("x".parse::<u8>()?)
    }

    #[test]
    fn causes_of_an_error_are_preserved_when_it_is_converted_to_other_error_types() {
        let inner = std::io::Error::other(ErrorChain {
            text: "outer".into(),
            source: Some(Box::new(ErrorChain { text: "inner".into(), source: None })),
        });
        let failure = inner.into_failure();
        assert_eq!(failure.message(), "outer");
        assert_eq!(failure.causes().collect::<Vec<_>>(), ["inner"]);
        assert_eq!(format!("{failure:?}"), "outer\n  caused by: inner");

        let error: Box<dyn Error + Send + Sync> = failure.clone().into();
        assert_eq!(error.source().unwrap().to_string(), "inner");
        assert_eq!(error.into_failure(), failure);
        assert_eq!(format!("{:#}", eyre::Report::from(failure.clone())), "outer: inner");
        assert_eq!(format!("{:#}", anyhow::Error::from(failure)), "outer: inner");
    }

    #[test]
    fn question_mark_operator_converts_errors_to_the_failure_type() {
        assert_eq!(parse().unwrap_err().to_string(), "invalid digit found in string");
    }
}
