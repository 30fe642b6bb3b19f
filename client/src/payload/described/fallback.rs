//! Decides how a value is read.
//!
//! For nearly all types there is one way. But a `Deserialize` need not mirror its `Serialize`: it may know a field by another
//! name, take only a map, or have a compact form that loses something. Such a type works with serde_json, or with bincode. So
//! if the usual reading fails or meets a doubt, their ways are tried as well. The one counts whose value is written as the same
//! bytes again: its *echo*.

use std::any::TypeId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::compare::is_same;
use super::depth::{self, Levels};
use super::error::{Error, Result};
use super::parse::{Parser, Part};
use super::positional::Positional;
use super::read::{Doubt, Reader};
use super::transcode::to_bincode;
use super::write::encode;

/// A way to read a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// By names. Of two forms, serde's buffers get the readable one, and all others the compact one.
    Usual,
    /// The same, but all get the compact form.
    Compact,
    /// The same, but all get the readable form.
    Readable,
    /// As serde_json would: structs as maps, in the readable form, with one kind of nothing.
    Json,
    /// By bincode, so by places.
    Bincode,
}

/// Reads a value of some type, and encodes it again. `None` if either fails.
pub(crate) type Echo = fn(&[u8], Option<Reading>) -> Option<Vec<u8>>;

/// The [`Echo`] of `T`. Without a `reading`, the value is read as [`decode`] does.
pub(crate) fn echo<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    reading: Option<Reading>,
) -> Option<Vec<u8>> {
    let (mut value, mut again) = (None, Vec::new());
    let read = &mut |reader: Source<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    match reading {
        Some(reading) => read_as(bytes, reading, read).map(drop),
        None => decode_with(bytes, read, &|| Some(echo::<T>)),
    }
    .ok()?;
    encode(&value?, &mut again).ok().map(|()| again)
}

/// Whether the compact form of a value of the type of `echo` lacks something, as that of a `SocketAddrV6` lacks its scope.
pub(crate) fn has_more_than_its_compact_form(bytes: &[u8], echo: Echo) -> bool {
    let mut has_two_forms = false;
    _ = depth::enough(&mut |levels| {
        let mut parser = Parser::new(bytes, levels);
        let tag = parser.tag()?;
        parser.walk(tag, &mut |part| has_two_forms |= matches!(part, Part::TwoForms))
    });
    has_two_forms
        && !echo(bytes, Some(Reading::Compact)).is_some_and(|again| is_same(bytes, &again))
}

/// The echoes of the result types of this process's functions. Those who read a result need not be able to write it.
static ECHOES: Mutex<BTreeMap<TypeId, Echo>> = Mutex::new(BTreeMap::new());

/// Makes the echo of the type `of` known to [`decode`].
pub(crate) fn note_echo(of: TypeId, echo: Echo) {
    ECHOES.lock().unwrap_or_else(PoisonError::into_inner).insert(of, echo);
}

fn noted_echo(of: TypeId) -> Option<Echo> {
    ECHOES.lock().unwrap_or_else(PoisonError::into_inner).get(&of).copied()
}

thread_local! {
    static HAS_GIVEN_UP: Cell<bool> = const { Cell::new(false) };
}

/// Says that the value which this thread reads fails for a cause outside its bytes, so that no other reading is tried.
pub(crate) fn give_up() {
    HAS_GIVEN_UP.set(true);
}

/// Reads one value, which must take all of `bytes`. `echo` is that of `T`, if the caller has it.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8], echo: Option<Echo>) -> Result<T> {
    let mut value = None;
    let read = &mut |reader: Source<'_, '_>| reader.read::<T>().map(|read| value = Some(read));
    decode_with(bytes, read, &|| echo.or_else(|| noted_echo(typeid::of::<T>())))?;
    value.ok_or_else(Error::damaged)
}

/// What a value is read from.
enum Source<'a, 'de> {
    Reader(&'a mut Reader<'de>),
    Bincode(&'a mut Positional<'de>),
}

impl Source<'_, '_> {
    #[inline]
    fn read<T: DeserializeOwned>(self) -> Result<T> {
        match self {
            Self::Reader(reader) => reader.value(std::marker::PhantomData),
            Self::Bincode(reader) => T::deserialize(reader),
        }
    }
}

/// Reads a value, and keeps it where its caller finds it. The code that takes this is compiled once, and not for each type.
type Read<'a> = &'a mut dyn FnMut(Source<'_, '_>) -> Result<()>;

#[inline]
fn decode_with(bytes: &[u8], read: Read<'_>, echo: &dyn Fn() -> Option<Echo>) -> Result<()> {
    HAS_GIVEN_UP.set(false);
    match attempt(bytes, Reading::Usual, Levels::SHALLOW, read) {
        Ok(Doubt::None) => Ok(()),
        Err(error) if error.is_too_deep() => {
            let usual = read_as(bytes, Reading::Usual, read);
            settle(bytes, usual, read, echo)
        }
        usual => settle(bytes, usual, read, echo),
    }
}

#[inline]
fn attempt(bytes: &[u8], reading: Reading, levels: Levels, read: Read<'_>) -> Result<Doubt> {
    if reading == Reading::Bincode {
        let in_bincode = to_bincode(bytes, levels)?;
        let mut reader = Positional::new(&in_bincode, levels, bytes.len());
        let done = read(Source::Bincode(&mut reader));
        return reader.finish(done).map(|()| Doubt::None);
    }
    let mut reader = Reader::new(bytes, levels, reading);
    let done = read(Source::Reader(&mut reader));
    reader.finish(done)
}

#[cold]
fn read_as(bytes: &[u8], reading: Reading, read: Read<'_>) -> Result<Doubt> {
    let mut doubt = Doubt::None;
    depth::enough(&mut |levels| attempt(bytes, reading, levels, read).map(|met| doubt = met))?;
    Ok(doubt)
}

/// Reads the value again, unless the `usual` reading was the right one.
#[cold]
fn settle(
    bytes: &[u8],
    usual: Result<Doubt>,
    read: Read<'_>,
    echo: &dyn Fn() -> Option<Echo>,
) -> Result<()> {
    let is_final = |error: &Error| error.is_too_deep() || HAS_GIVEN_UP.get();
    if usual.as_ref().map_or_else(is_final, |doubt| *doubt == Doubt::None) {
        return usual.map(drop);
    }
    let echo = echo();
    let is_right = |reading: &Reading| {
        echo.and_then(|echo| echo(bytes, Some(*reading)))
            .is_some_and(|again| is_same(bytes, &again))
    };
    let all =
        [Reading::Usual, Reading::Readable, Reading::Compact, Reading::Json, Reading::Bincode];
    let doubt = match (all.into_iter().skip(usual.is_err().into()).find(is_right), usual) {
        (Some(Reading::Usual), _) => return Ok(()),
        (Some(other), _) => return read_as(bytes, other, read).map(drop),
        // The type itself loses something, as with `skip_deserializing`. Names are the safe way then.
        (None, Ok(doubt)) => doubt,
        (None, Err(error)) => read_as(bytes, Reading::Compact, read)
            .or_else(|_| read_as(bytes, Reading::Json, read))
            .map_err(|_| error)?,
    };
    match doubt {
        Doubt::Renamed if echo.is_none() => Err(Error::of(
            &"the value has a field or variant that the type does not know by that name, and the \
              type has one that may be meant: give them the same name",
        )),
        _ => Ok(()),
    }
}
