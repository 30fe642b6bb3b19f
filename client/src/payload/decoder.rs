//! The generic part of reading a result: decodes its bytes into the user's type.

use std::any::type_name;
use std::fmt;

use serde::de::DeserializeOwned;

use super::{Codec, DecodeError, DecodeFn, decode};

/// A function that decodes results of type `R`, for code that has no `Deserialize` bound on `R`.
pub(crate) struct Decoder<R>(pub(crate) fn(Codec, &[u8]) -> Result<R, DecodeError>);

impl<R> Decoder<R> {
    /// A placeholder for a run that has no calls, and so has no result to decode. It is never
    /// called.
    pub(crate) const PLACEHOLDER: Self = Self(|_, _| {
        Err(DecodeError::new(type_name::<R>(), &"no call has this type; this is a bug in allhands"))
    });

    pub(crate) const fn new() -> Self
    where
        R: DeserializeOwned,
    {
        Self(decode::<R>)
    }

    /// Calls `read` with a [`DecodeFn`] callback. Returns what `read` returns, together with the
    /// value that the callback decoded, if any.
    #[inline]
    pub(crate) fn with_decode_callback<T>(
        self,
        read: impl FnOnce(DecodeFn<'_>) -> T,
    ) -> (T, Option<R>) {
        let mut value = None;
        let read = read(&mut |codec, bytes| {
            value = Some((self.0)(codec, bytes)?);
            Ok(())
        });
        (read, value)
    }
}

/// Merges the status `read` and the decoded `value` into one `Result`. `value` must be `Some` if
/// `read` is `Ok`.
#[inline]
pub(crate) fn decoded_result<R, E>(read: Result<(), E>, value: Option<R>) -> Result<R, E> {
    read.map(|()| value.expect("an outcome without an error has a value"))
}

impl<R> Clone for Decoder<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for Decoder<R> {}

impl<R> fmt::Debug for Decoder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Decoder({})", type_name::<R>())
    }
}
