//! Computes the cache key of a call, by encoding its arguments again in canonical form.

use allhands_common::caching::CacheKey;

use super::first::{Put, refused};
use crate::function::entry::Entry;
use crate::function::registry::Cached;
use crate::payload::{ArgWriter, ArgumentError, Arguments};

/// Sets the cache key in `arguments`. `named` has a bit for each argument that refers to an execution. The value of
/// such an argument is not known yet, so the call gets no key unless the cache ignores that argument.
pub(super) fn write(
    entry: &'static Entry,
    cached: &Cached,
    named: u8,
    put: Put<'_>,
    arguments: &mut Arguments,
) -> Result<(), ArgumentError> {
    let mut key = None;
    if named & !cached.ignored == 0 {
        let mut values = Arguments::for_key(cached.ignored);
        let mut writer = ArgWriter::new(&mut values);
        if let Err(error) = put(&mut writer) {
            return Err(refused(entry, writer.position(), &error));
        }
        key = Some(cached.key(values.canonical()));
    }
    let position = arguments.arity() as u8;
    arguments.set_key(key).map_err(|error| refused(entry, position, &error))
}

/// The key of a call whose values are gone. They are decoded, because the order of a map's entries must not count.
pub(super) fn of_encoded(
    entry: &'static Entry,
    cached: &Cached,
    arguments: &Arguments,
) -> Result<CacheKey, ArgumentError> {
    let (mut canonical, mut skipped) = (Vec::new(), 0);
    for place in 0..arguments.arity() {
        if let Some(digest) = arguments.once(place).map(|once| once.digest()) {
            canonical.extend([place as u8].iter().chain(digest));
            skipped |= 1 << place;
        }
    }
    let mut values = Arguments::for_key(0);
    let mut writer = ArgWriter::new(&mut values);
    let read = |args: &[&[u8]]| entry.check(arguments.codec(), args, skipped, Some(&mut writer));
    arguments.with_slices(read).map_err(|bad| refused(entry, bad.position, &bad.message))?;
    Ok(cached.key(&[&[skipped], &canonical[..], values.canonical()].concat()))
}
