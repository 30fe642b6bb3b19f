//! The encoded arguments of one call: one byte string each, without a heap allocation if they are small; and behind them
//! the call's key, where its result is cached.

use std::any::type_name;
use std::cell::Cell;
use std::fmt;
use std::mem::needs_drop;
use std::sync::Arc;

use allhands_common::caching::CacheKey;
use allhands_common::execution::{Filling, StandIn};
use allhands_common::segment::ARITY_MAX;
use allhands_session::arrays::mention;
use allhands_session::promise::named;
use allhands_store::room::room_for;
use bincode::enc::write::Writer;
use serde::Serialize;

use super::Arg;
use super::once::{self, Once};
use super::{Codec, EncodeError, canonical, encode, encode_bincode, row};

/// Most arguments of a function.
const ARGUMENTS_MAX: usize = 8;

/// Bytes of arguments kept in place: four numbers, or a short string. More would cost each call of a
/// function of one number the copying of it.
const INLINE_BYTES_MAX: usize = 32;

/// An argument of this size is not copied out of the buffer that it was written in: copying it costs
/// more than allocating the next buffer.
const MOVED_BYTES_MIN: usize = 4 << 10;

/// A buffer that grows to this size is copied on its way: there has to be room for a longer argument first.
const ROOM_BYTES_MIN: usize = 1 << 20;

/// What may come behind a long argument without moving it: a few short ones, and the key.
const BEHIND_BYTES: usize = 256;

/// Room that a thread keeps for its next argument.
const ASIDE_BYTES_MAX: usize = 64 << 10;

/// Arguments of a call: their byte strings end to end, and where each ends.
#[derive(Clone)]
pub(crate) struct Arguments {
    buffer: Buffer,
    ends: [u32; ARITY_MAX],
    /// Byte strings: the arguments, and their key if there is one.
    count: u8,
    has_key: bool,
    codec: Codec,
    /// For which of them something stands in, a bit each: they are made of outcomes. In a key: which do not count.
    stand_ins: u8,
    /// Those that are written once for many calls, or when the call is sent; their own byte strings are empty.
    once: Option<Box<[Option<Arc<Once>>; ARGUMENTS_MAX]>>,
}

/// Bytes that move to the heap once they are too many for their place.
#[derive(Clone)]
struct Buffer {
    inline: [u8; INLINE_BYTES_MAX],
    inline_len: u8,
    /// All bytes once they have moved; without an allocation until then.
    heap: Vec<u8>,
}

impl Buffer {
    #[inline]
    fn bytes(&self) -> &[u8] {
        if self.heap.is_empty() { &self.inline[..usize::from(self.inline_len)] } else { &self.heap }
    }

    /// Leaves the first `bytes`, of at least so many.
    fn truncate(&mut self, bytes: usize) {
        if self.heap.is_empty() || bytes == 0 {
            self.inline_len = bytes as u8;
        }
        self.heap.truncate(bytes);
    }

    #[cold]
    fn spill(&mut self, bytes: &[u8]) {
        self.heap.reserve(2 * INLINE_BYTES_MAX + bytes.len());
        self.heap.extend_from_slice(&self.inline[..usize::from(self.inline_len)]);
        self.heap.extend_from_slice(bytes);
    }

    #[inline(always)]
    fn extend(&mut self, bytes: &[u8]) {
        if !self.heap.is_empty() {
            self.heap.extend_from_slice(bytes);
            return;
        }
        let start = usize::from(self.inline_len);
        match self.inline.get_mut(start..start + bytes.len()) {
            Some(place) => {
                place.copy_from_slice(bytes);
                self.inline_len += bytes.len() as u8;
            }
            None => self.spill(bytes),
        }
    }
}

struct InPlace<'a>(&'a mut Buffer);

impl Writer for InPlace<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        self.0.extend(bytes);
        Ok(())
    }
}

thread_local! {
    /// Room for one argument, kept from call to call.
    static ASIDE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Makes room for a row of numbers that take so many bytes, with their number.
fn make_room(aside: &mut Vec<u8>, bytes: usize) {
    if bytes >= ROOM_BYTES_MIN && aside.capacity() < bytes {
        *aside = room_for(size_of::<u64>() + bytes + BEHIND_BYTES);
    }
}

/// Writes `value` into a buffer of its own, then moves it to `buffer`: a short one by copying, a long
/// one as it is.
fn encode_aside<T: Serialize + ?Sized>(
    codec: Codec,
    place: u8,
    value: &T,
    buffer: &mut Buffer,
) -> Result<(), EncodeError> {
    // A value whose `Serialize` makes another call finds the place empty, and brings its own.
    let mut aside = ASIDE.take();
    aside.clear();
    make_room(&mut aside, size_of_val(value));
    mention::during(|| named::during(place, || encode(codec, value, &mut aside)))?;
    if aside.len() >= MOVED_BYTES_MIN && buffer.bytes().is_empty() {
        aside.shrink_to(aside.len() + BEHIND_BYTES);
        buffer.heap = aside;
    } else {
        buffer.extend(&aside);
        if aside.capacity() <= ASIDE_BYTES_MAX {
            ASIDE.set(aside);
        }
    }
    Ok(())
}

impl Arguments {
    /// None yet.
    #[inline(always)]
    pub(crate) const fn new(codec: Codec) -> Self {
        let buffer = Buffer { inline: [0; INLINE_BYTES_MAX], inline_len: 0, heap: Vec::new() };
        let ends = [0; ARITY_MAX];
        Self { buffer, ends, count: 0, has_key: false, codec, stand_ins: 0, once: None }
    }

    /// The only one, which is written already.
    pub(crate) fn written(codec: Codec, bytes: &[u8]) -> Result<Self, EncodeError> {
        let mut arguments = Self::new(codec);
        arguments.buffer.extend(bytes);
        ArgWriter::new(&mut arguments).end_argument::<()>()?;
        Ok(arguments)
    }

    /// None yet, of which what they are is written; a bit is set for each that does not count.
    pub(crate) const fn for_key(ignored: u8) -> Self {
        let mut arguments = Self::new(Codec::Canonical);
        arguments.stand_ins = ignored;
        arguments
    }

    /// What they are, for their key.
    pub(crate) fn canonical(&self) -> &[u8] {
        debug_assert!(self.codec == Codec::Canonical && self.once.is_none());
        self.buffer.bytes()
    }

    /// Sets the key of the call: the last of its strings, empty if it has none.
    pub(crate) fn set_key(&mut self, key: Option<CacheKey>) -> Result<(), EncodeError> {
        if self.has_key {
            self.count -= 1;
            let end = usize::from(self.count).checked_sub(1).map_or(0, |last| self.ends[last]);
            self.buffer.truncate(end as usize);
        }
        self.has_key = true;
        self.buffer.extend(key.as_ref().map_or(&[], |key| &key.0));
        ArgWriter::new(self).end_argument::<CacheKey>()
    }

    /// The key of the call, if it has one.
    pub(crate) fn key(&self) -> Option<CacheKey> {
        let last = self.string(self.count().checked_sub(1).filter(|_| self.has_key)?);
        Some(CacheKey(last.try_into().ok()?))
    }

    /// What they are written in.
    pub(crate) const fn codec(&self) -> Codec {
        self.codec
    }

    /// For which of them something stands in, a bit each.
    #[inline]
    pub(crate) const fn stand_ins(&self) -> u8 {
        self.stand_ins
    }

    /// How many strings there are.
    const fn count(&self) -> usize {
        self.count as usize
    }

    /// How many they are.
    pub(crate) const fn arity(&self) -> usize {
        self.count as usize - self.has_key as usize
    }

    /// One byte string an argument, and the key behind them if there is one: the row of the call.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.count()).map(|place| self.string(place))
    }

    #[inline]
    fn string(&self, place: usize) -> &[u8] {
        if let Some(once) = self.once(place) {
            return once.bytes();
        }
        let start = place.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.buffer.bytes()[start as usize..self.ends[place] as usize]
    }

    /// How long all of them are together, in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        let once = self.once.as_ref().map_or(0, |all| {
            let lengths = all.iter().flatten().map(|once| once.length());
            lengths.sum::<usize>()
        });
        self.buffer.bytes().len() + once
    }

    /// Whether any is not written in its place.
    #[inline]
    pub(crate) const fn has_once(&self) -> bool {
        self.once.is_some()
    }

    /// The argument in this place, if it is written once for many calls, or later.
    #[inline]
    pub(crate) fn once(&self, place: usize) -> Option<&Arc<Once>> {
        self.once.as_ref()?.get(place)?.as_ref()
    }

    /// Where each argument ends, with those before it.
    #[cfg(test)]
    pub(crate) fn ends(&self) -> &[u32] {
        &self.ends[..self.count()]
    }

    /// Calls `run` with the byte strings as a slice of slices, as a function's entry takes them.
    pub(crate) fn with_slices<R>(&self, run: impl FnOnce(&[&[u8]]) -> R) -> R {
        let mut slices = [&[][..]; ARITY_MAX];
        for (slice, bytes) in slices.iter_mut().zip(self.iter()) {
            *slice = bytes;
        }
        run(&slices[..self.arity()])
    }
}

impl fmt::Debug for Arguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Takes the arguments of one call, in order.
#[derive(Debug)]
pub struct ArgWriter<'a> {
    arguments: &'a mut Arguments,
    /// Whether the call is given its arguments as they are, once all are taken, ...
    is_given: bool,
    /// ... and the next one is.
    is_next_given: bool,
}

impl<'a> ArgWriter<'a> {
    pub(crate) const fn new(arguments: &'a mut Arguments) -> Self {
        Self { arguments, is_given: false, is_next_given: false }
    }

    /// One whose caller [`give`](Self::give)s the arguments behind it: a long row of numbers is not written now.
    pub(crate) const fn of_given(arguments: &'a mut Arguments) -> Self {
        Self { arguments, is_given: true, is_next_given: false }
    }

    /// Whether the next argument is handed over, if the others are.
    #[inline(always)]
    pub(crate) const fn next_is_given(&mut self, is_given: bool) {
        self.is_next_given = is_given;
    }

    /// The argument in this `place`, as it is.
    pub(crate) fn give<T: 'static>(&self, place: usize, value: T) {
        if let Some(awaited) = self.arguments.once(place)
            && let Some(row) = row::take(value)
        {
            awaited.give(row);
        }
    }

    /// Arguments taken so far: the place of the next one.
    pub(crate) const fn position(&self) -> u8 {
        self.arguments.count
    }

    /// Takes `value` as the next argument.
    ///
    /// # Errors
    ///
    /// The value refuses to be serialised, the codec cannot represent it, or the arguments of this
    /// call have more than 4 GiB.
    ///
    /// # Panics
    ///
    /// After eight arguments.
    #[inline(always)]
    pub fn put<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), EncodeError> {
        let buffer = &mut self.arguments.buffer;
        // Known when this is compiled, but for slices: numbers and what is made of them go straight
        // into their place; what grows is faster to write in a buffer that does not ask where it is.
        let is_short = !needs_drop::<T>() && size_of_val(value) <= INLINE_BYTES_MAX;
        match self.arguments.codec {
            Codec::Bincode if is_short => encode_bincode(value, InPlace(buffer))?,
            Codec::Canonical => {
                return self.put_canonical(|out| encode(Codec::Canonical, value, out));
            }
            codec => encode_aside(codec, self.arguments.count, value, buffer)?,
        }
        self.end_argument::<T>()
    }

    #[inline]
    fn end_argument<T: ?Sized>(&mut self) -> Result<(), EncodeError> {
        let Ok(end) = u32::try_from(self.arguments.buffer.bytes().len()) else {
            return Err(too_long::<T>());
        };
        self.arguments.ends[usize::from(self.arguments.count)] = end;
        self.arguments.count += 1;
        Ok(())
    }

    /// [`put`](Self::put)s an owned argument; a long array behind an `Arc` is written once, for all calls
    /// that carry it.
    #[inline(always)]
    pub(crate) fn put_owned<T: Arg>(&mut self, value: &T) -> Result<(), EncodeError> {
        // Known when this is compiled: numbers and what is made of them are neither.
        if needs_drop::<T>() && size_of::<T>() <= size_of::<Vec<u8>>() {
            return self.put_long(value);
        }
        self.put(value)
    }

    /// Takes what may be an array, behind an `Arc` or not.
    fn put_long<T: Arg>(&mut self, value: &T) -> Result<(), EncodeError> {
        if size_of::<T>() <= size_of::<Arc<str>>()
            && let Some(once) = once::write(self.arguments.codec, value)?
        {
            return self.put_once(once, value);
        }
        let row = row::bytes_of(value).filter(|(_, bytes)| bytes.len() >= ROOM_BYTES_MIN);
        match (row, self.arguments.codec) {
            (Some((number, bytes)), Codec::Canonical) => {
                return self.put_canonical(|out| canonical::encode_row(number, bytes, out));
            }
            (Some((_, bytes)), Codec::Bincode) if self.is_given && self.is_next_given => {
                return self.put_behind(Arc::new(Once::awaited(row::written_length(bytes))));
            }
            (Some((_, bytes)), Codec::Bincode | Codec::Cbor) => {
                let mut aside = ASIDE.take();
                make_room(&mut aside, bytes.len());
                ASIDE.set(aside);
            }
            (None, _) => {}
        }
        self.put(value)
    }

    /// Takes what the next argument is, which `write` writes, unless it does not count.
    #[cold]
    fn put_canonical(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        if self.arguments.stand_ins & 1 << self.arguments.count != 0 {
            return self.put_ignored();
        }
        let mut aside = ASIDE.take();
        aside.clear();
        write(&mut aside)?;
        self.arguments.buffer.extend(&aside);
        if aside.capacity() <= ASIDE_BYTES_MAX {
            ASIDE.set(aside);
        }
        self.end_argument::<()>()
    }

    fn put_ignored(&mut self) -> Result<(), EncodeError> {
        self.arguments.buffer.extend(&[canonical::IGNORED]);
        self.end_argument::<()>()
    }

    /// Takes what `filling` makes of outcomes as the next argument, in place of its own bytes.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub(crate) fn put_filling(&mut self, filling: Filling) -> Result<(), EncodeError> {
        if self.arguments.codec == Codec::Canonical {
            // A call has no key if another argument is made of outcomes.
            return self.put_ignored();
        }
        self.arguments.stand_ins |= 1 << self.arguments.count;
        self.arguments.buffer.extend(&StandIn::Outcomes(filling).to_bytes());
        self.end_argument::<Filling>()
    }

    /// What the arguments are written in.
    pub(crate) const fn codec(&self) -> Codec {
        self.arguments.codec
    }

    #[cold]
    fn put_once<T: Arg>(&mut self, once: Arc<Once>, value: &T) -> Result<(), EncodeError> {
        if self.arguments.codec == Codec::Canonical {
            return self.put_canonical(|out| once.put_canonical(value, out));
        }
        self.put_behind(once)
    }

    fn put_behind(&mut self, once: Arc<Once>) -> Result<(), EncodeError> {
        let place = usize::from(self.arguments.count);
        // Its place among the byte strings, as an empty one.
        self.put(&())?;
        self.arguments.once.get_or_insert_default()[place] = Some(once);
        Ok(())
    }
}

#[cold]
fn too_long<T: ?Sized>() -> EncodeError {
    EncodeError::new(
        type_name::<T>(),
        "the arguments of one call have more than 4 GiB: send large data once with `Shared`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(codec: Codec) -> Arguments {
        let mut arguments = Arguments::new(codec);
        let mut writer = ArgWriter::new(&mut arguments);
        writer.put(&7u64).unwrap();
        writer.put(&()).unwrap();
        writer.put("abc").unwrap();
        arguments
    }

    #[test]
    fn one_byte_string_an_argument() {
        let arguments = written(Codec::Bincode);
        assert_eq!(arguments.ends(), [8, 8, 19]);
        let strings: Vec<&[u8]> = arguments.iter().collect();
        assert_eq!(strings, [&[7, 0, 0, 0, 0, 0, 0, 0][..], &[], b"\x03\0\0\0\0\0\0\0abc"]);
        assert!(arguments.with_slices(|slices| slices == strings));
        assert!(arguments.buffer.heap.is_empty(), "19 bytes fit in place");
    }

    #[test]
    fn thirty_two_bytes_stay_in_place_and_more_do_not() {
        for numbers in 0..=8u64 {
            let mut arguments = Arguments::new(Codec::Bincode);
            let mut writer = ArgWriter::new(&mut arguments);
            (0..numbers).for_each(|number| writer.put(&number).unwrap());
            assert_eq!(arguments.buffer.heap.is_empty(), numbers <= 4, "{numbers}");
            let read: Vec<u64> = arguments
                .iter()
                .map(|bytes| u64::from_le_bytes(bytes.try_into().unwrap()))
                .collect();
            assert_eq!(read, (0..numbers).collect::<Vec<_>>());
        }
    }

    #[test]
    fn long_and_short_arguments_follow_each_other() {
        let long: Vec<u32> = (0..5_000).collect();
        for codec in [Codec::Bincode, Codec::Cbor] {
            let mut arguments = Arguments::new(codec);
            let mut writer = ArgWriter::new(&mut arguments);
            writer.put(&long).unwrap();
            writer.put("short").unwrap();
            writer.put(&7u8).unwrap();
            writer.put(&long[..]).unwrap();
            let read: Vec<&[u8]> = arguments.iter().collect();
            assert_eq!(crate::payload::decode(codec, read[0]), Ok(long.clone()));
            assert_eq!(crate::payload::decode(codec, read[1]), Ok("short".to_owned()));
            assert_eq!(crate::payload::decode(codec, read[2]), Ok(7u8));
            assert_eq!(crate::payload::decode(codec, read[3]), Ok(long.clone()));
        }
    }

    #[test]
    fn cbor_has_the_same_shape() {
        let arguments = written(Codec::Cbor);
        let strings: Vec<&[u8]> = arguments.iter().collect();
        assert_eq!(strings, [&[7][..], &[0xf6], b"\x63abc"]);
    }
}
