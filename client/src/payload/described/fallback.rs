//! Decodes a value, and falls back to other read modes if the usual one does not work.
//!
//! The usual mode suits nearly all types. But a `Deserialize` need not mirror its `Serialize`: it
//! may know a field by another name, accept only a map, or have a compact form that loses data.
//! Such a type works with serde_json, or with bincode. So if the usual mode fails or is ambiguous,
//! their behaviour is tried as well. The right mode is the one whose value, encoded again (its
//! *echo*), gives the same bytes.

use std::any::TypeId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::compare::is_same_value;
use super::depth::{self, DepthBudget};
use super::error::{Error, Result};
use super::parse::{Parser, ValueHeader};
use super::positional::BincodeReader;
use super::read::{Ambiguity, Reader};
use super::transcode::to_bincode;
use super::write::encode;

/// A way to read a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// Matches fields by name. Where a value has two forms, serde's internal buffers get the
    /// readable one, and other types the compact one.
    Usual,
    /// Like `Usual`, but every type gets the compact form.
    Compact,
    /// Like `Usual`, but every type gets the readable form.
    Readable,
    /// Reads as serde_json would: structs are maps, the form is the readable one, and `None` and
    /// `()` are the same.
    Json,
    /// Reads as bincode would, matching fields by position.
    Bincode,
}

/// Reads a value of some type, and encodes it again. `None` if either fails.
pub(crate) type Echo = fn(&[u8], Option<ReadMode>) -> Option<Vec<u8>>;

/// The [`Echo`] of `T`. Without a `mode`, the value is read as [`decode`] does.
pub(crate) fn echo<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    mode: Option<ReadMode>,
) -> Option<Vec<u8>> {
    let mut value = None;
    let mut again = Vec::new();
    let read = &mut |reader: AnyDeserializer<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    match mode {
        Some(mode) => read_in_mode(bytes, mode, read).map(drop),
        None => decode_with(bytes, read, &|| Some(echo::<T>)),
    }
    .ok()?;
    encode(&value?, &mut again).ok().map(|()| again)
}

/// Whether the value's compact form loses data, as that of a `SocketAddrV6` loses its scope. `echo`
/// belongs to the value's type.
pub(crate) fn compact_form_is_lossy(bytes: &[u8], echo: Echo) -> bool {
    let mut has_two_forms = false;
    _ = depth::with_enough_stack(&mut |levels| {
        let mut parser = Parser::new(bytes, levels);
        let tag = parser.read_tag()?;
        parser.walk(tag, &mut |part| has_two_forms |= matches!(part, ValueHeader::CompactAndReadable))
    });
    has_two_forms
        && !echo(bytes, Some(ReadMode::Compact)).is_some_and(|again| is_same_value(bytes, &again))
}

/// The [`Echo`] of each result type of this process's functions. They are registered here, because
/// code that reads a result has no `Serialize` bound.
static ECHOES_BY_TYPE: Mutex<BTreeMap<TypeId, Echo>> = Mutex::new(BTreeMap::new());

/// Registers the echo of a type for [`decode`].
pub(crate) fn register_echo(type_id: TypeId, echo: Echo) {
    ECHOES_BY_TYPE.lock().unwrap_or_else(PoisonError::into_inner).insert(type_id, echo);
}

fn registered_echo(type_id: TypeId) -> Option<Echo> {
    ECHOES_BY_TYPE.lock().unwrap_or_else(PoisonError::into_inner).get(&type_id).copied()
}

thread_local! {
    static SKIP_FALLBACKS: Cell<bool> = const { Cell::new(false) };
}

/// Marks the value that this thread is reading as failing for a cause outside its bytes, so that no
/// other mode is tried.
pub(crate) fn skip_fallbacks() {
    SKIP_FALLBACKS.set(true);
}

/// Reads one value, which must take all of `bytes`. `echo` is that of `T`, if the caller has it.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8], echo: Option<Echo>) -> Result<T> {
    let mut value = None;
    let read = &mut |reader: AnyDeserializer<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    decode_with(bytes, read, &|| echo.or_else(|| registered_echo(typeid::of::<T>())))?;
    value.ok_or_else(Error::malformed)
}

/// What a value is read from.
enum AnyDeserializer<'a, 'de> {
    Described(&'a mut Reader<'de>),
    Bincode(&'a mut BincodeReader<'de>),
}

impl AnyDeserializer<'_, '_> {
    #[inline]
    fn read<T: DeserializeOwned>(self) -> Result<T> {
        match self {
            Self::Described(reader) => reader.read_value(std::marker::PhantomData),
            Self::Bincode(reader) => T::deserialize(reader),
        }
    }
}

/// Reads a value, and keeps it where its caller finds it. The code that takes this is compiled
/// once, and not for each type.
type DeserializeFn<'a> = &'a mut dyn FnMut(AnyDeserializer<'_, '_>) -> Result<()>;

#[inline]
fn decode_with(bytes: &[u8], read: DeserializeFn<'_>, echo: &dyn Fn() -> Option<Echo>) -> Result<()> {
    SKIP_FALLBACKS.set(false);
    match try_read(bytes, ReadMode::Usual, DepthBudget::ON_CALLER_STACK, read) {
        Ok(Ambiguity::None) => Ok(()),
        Err(error) if error.is_too_deep() => {
            let usual = read_in_mode(bytes, ReadMode::Usual, read);
            try_other_modes(bytes, usual, read, echo)
        }
        usual => try_other_modes(bytes, usual, read, echo),
    }
}

#[inline]
fn try_read(
    bytes: &[u8],
    mode: ReadMode,
    levels: DepthBudget,
    read: DeserializeFn<'_>,
) -> Result<Ambiguity> {
    if mode == ReadMode::Bincode {
        let in_bincode = to_bincode(bytes, levels)?;
        let mut reader = BincodeReader::new(&in_bincode, levels, bytes.len());
        let done = read(AnyDeserializer::Bincode(&mut reader));
        return reader.finish(done).map(|()| Ambiguity::None);
    }
    let mut reader = Reader::new(bytes, levels, mode);
    let done = read(AnyDeserializer::Described(&mut reader));
    reader.finish(done)
}

#[cold]
fn read_in_mode(bytes: &[u8], mode: ReadMode, read: DeserializeFn<'_>) -> Result<Ambiguity> {
    let mut ambiguity = Ambiguity::None;
    depth::with_enough_stack(&mut |levels| {
        try_read(bytes, mode, levels, read).map(|met| ambiguity = met)
    })?;
    Ok(ambiguity)
}

/// Reads the value again in another mode, unless the `usual` result was right.
#[cold]
fn try_other_modes(
    bytes: &[u8],
    usual: Result<Ambiguity>,
    read: DeserializeFn<'_>,
    echo: &dyn Fn() -> Option<Echo>,
) -> Result<()> {
    let is_final = |error: &Error| error.is_too_deep() || SKIP_FALLBACKS.get();
    if usual.as_ref().map_or_else(is_final, |ambiguity| *ambiguity == Ambiguity::None) {
        return usual.map(drop);
    }
    let echo = echo();
    let is_right = |mode: &ReadMode| {
        echo.and_then(|echo| echo(bytes, Some(*mode))).is_some_and(|again| is_same_value(bytes, &again))
    };
    let all =
        [ReadMode::Usual, ReadMode::Readable, ReadMode::Compact, ReadMode::Json, ReadMode::Bincode];
    let ambiguity = match (all.into_iter().skip(usual.is_err().into()).find(is_right), usual) {
        (Some(ReadMode::Usual), _) => return Ok(()),
        (Some(other), _) => return read_in_mode(bytes, other, read).map(drop),
        // The type itself loses data, as with `skip_deserializing`. Matching by name is then the
        // safe choice.
        (None, Ok(ambiguity)) => ambiguity,
        (None, Err(error)) => read_in_mode(bytes, ReadMode::Compact, read)
            .or_else(|_| read_in_mode(bytes, ReadMode::Json, read))
            .map_err(|_| error)?,
    };
    match ambiguity {
        Ambiguity::PossiblyRenamed if echo.is_none() => Err(Error::from_message(
            &"the value has a field or variant that the type does not know by that name, and the \
              type has one that may be meant: give them the same name",
        )),
        _ => Ok(()),
    }
}
