//! An intermediate result of a reduction: the value itself or, for a large value, a handle on its
//! stored bytes.

use std::sync::Arc;

use allhands_calls::arrays::mapping::Mapping;
use allhands_calls::outcomes::Outcomes;
use allhands_common::segment::{DONE, FAILED};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::backend::arrays;
use crate::error::{Error, Result, TaskError, TaskErrorKind};
use crate::function::Arg;
use crate::overhead;
use crate::payload::{Codec, DecodeError, decode_checked};
use crate::shared::Shared;

/// A result on its way to the task that combines it.
#[derive(Serialize, Deserialize)]
pub(super) enum Operand<R> {
    Value(R),
    /// A large result, which stays in a store.
    Long(Box<Long>),
    /// A codec and a result, which the program passes on as it has got it.
    Encoded(u8, Bytes),
}

/// A result that is in a store, still encoded.
#[derive(Serialize, Deserialize)]
pub(super) struct Long {
    pub(super) codec: u8,
    pub(super) bytes: Shared<[u8]>,
}

impl Long {
    /// A handle on the result in `row`, if the result is large and was left on its worker.
    pub(super) fn of_row(outcomes: &Outcomes, row: u32) -> Option<Self> {
        let mapping = outcomes.result_on_worker(row)?;
        let bytes = Shared::new(Arc::clone(mapping), 0, &[mapping.content().bytes()]).ok()?;
        Some(Self { codec: Codec::from_byte(outcomes.codec())?.byte(), bytes })
    }

    pub(super) fn read<R: Arg>(&self) -> Result<R> {
        overhead::add_bytes(self.bytes.len());
        decode(self.codec, self.bytes.load()?)
    }
}

pub(super) fn decode<R: Arg>(codec: u8, bytes: &[u8]) -> Result<R> {
    let codec = Codec::from_byte(codec).expect("it was a codec when the result came");
    overhead::moving(|| decode_checked(codec, bytes)).map_err(undecodable_error)
}

impl<R: Arg> Operand<R> {
    /// Panics if the result cannot be read, which fails the task.
    pub(super) fn unwrap_in_task(self) -> R {
        let read = match self {
            Self::Value(value) => Ok(value),
            Self::Long(long) => long.read(),
            Self::Encoded(codec, bytes) => decode(codec, &bytes),
        };
        read.unwrap_or_else(|error| panic!("{error}"))
    }

    /// The stored bytes of a large result.
    pub(super) fn stored(&self) -> Option<&Mapping> {
        match self {
            Self::Value(_) | Self::Encoded(..) => None,
            Self::Long(long) => Some(long.bytes.mapping()),
        }
    }

    /// The other value that the rerun of a lost result has returned, if any.
    pub(super) fn take_replacement(&self) -> Option<Result<Self>> {
        let (segment, arrays) = arrays::take_replacement(self.stored()?)?;
        let holds_arrays = arrays.len() > 1;
        let outcome = Outcomes::from_segment(segment.clone()).with_arrays(arrays);
        outcome.with_arrays_in_scope(|| match Long::of_row(&outcome, 0) {
            // The next call keeps an array alive only if it has encoded the handle itself.
            Some(long) if holds_arrays => Some(long.read().map(Self::Value)),
            Some(long) => Some(Ok(Self::Long(Box::new(long)))),
            None => {
                let (_, bytes) =
                    segment.tag_and_value(0).filter(|(tag, _)| matches!(*tag, DONE | FAILED))?;
                let value = decode_checked(Codec::from_byte(segment.codec())?, bytes);
                Some(value.map(Self::Value).map_err(undecodable_error))
            }
        })
    }
}

fn undecodable_error(error: DecodeError) -> Error {
    let kind = TaskErrorKind::Undecodable { message: error.to_string() };
    TaskError::new(0, "the reduction".into(), String::new(), kind).into()
}
