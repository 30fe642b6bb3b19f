//! An intermediate result of a reduction: the value itself or, for a large value, a handle on its
//! stored bytes.

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result, TaskError, TaskErrorKind};
use crate::function::Arg;
use crate::payload::{Codec, DecodeError, decode_checked};
use crate::shared::Shared;

/// A result on its way to the task that combines it.
#[derive(Serialize, Deserialize)]
pub(super) enum Piece<R> {
    Value(R),
    /// A large result, which stays in a store.
    Long(Box<Long>),
}

/// A result that is in a store, still encoded.
#[derive(Serialize, Deserialize)]
pub(super) struct Long {
    pub(super) codec: u8,
    pub(super) bytes: Shared<[u8]>,
}

impl Long {
    fn load_and_decode<R: Arg>(&self) -> Result<Result<R, DecodeError>> {
        let codec = Codec::from_byte(self.codec).expect("it was a codec when the result came");
        Ok(decode_checked(codec, self.bytes.load()?))
    }
}

impl<R: Arg> Piece<R> {
    /// Panics if the result cannot be read, which fails the task.
    pub(super) fn unwrap_in_task(self) -> R {
        self.into_value().unwrap_or_else(|error| panic!("{error}"))
    }

    pub(super) fn into_value(self) -> Result<R> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Long(stored) => stored.load_and_decode()?.map_err(undecodable_error),
        }
    }
}

fn undecodable_error(error: DecodeError) -> Error {
    let kind = TaskErrorKind::Undecodable { message: error.to_string() };
    TaskError::new(0, "the reduction".into(), String::new(), kind).into()
}
