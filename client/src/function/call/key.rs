//! Computes the cache key of a call, by encoding its arguments again in canonical form. Two more
//! things may be mixed in: the call's other inputs, such as `env`, and the full encoding of any
//! argument whose canonical form loses information.

use std::path::{Path, PathBuf};

use allhands_common::caching::CacheKey;
use allhands_common::sorted::SortedMap;

use super::other_code::{self, KeyParts};
use super::{EncodeArguments, argument_error};
use crate::backend::files::{Check, NamedPaths, resolved};
use crate::backend::task;
use crate::function::entry::Entry;
use crate::function::registry::{CacheSettings, TASKS};
use crate::payload::{ArgWriter, ArgumentError, Arguments, Codec, compact_form_is_lossy};

/// A digest of what a call is given besides its arguments: environment variables, output paths and
/// the initializer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InputsDigest {
    /// `None` if it is given nothing of that.
    present: Option<blake3::Hash>,
    /// The digest of releases up to 0.1.5, which covered the named files too. It is computed only
    /// if their results are wanted.
    released: Option<blake3::Hash>,
}

/// In a task, the digest that it inherits from its caller.
pub(crate) fn inherited_inputs() -> Option<InputsDigest> {
    let present = task::inputs_digest().map(Into::into);
    present.map(|_| InputsDigest { present, released: None })
}

/// Whether this is a task whose calls inherit an initializer.
pub(crate) fn inherits_initializer() -> bool {
    task::passes_on_initializer()
}

impl InputsDigest {
    /// Returns `None` if all inputs are empty and no digest is inherited.
    pub(crate) fn compute(
        env: &[(String, String)],
        paths: &NamedPaths,
        check: Check,
        initializer: Option<&[u8; 32]>,
    ) -> crate::Result<Option<Self>> {
        let inherited = inherited_inputs();
        if env.is_empty() && paths.is_empty() && initializer.is_none() {
            return Ok(inherited);
        }

        // The map sorts the environment variables, so their order does not affect the digest. For a
        // repeated name, the last value wins.
        let env: SortedMap<_, _> = env.iter().map(|(name, value)| (name, value)).collect();
        let inherited = inherited.and_then(|given| given.present);
        let digest = |files: [u8; 16], outputs: &[&Path]| {
            let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 given to a call");
            let mut add =
                |bytes: &[u8]| _ = hasher.update(&bytes.len().to_le_bytes()).update(bytes);
            add(inherited.as_ref().map_or(&[], |given| given.as_bytes()));
            add(&files);
            add(initializer.map_or(&[], |digest| digest));
            env.iter().flat_map(|(name, value)| [name, value]).for_each(|it| add(it.as_bytes()));
            outputs.iter().for_each(|path| add(path.as_os_str().as_encoded_bytes()));
            hasher.finalize()
        };

        // The outputs are part of the key, because a result that was cached without its output
        // files is of no use. Their paths are relative, so that a copy of the project has the same.
        let outputs = resolved(&paths.writable())?;
        let outputs: Vec<_> = outputs.iter().map(PathBuf::as_path).collect();
        let here = std::env::current_dir().unwrap_or_default();
        let relative: Vec<_> =
            outputs.iter().map(|it| it.strip_prefix(&here).unwrap_or(it)).collect();
        paths.allow_stored_outputs();

        let is_given = !env.is_empty() || !outputs.is_empty() || initializer.is_some();
        let present = if is_given { Some(digest([0; 16], &relative)) } else { inherited };

        let mut released = None;
        if other_code::is_any_build_wanted() {
            let files = if paths.has_inputs() { paths.digest(check)? } else { [0; 16] };
            released = Some(digest(files, &outputs));
        }
        Ok(Some(Self { present, released }))
    }

    /// Whether a task of this program can make a cached call. Only `#[task(cache)]` matters here,
    /// because tasks cannot use a `Memory`.
    pub(crate) fn is_needed_by_tasks() -> bool {
        TASKS.iter().any(|task| task.caching.is_some())
    }

    /// The form in which a batch passes this digest on to the calls that its tasks make.
    pub(crate) fn to_bytes(self) -> Option<[u8; 32]> {
        self.present.map(Into::into)
    }

    pub(super) fn mix_into(&self, key: CacheKey) -> CacheKey {
        self.present.map_or(key, |digest| extend_key(key, digest.as_bytes()))
    }

    pub(super) fn mix_into_released(&self, key: CacheKey) -> CacheKey {
        self.released.map_or(key, |digest| extend_key(key, digest.as_bytes()))
    }
}

pub(super) fn extend_key(key: CacheKey, more: &[u8]) -> CacheKey {
    let mut hasher = blake3::Hasher::new_derive_key("allhands 2026 call with more");
    CacheKey(hasher.update(&key.0).update(more).finalize().into())
}

/// The key of a call, before its other inputs are mixed in.
pub(super) fn of_call(
    entry: &Entry,
    cached: &CacheSettings,
    canonical_arguments: &[u8],
    arguments: &Arguments,
) -> CacheKey {
    let key = cached.cache_key(canonical_arguments);
    extend_for_lossy_arguments(key, entry, arguments, cached.ignored_arguments_mask)
}

/// Extends `key` with the full encoding of each argument whose compact form loses information.
/// `ignored` has a bit for each argument that is left out of the key.
fn extend_for_lossy_arguments(
    key: CacheKey,
    entry: &Entry,
    arguments: &Arguments,
    ignored: u8,
) -> CacheKey {
    let is_value = |place: usize| {
        arguments.codec() == Codec::Described
            && (ignored | arguments.stand_in_mask()) & 1 << place == 0
            && arguments.large_argument(place).is_none()
    };
    let values =
        entry.argument_round_trips.iter().enumerate().filter(|(place, _)| is_value(*place));
    values.fold(key, |key, (place, echo)| match arguments.string_at(place) {
        bytes if compact_form_is_lossy(bytes, *echo) => {
            extend_key(extend_key(key, &[place as u8]), bytes)
        }
        _ => key,
    })
}

/// Sets the cache key in `arguments`. `execution_mask` has a bit for each argument that refers to
/// an execution. The value of such an argument is not known yet, so the call gets no key unless the
/// cache ignores that argument.
///
/// Returns the parts of the key, if the results of other code are wanted.
pub(super) fn set_cache_key(
    entry: &'static Entry,
    cached: &CacheSettings,
    execution_mask: u8,
    put: EncodeArguments<'_>,
    arguments: &mut Arguments,
) -> Result<Option<KeyParts>, ArgumentError> {
    let (mut key, mut parts) = (None, None);
    if execution_mask & !cached.ignored_arguments_mask == 0 {
        let mut values = Arguments::for_cache_key(cached.ignored_arguments_mask);
        let mut writer = ArgWriter::new(&mut values);
        if let Err(error) = put(&mut writer) {
            return Err(argument_error(entry, writer.position(), &error));
        }

        let canonical = values.canonical_bytes();
        key = Some(of_call(entry, cached, canonical, arguments));
        if other_code::is_wanted(cached) {
            parts = Some(KeyParts { canonical_arguments: canonical.to_vec(), inputs: None });
        }
    }

    let position = arguments.arity() as u8;
    arguments.set_cache_key(key).map_err(|error| argument_error(entry, position, &error))?;
    Ok(parts)
}

/// Computes the cache key of a call from its encoded arguments. The arguments are decoded first,
/// because the order of a map's entries must not affect the key.
pub(super) fn from_encoded(
    entry: &'static Entry,
    cached: &CacheSettings,
    arguments: &Arguments,
) -> Result<CacheKey, ArgumentError> {
    let mut canonical = Vec::new();
    let mut skipped = 0;
    for place in 0..arguments.arity() {
        if let Some(digest) = arguments.large_argument(place).map(|once| once.digest()) {
            canonical.extend([place as u8].iter().chain(digest));
            skipped |= 1 << place;
        }
    }
    let mut values = Arguments::for_cache_key(0);
    let mut writer = ArgWriter::new(&mut values);
    let read =
        |args: &[&[u8]]| entry.reencode_arguments(arguments.codec(), args, skipped, &mut writer);
    arguments.with_slices(read).map_err(|bad| argument_error(entry, bad.position, &bad.message))?;
    let key = cached.cache_key(&[&[skipped], &canonical[..], values.canonical_bytes()].concat());
    Ok(extend_for_lossy_arguments(key, entry, arguments, 0))
}
