//! Decodes a value, and falls back to other read modes if the usual one does not work.
//!
//! The usual mode suits nearly all types. But a `Deserialize` need not mirror its `Serialize`: it
//! may know a field by another name, accept only a map, or have a compact form that loses data.
//! Such a type may still work with serde_json or with bincode. So if the usual mode fails or is
//! ambiguous, modes that imitate those formats are tried. A mode is right if encoding its value
//! again (the *echo*) reproduces the input.

use std::any::TypeId;
use std::cell::Cell;

use allhands_common::sorted::SortedMap;
use allhands_portable::sync::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::compare::is_same_value;
use super::depth::{self, DepthBudget};
use super::error::{Error, Result};
use super::loss::{Loss, Suspicions};
use super::parse::{Parser, ValueHeader};
use super::positional::BincodeReader;
use super::read::{Ambiguity, Reader};
use super::transcode::to_bincode;
use super::write::encode;

/// The rules by which an encoded value is presented to a type's `Deserialize`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// Matches fields by name. If a value was written in both compact and human-readable form,
    /// serde's internal buffers get the readable form, and other types get the compact form.
    Usual,
    /// Like `Usual`, but every type gets the compact form.
    Compact,
    /// Like `Usual`, but every type gets the readable form.
    Readable,
    /// Like `Usual`, but serde's internal buffers get `Some(x)` as `x`, as from serde_json.
    BareOptions,
    /// Reads as serde_json would: structs are maps, the form is the readable one, and `None` and
    /// `()` are the same.
    Json,
    /// Like `Json`, and `Some(None)` is the same as `None` too.
    JsonBareOptions,
    /// Reads as bincode would, matching fields by position.
    Bincode,
}

/// A round trip for one type: decodes a value, and encodes it again. Returns `None` if either step
/// fails.
pub(crate) type Echo = fn(&[u8], Option<ReadMode>) -> Option<Vec<u8>>;

/// Decodes `bytes` as a `T`, and encodes the value again. Without a `mode`, the mode is chosen as
/// in [`decode`].
pub(crate) fn echo<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    mode: Option<ReadMode>,
) -> Option<Vec<u8>> {
    let mut value = None;
    let mut again = Vec::new();
    let read =
        &mut |reader: AnyDeserializer<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    match mode {
        Some(mode) => read_in_mode(bytes, mode, read).map(drop),
        None => decode_with(bytes, read, &|| Some(echo::<T>)).map(drop),
    }
    .ok()?;
    encode(&value?, &mut again).ok().map(|()| again)
}

/// Whether the value's compact form loses data. For example, a compact `SocketAddrV6` omits its
/// scope. `echo` is the round trip for the value's type.
pub(crate) fn compact_form_is_lossy(bytes: &[u8], echo: Echo) -> bool {
    count_parts(bytes, |part| matches!(part, ValueHeader::CompactAndReadable)) > 0
        && !echo(bytes, Some(ReadMode::Compact)).is_some_and(|again| is_same_value(bytes, &again))
}

fn count_parts(bytes: &[u8], is_counted: fn(&ValueHeader<'_>) -> bool) -> usize {
    let mut count = 0;
    _ = depth::with_enough_stack(&mut |levels| {
        count = 0;
        let mut parser = Parser::new(bytes, levels);
        let tag = parser.read_tag()?;
        parser.walk(tag, &mut |part| count += usize::from(is_counted(part)))
    });
    count
}

/// Whether the usual mode turns a `Some` into `None` that [`ReadMode::BareOptions`] keeps.
fn usual_mode_loses_options(bytes: &[u8], echo: Echo) -> bool {
    let count = |again: Vec<u8>| count_parts(&again, |part| matches!(part, ValueHeader::Some));
    let kept = |mode| echo(bytes, Some(mode)).map(count);
    kept(ReadMode::BareOptions) > kept(ReadMode::Usual)
}

/// The round-trip function of each result type in this process. The registry is needed because code
/// that reads a result has no `Serialize` bound.
static ECHOES_BY_TYPE: Mutex<SortedMap<TypeId, Echo>> = Mutex::new(SortedMap::new());

/// Registers a type's round-trip function, with which [`decode`] checks a read mode.
pub(crate) fn register_echo(type_id: TypeId, echo: Echo) {
    ECHOES_BY_TYPE.lock().insert(type_id, echo);
}

fn registered_echo(type_id: TypeId) -> Option<Echo> {
    ECHOES_BY_TYPE.lock().get(&type_id).copied()
}

thread_local! {
    static SKIP_FALLBACKS: Cell<bool> = const { Cell::new(false) };
}

/// Tells the decoder on this thread not to try other read modes. Call this when decoding fails for
/// an external reason, such as a missing array.
pub(crate) fn skip_fallbacks() {
    SKIP_FALLBACKS.set(true);
}

/// Decodes one value. Trailing bytes are an error. `echo` is the round-trip function of `T`, if the
/// caller has it.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8], echo: Option<Echo>) -> Result<T> {
    match decode_lossily(bytes, echo)? {
        (value, None) => Ok(value),
        (_, Some(loss)) => Err(loss.to_error(std::any::type_name::<T>())),
    }
}

/// Like [`decode`], but a value that has lost something is returned too.
#[inline(always)]
pub(crate) fn decode_lossily<T: DeserializeOwned>(
    bytes: &[u8],
    echo: Option<Echo>,
) -> Result<(T, Option<Loss>)> {
    let mut value = None;
    let read =
        &mut |reader: AnyDeserializer<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    let loss = decode_with(bytes, read, &|| echo.or_else(|| registered_echo(typeid::of::<T>())))?;
    Ok((value.ok_or_else(Error::malformed)?, loss))
}

/// One of the two deserializers that the read modes use.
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

/// A closure that deserialises a value, and stores it for the caller. Code that takes this closure
/// is not generic, and so is compiled only once.
type DeserializeFn<'a> = &'a mut dyn FnMut(AnyDeserializer<'_, '_>) -> Result<()>;

/// What a successful read has noticed.
#[derive(Clone, Copy)]
struct Findings {
    ambiguity: Ambiguity,
    suspicions: Suspicions,
}

impl Findings {
    fn skipped_field(self) -> Option<Loss> {
        self.suspicions.short_type.map(|type_name| Loss::SkippedField { type_name })
    }
}

fn decode_with(
    bytes: &[u8],
    read: DeserializeFn<'_>,
    echo: &dyn Fn() -> Option<Echo>,
) -> Result<Option<Loss>> {
    SKIP_FALLBACKS.set(false);
    match try_read(bytes, ReadMode::Usual, DepthBudget::ON_CALLER_STACK, read) {
        Ok(findings) if findings.ambiguity == Ambiguity::None => Ok(findings.skipped_field()),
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
) -> Result<Findings> {
    if mode == ReadMode::Bincode {
        let in_bincode = to_bincode(bytes, levels)?;
        let mut reader = BincodeReader::new(&in_bincode, levels, bytes.len());
        let done = read(AnyDeserializer::Bincode(&mut reader));
        let findings = Findings { ambiguity: Ambiguity::None, suspicions: Suspicions::default() };
        return reader.finish(done).map(|()| findings);
    }
    let mut reader = Reader::new(bytes, levels, mode);
    let done = read(AnyDeserializer::Described(&mut reader));
    Ok(Findings { ambiguity: reader.finish(done)?, suspicions: reader.suspicions })
}

#[cold]
fn read_in_mode(bytes: &[u8], mode: ReadMode, read: DeserializeFn<'_>) -> Result<Findings> {
    let mut findings = None;
    depth::with_enough_stack(&mut |levels| {
        try_read(bytes, mode, levels, read).map(|met| findings = Some(met))
    })?;
    findings.ok_or_else(Error::malformed)
}

/// Decodes the value again in other modes if `usual`, the result of the usual mode, is an error or
/// is ambiguous.
#[cold]
fn try_other_modes(
    bytes: &[u8],
    usual: Result<Findings>,
    read: DeserializeFn<'_>,
    echo: &dyn Fn() -> Option<Echo>,
) -> Result<Option<Loss>> {
    let is_final = |error: &Error| error.is_too_deep() || SKIP_FALLBACKS.get();
    if usual.as_ref().map_or_else(is_final, |usual| usual.ambiguity == Ambiguity::None) {
        return usual.map(Findings::skipped_field);
    }
    let echo = echo();
    let is_right = |mode: &ReadMode| {
        echo.and_then(|echo| echo(bytes, Some(*mode)))
            .is_some_and(|again| is_same_value(bytes, &again))
    };
    let all = [
        ReadMode::Usual,
        ReadMode::Readable,
        ReadMode::Compact,
        ReadMode::BareOptions,
        ReadMode::Json,
        ReadMode::JsonBareOptions,
        ReadMode::Bincode,
    ];
    let findings = match (all.into_iter().skip(usual.is_err().into()).find(is_right), usual) {
        (Some(ReadMode::Usual), usual) => return usual.map(Findings::skipped_field),
        (Some(other), _) => return read_in_mode(bytes, other, read).map(Findings::skipped_field),
        (None, Ok(_)) if echo.is_some_and(|echo| usual_mode_loses_options(bytes, echo)) => {
            read_in_mode(bytes, ReadMode::BareOptions, read)?
        }
        // No mode reproduces the input, so the type itself loses data, as with
        // `skip_deserializing`. Keep the usual mode's value, which matched fields by name.
        (None, Ok(usual)) => usual,
        (None, Err(error)) => read_in_mode(bytes, ReadMode::Compact, read)
            .or_else(|_| read_in_mode(bytes, ReadMode::Json, read))
            .map_err(|_| error)?,
    };

    let is_changed = findings.suspicions.needs_echo && echo.is_some();
    match findings.ambiguity {
        Ambiguity::PossiblyRenamed if echo.is_none() => Err(Error::from_message(
            &"the value has a field or variant that the type does not know by that name, and the \
              type has one that may be meant: give them the same name",
        )),
        _ => Ok(findings.skipped_field().or_else(|| is_changed.then_some(Loss::ChangedValue))),
    }
}
