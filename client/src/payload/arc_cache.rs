//! Large values behind an [`Arc`] are encoded once and decoded once, however many calls carry them.
//!
//! This applies only to arrays of numbers and to strings, which can be large and cannot change
//! while the `Arc` is held. This module also holds a large [vector of numbers](rows) that was moved
//! into a call, until the vector is encoded.

use std::any::{Any, TypeId};
use std::sync::{Arc, OnceLock, Weak};

use allhands_calls::arrays::mapping::StoredBlob;
use allhands_calls::arrays::task::content_of_argument;
use allhands_calls::platform::allocate_buffer;
use allhands_common::blob::Content;
use allhands_common::id::ClusterId;
use allhands_portable::sync::Mutex;

use super::described::rows::{self, NumberRow};
use super::{Arg, Codec, DecodeError, EncodeError, EncodeFn, decode_argument};

/// Values below this size are encoded each time, because that is as fast as finding them in the
/// cache.
const CACHED_BYTES_MIN: usize = 64 << 10;

/// How many recently decoded values an executor keeps.
const DECODED_CACHE_CAPACITY: usize = 4;

/// A large argument, with its encoded, canonical and stored forms.
pub(crate) struct LargeArgument {
    encoded: OnceLock<Vec<u8>>,
    /// The encoded length, known even before encoding.
    encoded_len: usize,
    /// The canonical form, once a cache key has needed it.
    canonical_form: OnceLock<Vec<u8>>,
    /// The hash of the encoded value. It is computed when a named run first needs it for a cache
    /// key.
    digest: OnceLock<[u8; 32]>,
    /// The blob that holds the encoded value, while that blob is in use.
    stored_blob: Mutex<Option<Weak<StoredBlob>>>,
    value: OnceLock<OriginalValue>,
}

/// The argument as the user passed it, before encoding.
enum OriginalValue {
    /// A clone of the `Arc`. It keeps the address from being reused for another value.
    Arc(#[expect(dead_code, reason = "it is held")] Box<dyn Any + Send + Sync>),
    /// A vector of numbers that was moved here. It is encoded when its call is sent.
    MovedVector(Box<dyn Any + Send + Sync>),
}

impl LargeArgument {
    /// A placeholder for a vector whose encoding will have `encoded_len` bytes.
    pub(super) fn placeholder(encoded_len: usize) -> Self {
        let encoded = OnceLock::new();
        let canonical_form = OnceLock::new();
        let digest = OnceLock::new();
        Self {
            encoded,
            encoded_len,
            canonical_form,
            digest,
            stored_blob: Mutex::default(),
            value: OnceLock::new(),
        }
    }

    /// Fills the placeholder with the numbers of `vector`.
    pub(super) fn fill(&self, vector: &mut dyn Any) {
        if let Some(row) = rows::take_number_vec(vector) {
            _ = self.value.set(OriginalValue::MovedVector(row));
        }
    }

    /// Returns the encoded value. A moved vector is encoded on the first call.
    pub(crate) fn encoded(&self) -> &[u8] {
        self.encoded.get_or_init(|| {
            let row = match self.value.get() {
                Some(OriginalValue::MovedVector(vector)) => NumberRow::from_any(&**vector),
                Some(OriginalValue::Arc(_)) | None => None,
            };
            debug_assert!(row.is_some(), "what is not written is here");
            row.map(NumberRow::encoded).unwrap_or_default()
        })
    }

    /// The hash of the encoded value. Equal values have equal hashes, because numbers and strings
    /// have only one encoding.
    pub(crate) fn digest(&self) -> &[u8; 32] {
        self.digest.get_or_init(|| blake3::hash(self.encoded()).into())
    }

    /// Whether the value is behind an `Arc`, and so may be in many calls.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.value.get(), Some(OriginalValue::Arc(_)))
    }

    /// The encoded length.
    pub(super) const fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// Appends the canonical form to `out`. The first call computes it.
    pub(super) fn put_canonical(
        &self,
        encode: EncodeFn<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        if self.canonical_form.get().is_none() {
            let mut canonical = Vec::new();
            encode(Codec::Canonical, &mut canonical)?;
            // Another thread may have set the same bytes already.
            _ = self.canonical_form.set(canonical);
        }
        out.extend_from_slice(self.canonical_form.get().map_or(&[], Vec::as_slice));
        Ok(())
    }

    /// Returns the blob that holds the value on `cluster`, and whether the blob is new. Calls
    /// `store` to create the blob if it does not exist.
    pub(crate) fn get_or_store<E>(
        &self,
        cluster: ClusterId,
        store: impl FnOnce(&[u8]) -> Result<Arc<StoredBlob>, E>,
    ) -> Result<(Arc<StoredBlob>, bool), E> {
        let mut stored = self.stored_blob.lock();
        if let Some(existing) = stored.as_ref().and_then(Weak::upgrade)
            && existing.cluster() == cluster
        {
            return Ok((existing, false));
        }
        let new = store(self.encoded())?;
        *stored = Some(Arc::downgrade(&new));
        Ok((new, true))
    }
}

impl std::fmt::Debug for LargeArgument {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Once({} bytes)", self.encoded_len)
    }
}

/// An `Arc` that holds an array of numbers or a string, so that its encoding can be cached.
struct Recognised {
    address: usize,
    bytes: usize,
    clone: Box<dyn Any + Send + Sync>,
}

fn as_cacheable_arc(value: &dyn Any) -> Option<Recognised> {
    let kind = value.type_id();
    macro_rules! arcs {
        ($value:ident: $($arc:ty),*) => {$(
            if kind == TypeId::of::<$arc>() {
                let arc = $value.downcast_ref::<$arc>()?;
                let address = Arc::as_ptr(arc).cast::<()>().addr();
                let bytes = size_of_val(&arc[..]);
                return Some(Recognised { address, bytes, clone: Box::new(Arc::clone(arc)) });
            }
        )*};
    }
    macro_rules! arrays {
        ($value:ident: $($element:ty),*) => {$(
            arcs!($value: Arc<Vec<$element>>, Arc<[$element]>);
        )*};
    }
    arrays!(value: u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize, f32, f64, bool, char);
    arcs!(value: Arc<String>, Arc<str>);
    None
}

/// The identity of an encoded value: its `Arc`'s address and type, and the codec.
type EncodingKey = (usize, TypeId, Codec);

/// The cache of encodings. An entry is usable for as long as some call holds its argument.
static ENCODED_CACHE: Mutex<Vec<(EncodingKey, Weak<LargeArgument>)>> = Mutex::new(Vec::new());

/// Returns the shared encoding of `value`, and creates it if needed. Returns `None` if the value is
/// small or is not a supported `Arc`. With the canonical codec, nothing is created, and an existing
/// entry of any codec is returned.
pub(super) fn get_or_encode(
    codec: Codec,
    value: &dyn Any,
    encode: EncodeFn<'_>,
) -> Result<Option<Arc<LargeArgument>>, EncodeError> {
    let Some(recognised) =
        as_cacheable_arc(value).filter(|recognised| recognised.bytes >= CACHED_BYTES_MIN)
    else {
        return Ok(None);
    };
    let key = (recognised.address, value.type_id(), codec);
    let mut written = ENCODED_CACHE.lock();
    written.retain(|(_, argument)| argument.strong_count() > 0);
    let is_for_key = codec == Codec::Canonical;
    let matches_key =
        |other: &EncodingKey| *other == key || is_for_key && (other.0, other.1) == (key.0, key.1);
    let found = written.iter().find(|(other, _)| matches_key(other));
    if let Some(argument) = found.and_then(|(_, argument)| argument.upgrade()) {
        return Ok(Some(argument));
    }
    drop(written);
    if is_for_key {
        return Ok(None);
    }
    let mut bytes = allocate_buffer(recognised.bytes + 16);
    encode(codec, &mut bytes)?;
    let encoded_len = bytes.len();
    let canonical_form = OnceLock::new();
    let stored_blob = Mutex::default();
    let value = OriginalValue::Arc(recognised.clone).into();
    let argument = Arc::new(LargeArgument {
        encoded: bytes.into(),
        encoded_len,
        canonical_form,
        digest: OnceLock::new(),
        stored_blob,
        value,
    });
    let mut written = ENCODED_CACHE.lock();
    written.push((key, Arc::downgrade(&argument)));
    Ok(Some(argument))
}

/// A decoded value, and the id of the blob that it was decoded from.
struct DecodedValue {
    content: Content,
    codec: Codec,
    value: Box<dyn Any + Send + Sync>,
}

impl DecodedValue {
    fn matches(&self, content: Content, codec: Codec, kind: TypeId) -> bool {
        self.content == content && self.codec == codec && (*self.value).type_id() == kind
    }
}

/// Recently decoded values, the newest last.
static DECODED_CACHE: Mutex<Vec<DecodedValue>> = Mutex::new(Vec::new());

/// Decodes an argument. If `bytes` are a blob and `T` is a supported `Arc`, all calls that carry
/// the blob share one value.
#[inline]
pub(crate) fn read<T: Arg>(codec: Codec, bytes: &[u8]) -> Result<T, DecodeError> {
    match content_of_argument(bytes) {
        Some(content) => decode_blob_cached(content, codec, bytes),
        None => decode_argument(codec, bytes),
    }
}

#[cold]
fn decode_blob_cached<T: Arg>(
    content: Content,
    codec: Codec,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    if let Some(value) =
        find_decoded(content, codec, TypeId::of::<T>()).and_then(|it| it.downcast().ok())
    {
        return Ok(*value);
    }
    let value = decode_argument::<T>(codec, bytes)?;
    cache_decoded(content, codec, &value);
    Ok(value)
}

/// Returns a clone of the cached `Arc` of type `kind` that was decoded from `content`, if there is
/// one.
fn find_decoded(
    content: Content,
    codec: Codec,
    kind: TypeId,
) -> Option<Box<dyn Any + Send + Sync>> {
    let mut all = DECODED_CACHE.lock();
    let at = all.iter().position(|read| read.matches(content, codec, kind))?;
    all[at..].rotate_left(1);
    Some(as_cacheable_arc(&*all.last()?.value)?.clone)
}

/// Adds a clone of `value` to the cache, if it is a supported `Arc`.
fn cache_decoded(content: Content, codec: Codec, value: &dyn Any) {
    let Some(recognised) = as_cacheable_arc(value) else { return };
    let mut all = DECODED_CACHE.lock();
    // Another thread may have decoded the same value meanwhile.
    if all.iter().any(|read| read.matches(content, codec, value.type_id())) {
        return;
    }
    let oldest = (all.len() >= DECODED_CACHE_CAPACITY).then(|| all.remove(0));
    all.push(DecodedValue { content, codec, value: recognised.clone });
    // Freeing a large value takes time, so release the lock first.
    drop(all);
    drop(oldest);
}

/// Drops the decoded values at the end of a batch: they are unlikely to be needed again.
pub(crate) fn clear_decoded() {
    let forgotten = std::mem::take(&mut *DECODED_CACHE.lock());
    drop(forgotten);
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;
    use crate::payload::{decode, encode, encoder};

    fn write<T: Serialize + 'static>(
        codec: Codec,
        value: &T,
    ) -> Result<Option<Arc<LargeArgument>>, EncodeError> {
        get_or_encode(codec, value, &encoder(value))
    }

    #[test]
    fn clones_of_an_arc_argument_are_serialized_only_once() {
        let array = Arc::new(vec![7u64; 10_000]);
        let first = write(Codec::Described, &array).unwrap().unwrap();
        let again = write(Codec::Described, &Arc::clone(&array)).unwrap().unwrap();
        assert!(Arc::ptr_eq(&first, &again));
        assert_eq!(decode::<Vec<u64>>(Codec::Described, first.encoded()).unwrap(), *array);
        let other = write(Codec::Bincode, &array).unwrap().unwrap();
        assert!(!Arc::ptr_eq(&first, &other));
        let equal = write(Codec::Described, &Arc::new(vec![7u64; 10_000])).unwrap().unwrap();
        assert!(
            !Arc::ptr_eq(&first, &equal),
            "another `Arc` with equal contents should get its own entry"
        );
    }

    #[test]
    fn arc_argument_is_hashed_only_once_for_cache_keys() {
        let array = Arc::new(vec![7u64; 10_000]);
        assert!(
            write(Codec::Canonical, &array).unwrap().is_none(),
            "there should be no entry before the argument is encoded"
        );
        let argument = write(Codec::Bincode, &array).unwrap().unwrap();
        let for_key = write(Codec::Canonical, &array).unwrap().unwrap();
        assert!(Arc::ptr_eq(&argument, &for_key));
        let mut plain = Vec::new();
        let mut first = Vec::new();
        let mut again = Vec::new();
        encode(Codec::Canonical, &*array, &mut plain).unwrap();
        argument.put_canonical(&encoder(&array), &mut first).unwrap();
        assert_eq!(first, plain);
        // The first canonical form is cached, so a different value passed now should be ignored.
        argument.put_canonical(&encoder(&0u8), &mut again).unwrap();
        assert_eq!(again, plain);
    }

    #[test]
    fn arc_argument_is_stored_only_once_per_cluster() {
        let array = Arc::new(vec![7u8; CACHED_BYTES_MIN]);
        let argument = write(Codec::Described, &array).unwrap().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let [one, other] = [1, 2].map(|name| ClusterId([name; 16]));
        let store = allhands_store::blobs::Store::open(dir.path(), one, 16 << 20).unwrap();
        let times = std::cell::Cell::new(0);
        let stored = |cluster: ClusterId| {
            let put = |bytes: &[u8]| {
                times.set(times.get() + 1);
                let blob = store.put_bytes(bytes).unwrap();
                Ok::<_, std::convert::Infallible>(Arc::new(StoredBlob::local(cluster, blob)))
            };
            argument.get_or_store(cluster, put).unwrap().0
        };
        let first = stored(one);
        let again = stored(one);
        assert!(Arc::ptr_eq(&first, &again));
        assert_eq!((first.blob_ref().bytes, times.get()), (argument.encoded().len() as u64, 1));
        stored(other);
        assert_eq!(times.get(), 2, "the argument should be stored once for each cluster");
    }

    #[test]
    fn new_arc_at_a_reused_memory_address_is_serialized_afresh() {
        let mut last = None;
        for number in 0..50u64 {
            // The allocator usually gives this `Arc` the address of the one that was just freed.
            let array: Arc<[u64]> = vec![number; 10_000].into();
            let argument = write(Codec::Described, &array).unwrap().unwrap();
            drop(array);
            let read = decode::<Vec<u64>>(Codec::Described, argument.encoded()).unwrap();
            assert_eq!(read[9_999], number);
            last = (number % 3 == 0).then_some(argument);
        }
        drop(last);
    }

    #[test]
    fn serialized_argument_is_not_cached_if_it_is_small_or_mutable_or_not_in_an_arc() {
        assert!(write(Codec::Described, &Arc::new(vec![1u8; 100])).unwrap().is_none());
        let inner = Arc::new(std::sync::Mutex::new(vec![1u8; 100_000]));
        assert!(write(Codec::Described, &inner).unwrap().is_none());
        assert!(write(Codec::Described, &vec![1u8; 100_000]).unwrap().is_none());
    }
}
