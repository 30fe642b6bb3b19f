//! Errors of encoding and decoding.

use std::fmt::Display;

use allhands_calls::language;
use thiserror::Error;

/// Names a value by its type. A Python program knows nothing of the types that carry its pickles.
fn describe_value(type_name: &str) -> String {
    if language::is_python() { "the value".into() } else { format!("`{type_name}`") }
}

/// A value could not be written.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot encode {}: {cause}", describe_value(.type_name))]
pub struct EncodeError {
    /// Type of the whole value.
    pub type_name: &'static str,
    /// The error message from the value's `Serialize`, or from the codec.
    pub cause: String,
}

impl EncodeError {
    #[cold]
    pub(crate) fn new(type_name: &'static str, cause: &dyn Display) -> Self {
        Self { type_name, cause: cause.to_string() }
    }
}

/// Bytes could not be read as the type that was wanted.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot decode {}: {cause}", describe_value(.type_name))]
pub struct DecodeError {
    /// The type that was wanted.
    pub type_name: &'static str,
    /// The error message from the type's `Deserialize`, or from the codec.
    pub cause: String,
}

impl DecodeError {
    #[cold]
    pub(super) fn new(type_name: &'static str, cause: &dyn Display) -> Self {
        Self { type_name, cause: cause.to_string() }
    }
}

/// An argument of a call could not be encoded. The `Delayed` holds this error, which is reported
/// when the call is run.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot send argument {} of `{function}`: {cause}", position + 1)]
pub struct ArgumentError {
    /// Name of the function.
    pub function: String,
    /// The argument's index, from 0.
    pub position: u8,
    pub cause: String,
}
