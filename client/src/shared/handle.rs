//! Serialises and validates the handle of a [`Shared`].

use std::ops::Range;
use std::path::Path;

use allhands_calls::arrays::handles;
use allhands_calls::arrays::mapping;
use allhands_common::blob::Content;
use bytemuck::Pod;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Shared, identity, size_of_element};
use crate::error::{Error, ErrorKind, Result, chain};
use crate::function::into_arg::IntoArg;
use crate::payload::{
    Arg, ArgWriter, EncodeError, array_display_text, canonical, is_decoded_for_display,
    skip_fallbacks,
};

/// The maximum number of axes of an array: more than any real use needs.
const AXES_MAX: usize = 16;

/// The serialised form: about a hundred bytes.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Shared")]
struct Handle {
    content: Content,
    /// The offset of the array's first byte in the blob or file.
    offset: u64,
    shape: Vec<u64>,
    /// The size of an element, to detect a handle that is read with another type.
    element_bytes: u32,
}

impl<T: Pod> Serialize for Shared<[T]> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::Error as _;

        if canonical::is_encoding_canonical() {
            return identity::write_canonical(self, serializer);
        }
        if let Some(text) = array_display_text(std::any::type_name::<T>(), &self.shape) {
            return serializer.collect_str(&text);
        }
        handles::record(&self.mapping, &self.byte_range);
        let content =
            self.mapping.serialized_content().map_err(|error| S::Error::custom(chain(&error)))?;
        let offset = self.byte_range.start;
        let shape = self.shape.to_vec();
        let element_bytes = size_of::<T>() as u32;
        Handle { content, offset, shape, element_bytes }.serialize(serializer)
    }
}

impl<'de, T: Pod> Deserialize<'de> for Shared<[T]> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        use serde::de::Error as _;

        let Handle { content, offset, shape, element_bytes } = Handle::deserialize(deserializer)?;
        if element_bytes as usize != size_of::<T>() {
            return Err(D::Error::custom(format!(
                "wrong element type for this shared array: its elements have {element_bytes} \
                 bytes each, but one {} has {} bytes",
                std::any::type_name::<T>(),
                size_of::<T>()
            )));
        }
        let bytes = byte_range::<T>(offset, &shape, content, None).map_err(D::Error::custom)?;
        if is_decoded_for_display(std::any::type_name::<T>(), &shape) {
            return Err(D::Error::custom(
                "a shared array is not downloaded just to print a task's arguments",
            ));
        }
        let mapping = mapping::find_or_borrow(content, &bytes).inspect_err(|_| skip_fallbacks());
        let mapping = mapping.map_err(D::Error::custom)?;
        Ok(Self::from_parts(mapping, bytes, shape.into()))
    }
}

/// Computes and validates the byte range of an array of `shape` that begins at byte `offset` of
/// `content`.
pub(super) fn byte_range<T: Pod>(
    offset: u64,
    shape: &[u64],
    content: Content,
    path: Option<&Path>,
) -> Result<Range<u64>> {
    let name = || match path {
        Some(path) => format!("{} ({} bytes)", path.display(), content.bytes()),
        None => content.to_string(),
    };
    let wrong = |what: String| Error::new(ErrorKind::Shape(what));
    if shape.len() > AXES_MAX {
        return Err(wrong(format!("an array has at most {AXES_MAX} axes, not {}", shape.len())));
    }
    let align = align_of::<T>() as u64;
    if !offset.is_multiple_of(align) {
        return Err(wrong(format!(
            "elements cannot begin at byte {offset} of {}: the offset must be a multiple of \
             {align}",
            name()
        )));
    }
    let size = size_of_element::<T>();
    let length = shape.iter().try_fold(size, |product, axis| product.checked_mul(*axis));
    length
        .and_then(|length| offset.checked_add(length))
        .filter(|end| *end <= content.bytes())
        .map(|end| offset..end)
        .ok_or_else(|| {
            wrong(format!(
                "{} is too small for an array of shape {shape:?} with {size}-byte elements at \
                 offset {offset}",
                name()
            ))
        })
}

/// A reference to a handle is passed as the handle itself.
#[diagnostic::do_not_recommend]
impl<T: ?Sized> IntoArg<Shared<T>> for &Shared<T>
where
    Shared<T>: Arg,
{
    fn put(&self, writer: &mut ArgWriter<'_>) -> Result<(), EncodeError> {
        writer.put_owned(*self)
    }
}
