//! Errors of encoding and decoding.

use std::fmt::Display;

use thiserror::Error;

/// A value could not be written.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot encode `{type_name}`: {cause}")]
pub struct EncodeError {
    /// Type of the whole value.
    pub type_name: &'static str,
    /// The message from its `Serialize`, or from the codec.
    pub cause: String,
}

impl EncodeError {
    pub(crate) fn new(type_name: &'static str, cause: impl Display) -> Self {
        Self { type_name, cause: cause.to_string() }
    }

    /// Unwraps the text of a bincode error, which prints itself as a debug value.
    #[cold]
    pub(super) fn bincode(type_name: &'static str, cause: bincode::error::EncodeError) -> Self {
        use bincode::error::EncodeError as Bincode;
        let cause = match cause {
            Bincode::OtherString(text) => text,
            Bincode::Other(text) => text.to_owned(),
            other => other.to_string(),
        };
        Self { type_name, cause }
    }

    /// Unwraps the text of a CBOR error, which prints itself as a debug value too.
    #[cold]
    pub(super) fn cbor(
        type_name: &'static str,
        cause: ciborium::ser::Error<std::io::Error>,
    ) -> Self {
        match cause {
            ciborium::ser::Error::Io(cause) => Self::new(type_name, cause),
            ciborium::ser::Error::Value(text) => Self::new(type_name, text),
        }
    }
}

/// Bytes could not be read as the type that was wanted.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot decode `{type_name}`: {cause}")]
pub struct DecodeError {
    /// The type that was wanted.
    pub type_name: &'static str,
    /// The message from its `Deserialize`, or from the codec.
    pub cause: String,
}

impl DecodeError {
    fn new(type_name: &'static str, cause: impl Display) -> Self {
        Self { type_name, cause: cause.to_string() }
    }

    /// Converts a CBOR error to a readable message.
    #[cold]
    pub(super) fn cbor(
        type_name: &'static str,
        cause: ciborium::de::Error<std::io::Error>,
    ) -> Self {
        use ciborium::de::Error as Cbor;
        match cause {
            Cbor::Io(_) => Self::new(type_name, "unexpected end of data"),
            Cbor::Syntax(at) => Self::new(type_name, format_args!("invalid CBOR at byte {at}")),
            Cbor::Semantic(_, text) => Self::new(type_name, text),
            Cbor::RecursionLimitExceeded => {
                Self::new(type_name, "the value is nested more than 256 levels deep")
            }
        }
    }

    #[cold]
    pub(super) fn unreadable(type_name: &'static str) -> Self {
        Self::new(
            type_name,
            "there is no decoder for the value's format; this is a bug in allhands",
        )
    }

    #[cold]
    pub(super) fn left_over(type_name: &'static str, bytes: usize) -> Self {
        Self::new(
            type_name,
            format_args!(
                "{bytes} bytes are left over after decoding: the type's `Serialize` and \
                 `Deserialize` do not agree. If bincode cannot represent the type, put \
                 #[task(codec = \"cbor\")] on the function"
            ),
        )
    }

    /// Converts the common bincode errors to readable messages. bincode prints them as debug values.
    #[cold]
    pub(super) fn bincode(type_name: &'static str, cause: bincode::error::DecodeError) -> Self {
        use bincode::error::DecodeError as Bincode;
        let cause = match cause {
            Bincode::OtherString(text) => text,
            Bincode::Other(text) => text.to_owned(),
            Bincode::UnexpectedEnd { .. } => {
                "unexpected end of data: check that the type's `Serialize` and `Deserialize` agree"
                    .to_owned()
            }
            Bincode::Serde(_) => {
                "the type's `Deserialize` needs a self-describing format (`untagged`, `flatten`, \
                 an internally tagged enum, `serde_json::Value`), which bincode is not: put \
                 #[task(codec = \"cbor\")] on the function"
                    .to_owned()
            }
            other => other.to_string(),
        };
        Self { type_name, cause }
    }
}

/// An argument of one call could not be written; kept in the `Delayed` until it is run.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot send argument {} of `{function}`: {cause}", position + 1)]
pub struct ArgumentError {
    /// Name of the function.
    pub function: String,
    /// The argument's index, from 0.
    pub position: u8,
    pub cause: String,
}
