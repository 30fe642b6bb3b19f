//! The canonical form of a [`Shared`] for a cache key. It uses the blob's id, and does not read the
//! blob.

use allhands_common::blob::BlobRef;
use bytemuck::Pod;
use serde::ser::{Error as _, SerializeTupleStruct};
use serde::{Serialize, Serializer};

use super::Shared;
use crate::error::chain;
use crate::payload::canonical::array::{ArrayDigest, BlobIdBytes, NumberType};

/// Writes the canonical form. A one-dimensional array of numbers that covers its whole blob has the
/// same form as a `Vec` of those numbers. Any other array is written as its blob id, offset and
/// shape. A file that is used in place is hashed once to get a blob id.
pub(super) fn write_canonical<T: Pod, S: Serializer>(
    shared: &Shared<[T]>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let BlobRef { id: blob_id, bytes: byte_len } =
        shared.mapping.to_blob_ref().map_err(|error| S::Error::custom(chain(&error)))?;
    let number = NumberType::from_type_name(std::any::type_name::<T>());
    match number {
        Some(element_type) if shared.byte_range == (0..byte_len) && shared.shape.len() == 1 => {
            ArrayDigest { element_type, byte_len, blob_id }.serialize(serializer)
        }
        _ => {
            let mut parts = serializer.serialize_tuple_struct("part of a blob", 4)?;
            match number {
                Some(element_type) => parts.serialize_field(&element_type)?,
                None => parts.serialize_field(&size_of::<T>())?,
            }
            parts.serialize_field(&BlobIdBytes(&blob_id))?;
            parts.serialize_field(&shared.byte_range.start)?;
            parts.serialize_field(&shared.shape)?;
            parts.end()
        }
    }
}
