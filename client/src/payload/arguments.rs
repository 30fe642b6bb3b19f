//! The encoded arguments of one call: one byte string each, followed by the cache key if the call
//! is cached. Small arguments need no heap allocation.

use std::any::{Any, type_name};
use std::cell::Cell;
use std::fmt;
use std::mem::needs_drop;
use std::sync::Arc;

use allhands_calls::arrays::handles;
use allhands_calls::platform::allocate_buffer;
use allhands_calls::promise::referenced;
use allhands_common::caching::CacheKey;
use allhands_common::execution::{ArgumentRecipe, StandIn};
use allhands_common::segment::ARITY_MAX;
use serde::Serialize;

use super::Arg;
use super::arc_cache::{self, LargeArgument};
use super::described::rows::{self, NumberRow};
use super::{Codec, EncodeError, EncodeFn, canonical, encoder, locks};

/// The most arguments that a function may have.
const ARGUMENTS_MAX: usize = 8;

/// The size of the inline buffer, which fits seven numbers, a short string or a small struct. The
/// whole buffer is copied whenever a call is moved, so a larger one would slow down even the
/// smallest calls.
const INLINE_BYTES_MAX: usize = 64;

/// From this size on, the call takes over the scratch buffer instead of copying the argument out of
/// it. Allocating a new scratch buffer is then cheaper than the copy.
const TAKE_SCRATCH_BYTES_MIN: usize = 4 << 10;

/// From this size on, an argument's buffer is allocated at its full size in advance, to avoid the
/// copies that growing would cause.
const PREALLOCATE_BYTES_MIN: usize = 1 << 20;

/// Spare capacity after a large argument, so that a few small arguments and the cache key fit
/// without a reallocation.
const SPARE_CAPACITY_BYTES: usize = 256;

/// The largest scratch buffer that a thread keeps for its next argument.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// The arguments of a call: their byte strings concatenated, and the offset at which each ends.
#[derive(Clone)]
pub(crate) struct Arguments {
    buffer: SmallBuffer,
    end_offsets: [u32; ARITY_MAX],
    /// The number of byte strings: the arguments, and the key if there is one.
    string_count: u8,
    has_cache_key: bool,
    codec: Codec,
    /// A bit for each argument that is a placeholder for the outcomes of executions. In canonical
    /// form, the bits mark ignored arguments instead.
    stand_in_mask: u8,
    /// Large arguments that are held outside `buffer`, because many calls share their encoding, or
    /// because they are encoded only when the call is sent. Each has an empty string in `buffer`.
    large_arguments: Option<Box<[Option<Arc<LargeArgument>>; ARGUMENTS_MAX]>>,
}

/// A byte buffer that starts inline, and moves to the heap when it grows too large.
#[derive(Clone)]
struct SmallBuffer {
    inline: [u8; INLINE_BYTES_MAX],
    inline_len: u8,
    /// Holds all bytes once they have outgrown `inline`. Until then it is empty, and has no
    /// allocation.
    heap: Vec<u8>,
}

impl SmallBuffer {
    #[inline]
    fn bytes(&self) -> &[u8] {
        if self.heap.is_empty() { &self.inline[..usize::from(self.inline_len)] } else { &self.heap }
    }

    /// Keeps the first `bytes` bytes. The buffer must have at least that many.
    fn truncate(&mut self, bytes: usize) {
        if self.heap.is_empty() || bytes == 0 {
            self.inline_len = bytes as u8;
        }
        self.heap.truncate(bytes);
    }

    #[cold]
    fn spill_to_heap(&mut self, bytes: &[u8]) {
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
            None => self.spill_to_heap(bytes),
        }
    }
}

thread_local! {
    /// A scratch buffer for one argument, reused from call to call.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Allocates the buffer in advance for a large array of `bytes` bytes and its length prefix.
fn preallocate(scratch: &mut Vec<u8>, bytes: usize) {
    if bytes >= PREALLOCATE_BYTES_MIN && scratch.capacity() < bytes {
        *scratch = allocate_buffer(size_of::<u64>() + bytes + SPARE_CAPACITY_BYTES);
    }
}

/// Encodes a value of `size` bytes into the scratch buffer, then appends it to `buffer`. A large
/// first argument is moved, not copied.
fn encode_in_scratch(
    codec: Codec,
    place: u8,
    encode: EncodeFn<'_>,
    size: usize,
    buffer: &mut SmallBuffer,
) -> Result<(), EncodeError> {
    // A user's `Serialize` may build another call. That nested call finds `SCRATCH` empty, and
    // allocates its own buffer.
    let mut scratch = SCRATCH.take();
    scratch.clear();
    preallocate(&mut scratch, size);
    handles::recording(|| referenced::recording(place, || encode(codec, &mut scratch)))?;
    locks::refuse_shared(encode)?;

    if scratch.len() >= TAKE_SCRATCH_BYTES_MIN && buffer.bytes().is_empty() {
        scratch.shrink_to(scratch.len() + SPARE_CAPACITY_BYTES);
        buffer.heap = scratch;
    } else {
        buffer.extend(&scratch);
        if scratch.capacity() <= SCRATCH_BYTES_MAX {
            SCRATCH.set(scratch);
        }
    }
    Ok(())
}

impl Arguments {
    /// An empty list.
    #[inline(always)]
    pub(crate) const fn new(codec: Codec) -> Self {
        let buffer = SmallBuffer { inline: [0; INLINE_BYTES_MAX], inline_len: 0, heap: Vec::new() };
        let end_offsets = [0; ARITY_MAX];
        Self {
            buffer,
            end_offsets,
            string_count: 0,
            has_cache_key: false,
            codec,
            stand_in_mask: 0,
            large_arguments: None,
        }
    }

    /// A list of one argument that is already encoded.
    pub(crate) fn from_encoded(codec: Codec, bytes: &[u8]) -> Result<Self, EncodeError> {
        let mut arguments = Self::new(codec);
        ArgWriter::new(&mut arguments).put_bytes(bytes)?;
        Ok(arguments)
    }

    /// An empty list that collects the canonical form of arguments, for a cache key. `ignored` has
    /// a bit for each argument that is left out of the key.
    pub(crate) const fn for_cache_key(ignored: u8) -> Self {
        let mut arguments = Self::new(Codec::Canonical);
        arguments.stand_in_mask = ignored;
        arguments
    }

    /// The canonical form of all arguments, from which the key is computed.
    pub(crate) fn canonical_bytes(&self) -> &[u8] {
        debug_assert!(self.codec == Codec::Canonical && self.large_arguments.is_none());
        self.buffer.bytes()
    }

    /// Sets the cache key, which is the last byte string. `None` is stored as an empty string.
    pub(crate) fn set_cache_key(&mut self, key: Option<CacheKey>) -> Result<(), EncodeError> {
        if self.has_cache_key {
            self.string_count -= 1;
            let end = usize::from(self.string_count)
                .checked_sub(1)
                .map_or(0, |last| self.end_offsets[last]);
            self.buffer.truncate(end as usize);
        }
        self.has_cache_key = true;
        self.buffer.extend(key.as_ref().map_or(&[], |key| &key.0));
        ArgWriter::new(self).end_argument(type_name::<CacheKey>())
    }

    /// Whether the last byte string is a cache key, which may be empty.
    #[inline]
    pub(crate) const fn has_cache_key(&self) -> bool {
        self.has_cache_key
    }

    /// The call's cache key. `None` if the call is not cached, or its key is empty.
    pub(crate) fn cache_key(&self) -> Option<CacheKey> {
        let last =
            self.string_at(self.string_count().checked_sub(1).filter(|_| self.has_cache_key)?);
        Some(CacheKey(last.try_into().ok()?))
    }

    pub(crate) const fn codec(&self) -> Codec {
        self.codec
    }

    /// A bit for each argument that is a stand-in: a placeholder for the outcomes of other tasks.
    #[inline]
    pub(crate) const fn stand_in_mask(&self) -> u8 {
        self.stand_in_mask
    }

    /// The number of byte strings, including the key.
    const fn string_count(&self) -> usize {
        self.string_count as usize
    }

    /// The number of arguments, without the key.
    pub(crate) const fn arity(&self) -> usize {
        self.string_count as usize - self.has_cache_key as usize
    }

    /// Yields the byte strings as they are sent: one for each argument, then the cache key if there
    /// is one.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.string_count()).map(|place| self.string_at(place))
    }

    /// The byte string at index `place`.
    #[inline]
    pub(crate) fn string_at(&self, place: usize) -> &[u8] {
        if let Some(external) = self.large_argument(place) {
            return external.encoded();
        }
        let start = place.checked_sub(1).map_or(0, |before| self.end_offsets[before]);
        &self.buffer.bytes()[start as usize..self.end_offsets[place] as usize]
    }

    /// The total length of all byte strings.
    #[inline]
    pub(crate) fn total_bytes(&self) -> usize {
        let external = self.large_arguments.as_ref().map_or(0, |all| {
            let lengths = all.iter().flatten().map(|external| external.encoded_len());
            lengths.sum::<usize>()
        });
        self.buffer.bytes().len() + external
    }

    /// Whether any argument is stored outside the buffer.
    #[inline]
    pub(crate) const fn has_large_arguments(&self) -> bool {
        self.large_arguments.is_some()
    }

    /// The argument at index `place`, if it is stored outside the buffer.
    #[inline]
    pub(crate) fn large_argument(&self, place: usize) -> Option<&Arc<LargeArgument>> {
        self.large_arguments.as_ref()?.get(place)?.as_ref()
    }

    /// Calls `run` with the encoded arguments as a slice of byte slices, without the cache key.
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

/// Encodes the arguments of one call, in order.
#[derive(Debug)]
pub struct ArgWriter<'a> {
    arguments: &'a mut Arguments,
    /// Whether the encoding of large arguments may be postponed, because the caller will move them
    /// into the call afterwards.
    is_moved: bool,
    /// Whether the next argument is owned, and so can be moved into the call.
    is_next_moved: bool,
}

impl<'a> ArgWriter<'a> {
    pub(crate) const fn new(arguments: &'a mut Arguments) -> Self {
        Self { arguments, is_moved: false, is_next_moved: false }
    }

    /// A writer that postpones the encoding of large vectors of numbers. The caller must pass them
    /// to [`move_in`](Self::move_in) afterwards.
    pub(crate) const fn with_deferred_encoding(arguments: &'a mut Arguments) -> Self {
        Self { arguments, is_moved: true, is_next_moved: false }
    }

    /// Sets whether the next argument can be moved into the call.
    #[inline(always)]
    pub(crate) const fn set_next_moved(&mut self, is_moved: bool) {
        self.is_next_moved = is_moved;
    }

    /// Moves `value` into the call, if the encoding of argument `place` was postponed.
    pub(crate) fn move_in<T: 'static>(&self, place: usize, mut value: T) {
        if let Some(deferred) = self.arguments.large_argument(place) {
            deferred.fill(&mut value);
        }
    }

    /// Appends an argument that is already encoded.
    #[inline]
    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.arguments.buffer.extend(bytes);
        self.end_argument(type_name::<[u8]>())
    }

    /// The index of the next argument.
    pub(crate) const fn position(&self) -> u8 {
        self.arguments.string_count
    }

    /// Encodes `value` as the next argument.
    ///
    /// # Errors
    ///
    /// The value refuses to be serialised, is nested too deeply, or the arguments of this call have
    /// more than 4 GiB.
    ///
    /// # Panics
    ///
    /// The call already has eight arguments.
    #[inline(always)]
    pub fn put<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), EncodeError> {
        self.put_encoded(&encoder(value), size_of_val(value), type_name::<T>())
    }

    pub(crate) fn put_encoded(
        &mut self,
        encode: EncodeFn<'_>,
        size: usize,
        type_name: &'static str,
    ) -> Result<(), EncodeError> {
        let Arguments { codec, string_count, buffer, .. } = &mut *self.arguments;
        if *codec == Codec::Canonical {
            return self.put_canonical(|out| encode(Codec::Canonical, out));
        }
        encode_in_scratch(*codec, *string_count, encode, size, buffer)?;
        self.end_argument(type_name)
    }

    #[inline]
    fn end_argument(&mut self, type_name: &'static str) -> Result<(), EncodeError> {
        let Ok(end) = u32::try_from(self.arguments.buffer.bytes().len()) else {
            return Err(too_large_error(type_name));
        };
        self.arguments.end_offsets[usize::from(self.arguments.string_count)] = end;
        self.arguments.string_count += 1;
        Ok(())
    }

    /// Like [`put`](Self::put), for an owned argument. A large array behind an `Arc` is encoded
    /// once, for all calls that carry it.
    #[inline(always)]
    pub(crate) fn put_owned<T: Arg>(&mut self, value: &T) -> Result<(), EncodeError> {
        // This compile-time test rules out most types that cannot be a `Vec` or an `Arc`.
        if const { needs_drop::<T>() && size_of::<T>() <= size_of::<Vec<u8>>() } {
            self.put_maybe_large(value, &encoder(value), type_name::<T>())
        } else if self.arguments.codec == Codec::Described
            && rows::write_number(value, |bytes| self.arguments.buffer.extend(bytes))
        {
            self.end_argument(type_name::<T>())
        } else {
            self.put(value)
        }
    }

    /// Encodes a value that may be a large array, behind an `Arc` or not.
    fn put_maybe_large(
        &mut self,
        value: &dyn Any,
        encode: EncodeFn<'_>,
        type_name: &'static str,
    ) -> Result<(), EncodeError> {
        if size_of_val(value) <= size_of::<Arc<str>>()
            && let Some(external) = arc_cache::get_or_encode(self.arguments.codec, value, encode)?
        {
            return self.put_arc(external, encode);
        }
        let row = NumberRow::from_any(value).filter(|row| row.bytes.len() >= PREALLOCATE_BYTES_MIN);
        match (row, self.arguments.codec) {
            (Some(row), Codec::Canonical) => {
                return self.put_canonical(|out| {
                    canonical::encode_number_array(row.number, row.bytes, out)
                });
            }
            (Some(row), Codec::Described) if self.is_moved && self.is_next_moved => {
                return self.put_large_argument(Arc::new(LargeArgument::placeholder(
                    row.encoded_length(),
                )));
            }
            _ => {}
        }
        self.put_encoded(encode, row.map_or(0, |row| row.bytes.len()), type_name)
    }

    /// Appends the next argument's canonical form, which `write` produces, unless the argument is
    /// ignored.
    #[cold]
    fn put_canonical(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        if self.arguments.stand_in_mask & 1 << self.arguments.string_count != 0 {
            return self.put_ignored();
        }
        let mut scratch = SCRATCH.take();
        scratch.clear();
        write(&mut scratch)?;
        self.arguments.buffer.extend(&scratch);
        if scratch.capacity() <= SCRATCH_BYTES_MAX {
            SCRATCH.set(scratch);
        }
        self.end_argument(type_name::<()>())
    }

    fn put_ignored(&mut self) -> Result<(), EncodeError> {
        self.arguments.buffer.extend(&[canonical::IGNORED_ARGUMENT_TAG]);
        self.end_argument(type_name::<()>())
    }

    /// Appends a placeholder as the next argument. `filling` tells the executor how to build the
    /// real argument from the outcomes of other tasks.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub(crate) fn put_stand_in(&mut self, filling: ArgumentRecipe) -> Result<(), EncodeError> {
        if self.arguments.codec == Codec::Canonical {
            // The cache must be ignoring this argument. Otherwise a call that depends on other
            // tasks' outcomes would get no key at all.
            return self.put_ignored();
        }
        self.arguments.stand_in_mask |= 1 << self.arguments.string_count;
        self.arguments.buffer.extend(&StandIn::Outcomes(filling).to_bytes());
        self.end_argument(type_name::<ArgumentRecipe>())
    }

    #[cold]
    fn put_arc(
        &mut self,
        external: Arc<LargeArgument>,
        encode: EncodeFn<'_>,
    ) -> Result<(), EncodeError> {
        if self.arguments.codec == Codec::Canonical {
            return self.put_canonical(|out| external.put_canonical(encode, out));
        }
        self.put_large_argument(external)
    }

    fn put_large_argument(&mut self, external: Arc<LargeArgument>) -> Result<(), EncodeError> {
        let place = usize::from(self.arguments.string_count);
        // An empty string holds the argument's position in the buffer.
        self.put_bytes(&[])?;
        self.arguments.large_arguments.get_or_insert_default()[place] = Some(external);
        Ok(())
    }
}

#[cold]
fn too_large_error(type_name: &'static str) -> EncodeError {
    EncodeError::new(
        type_name,
        &"the arguments of one call have more than 4 GiB: send large data once with `put`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::decode;

    #[test]
    fn seven_numbers_need_no_heap_allocation() {
        for numbers in 0..=8u64 {
            let mut arguments = Arguments::new(Codec::Described);
            let mut writer = ArgWriter::new(&mut arguments);
            for number in 0..numbers {
                writer.put_owned(&number).unwrap();
            }
            assert_eq!(arguments.buffer.heap.is_empty(), numbers <= 7, "{numbers}");
            let read =
                arguments.iter().map(|bytes| decode::<u64>(Codec::Described, bytes).unwrap());
            assert_eq!(read.collect::<Vec<_>>(), (0..numbers).collect::<Vec<_>>());
        }
    }

    #[test]
    fn large_and_small_arguments_can_be_mixed() {
        let large: Vec<u32> = (0..5_000).collect();
        let codec = Codec::Described;
        let mut arguments = Arguments::new(codec);
        let mut writer = ArgWriter::new(&mut arguments);
        writer.put(&large).unwrap();
        writer.put("short").unwrap();
        writer.put(&7u8).unwrap();
        writer.put(&large[..]).unwrap();
        let read: Vec<&[u8]> = arguments.iter().collect();
        assert!(arguments.with_slices(|slices| slices == read));
        assert_eq!(decode(codec, read[0]), Ok(large.clone()));
        assert_eq!(decode(codec, read[1]), Ok("short".to_owned()));
        assert_eq!(decode(codec, read[2]), Ok(7u8));
        assert_eq!(decode(codec, read[3]), Ok(large));
    }

    #[test]
    fn postponed_vector_has_the_bytes_and_the_length_of_any_other() {
        let vector = vec![1.5f64; PREALLOCATE_BYTES_MIN / 8];
        let [mut plain, mut postponed] = [const { Arguments::new(Codec::Described) }; 2];
        ArgWriter::new(&mut plain).put_owned(&vector).unwrap();
        let mut writer = ArgWriter::with_deferred_encoding(&mut postponed);
        writer.set_next_moved(true);
        writer.put_owned(&vector).unwrap();
        writer.move_in(0, vector);
        assert!(postponed.has_large_arguments() && postponed.total_bytes() == plain.total_bytes());
        assert!(postponed.iter().eq(plain.iter()));
    }
}
