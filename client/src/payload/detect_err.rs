//! Detects whether a value of any type is an `Err` or an execution.
//!
//! Retries, fail-fast and the cache must see the `Err` of a function's `Result`, and the cluster
//! follows a returned execution. Stable Rust has no specialisation, so a serializer detects both.
//! serde writes an `Err` as the newtype variant `("Result", "Err")`, and an execution as a newtype
//! with a reserved name, alone or in an `Ok`. The serializer rejects everything else at the first
//! call, so it costs a fraction of a nanosecond for a value of any size.

use std::fmt;

use allhands_calls::running::program::CallStatus;
use allhands_common::id::TaskId;
use serde::Serialize;
use serde::ser::{Impossible, Serializer};

use super::handle;

/// The kinds of result that the cluster distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultKind {
    /// An ordinary value, which is neither an `Err` nor an execution.
    Value,
    /// A `Result::Err`.
    Failed,
    /// An execution, alone or in an `Ok`. The outcome of the execution's task becomes the result.
    Forwarded(TaskId),
}

/// Determines whether `value` is an `Err`, an execution or an ordinary value.
#[inline]
pub(crate) fn classify<T: Serialize + ?Sized>(value: &T) -> ResultKind {
    value.serialize(ResultKindProbe::TopLevel).unwrap_or(ResultKind::Value)
}

/// The status to report for a call whose return value `value` was encoded successfully.
#[inline]
pub(crate) fn call_status_of<T: Serialize + ?Sized>(value: &T) -> CallStatus {
    match classify(value) {
        ResultKind::Value => CallStatus::Done,
        ResultKind::Failed => CallStatus::Failed,
        ResultKind::Forwarded(task) => CallStatus::Forwarded(task),
    }
}

/// The task that `value` forwards to, if it is an execution or an `Ok` of one.
#[cfg(test)]
pub(crate) fn forwarded_task<T: Serialize + ?Sized>(value: &T) -> Option<TaskId> {
    match classify(value) {
        ResultKind::Forwarded(task) => Some(task),
        ResultKind::Value | ResultKind::Failed => None,
    }
}

/// A serializer that classifies a value instead of encoding it. The variant says which level of the
/// value is being inspected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResultKindProbe {
    /// The whole result.
    TopLevel,
    /// The content of an `Ok`.
    InsideOk,
    /// The content of an execution: the bytes of its handle.
    InsideExecution,
}

/// Ends the probe early: the value is neither an `Err` nor an execution.
#[derive(Debug)]
struct No;

impl fmt::Display for No {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the task returned an ordinary value, not an `Err` or a handle on another task")
    }
}

impl std::error::Error for No {}

impl serde::ser::Error for No {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

type ProbeResult = Result<ResultKind, No>;
type Never = Impossible<ResultKind, No>;

macro_rules! reject {
    ($($method:ident($($type:ty),*) -> $answer:ty;)*) => {$(
        #[inline(always)]
        fn $method(self, $(_: $type),*) -> $answer {
            Err(No)
        }
    )*};
}

impl Serializer for ResultKindProbe {
    type Ok = ResultKind;
    type Error = No;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    reject! {
        serialize_bool(bool) -> ProbeResult;
        serialize_i8(i8) -> ProbeResult;
        serialize_i16(i16) -> ProbeResult;
        serialize_i32(i32) -> ProbeResult;
        serialize_i64(i64) -> ProbeResult;
        serialize_i128(i128) -> ProbeResult;
        serialize_u8(u8) -> ProbeResult;
        serialize_u16(u16) -> ProbeResult;
        serialize_u32(u32) -> ProbeResult;
        serialize_u64(u64) -> ProbeResult;
        serialize_u128(u128) -> ProbeResult;
        serialize_f32(f32) -> ProbeResult;
        serialize_f64(f64) -> ProbeResult;
        serialize_char(char) -> ProbeResult;
        serialize_str(&str) -> ProbeResult;
        serialize_none() -> ProbeResult;
        serialize_unit() -> ProbeResult;
        serialize_unit_struct(&'static str) -> ProbeResult;
        serialize_unit_variant(&'static str, u32, &'static str) -> ProbeResult;
        serialize_seq(Option<usize>) -> Result<Never, No>;
        serialize_tuple(usize) -> Result<Never, No>;
        serialize_tuple_struct(&'static str, usize) -> Result<Never, No>;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Result<Never, No>;
        serialize_map(Option<usize>) -> Result<Never, No>;
        serialize_struct(&'static str, usize) -> Result<Never, No>;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Result<Never, No>;
    }

    #[inline(always)]
    fn serialize_some<T: Serialize + ?Sized>(self, _: &T) -> ProbeResult {
        Err(No)
    }

    #[inline(always)]
    fn serialize_bytes(self, bytes: &[u8]) -> ProbeResult {
        match self {
            Self::InsideExecution => {
                handle::decode_task_id(bytes).map(ResultKind::Forwarded).ok_or(No)
            }
            Self::TopLevel | Self::InsideOk => Err(No),
        }
    }

    #[inline(always)]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> ProbeResult {
        match self {
            Self::TopLevel | Self::InsideOk if name == handle::NEWTYPE_NAME => {
                value.serialize(Self::InsideExecution)
            }
            Self::TopLevel | Self::InsideOk | Self::InsideExecution => Err(No),
        }
    }

    #[inline(always)]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> ProbeResult {
        match (self, name, variant) {
            (Self::TopLevel, "Result", "Err") => Ok(ResultKind::Failed),
            (Self::TopLevel, "Result", "Ok") => value.serialize(Self::InsideOk),
            _ => Err(No),
        }
    }

    #[inline(always)]
    fn collect_str<T: fmt::Display + ?Sized>(self, _: &T) -> ProbeResult {
        Err(No)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_failed<T: Serialize>(value: &T) -> bool {
        classify(value) == ResultKind::Failed
    }

    #[test]
    fn return_value_counts_as_a_failure_only_if_it_is_a_top_level_err() {
        assert!(is_failed(&Err::<u8, String>("no".into())));
        assert!(!is_failed(&Ok::<u8, String>(1)));
        assert!(!is_failed(&7u64));
        assert!(!is_failed(&()));
        assert!(!is_failed(&vec![Err::<u8, u8>(1)]));
        assert!(
            !is_failed(&Some(Err::<u8, u8>(1))),
            "an `Err` nested inside another value should not count as a failure"
        );
    }

    #[test]
    fn return_value_counts_as_a_task_handle_only_if_the_handle_is_bare_or_wrapped_in_ok() {
        let task = TaskId { batch: allhands_common::id::BatchId([7; 16]), index: 3 };
        let execution = || crate::execution::tests::unknown::<u8>(task);
        assert_eq!(forwarded_task(&execution()), Some(task));
        assert_eq!(forwarded_task(&Ok::<_, u8>(execution())), Some(task));
        assert_eq!(forwarded_task(&Ok::<Result<_, u8>, u8>(Ok(execution()))), None);
        assert_eq!(forwarded_task(&Err::<u8, _>(execution())), None);
        assert_eq!(forwarded_task(&Some(execution())), None);
        assert_eq!(forwarded_task(&vec![execution()]), None);
    }

    #[test]
    fn returned_err_counts_as_a_failure_even_behind_a_reference_or_box() {
        assert!(is_failed(&&Err::<u8, u8>(1)));
        assert!(is_failed(&Box::new(Err::<u8, u8>(1))));
    }
}
