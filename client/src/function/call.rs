//! A type-erased call: the function, its encoded arguments and its options.
//!
//! `Parallel`, `submit`, calls in tasks and Python all send this type. It has no type parameter, so
//! the code that handles it is compiled once, in this crate, and not again in each program.

mod key;
mod options;
mod other_code;
mod patch;
mod validation;

pub(crate) use key::{InputsDigest, inherited_inputs, inherits_initializer};
pub use options::{CallOptions, CallResources, TaskResources};
pub(crate) use options::{ceil_millis, check_group_name};
pub(crate) use other_code::{adopt_results, resume_setting};
pub use patch::BatchContext;
pub(crate) use patch::{CallOverrides, ParallelOptions};
pub(crate) use validation::{CacheValidator, find_cached_results, validate_cached_results};

use std::fmt::Display;
use std::sync::Arc;

use allhands_calls::arrays::handles;
use allhands_calls::promise::referenced::{self, ReferencedExecution};
use allhands_common::caching::{CacheKey, Caching};
use allhands_common::execution::DependencyKind;
use allhands_common::function::FunctionName;
use allhands_common::options::{BatchOptions, CacheStep, Surroundings};
use allhands_common::policy::{BatchSpec, Policy};

use crate::cluster::Cluster;
use crate::error::NotInExecutable;
use crate::function::entry::{self, Entry};
use crate::function::registry::{CacheSettings, function_spec, state_of};
use crate::payload::{ArgWriter, ArgumentError, Arguments, Codec, EncodeError};

/// Encodes all arguments of a call.
pub(crate) type EncodeArguments<'a> = &'a dyn Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>;

/// A call that has not been submitted yet.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) entry: &'static Entry,
    pub(crate) arguments: Arguments,
    rare_fields: Option<Arc<RareFields>>,
}

/// An iterator of calls. Unlike with `dyn Iterator`, the compiler generates only these two methods
/// for each of the user's iterator types.
pub(crate) trait CallSource {
    /// The next call. After `None`, always `None`.
    fn next(&mut self) -> Option<Call>;

    /// As [`Iterator::size_hint`].
    fn size_hint(&self) -> (usize, Option<usize>);
}

/// Rarely used fields of a [`Call`]. They are behind a pointer, so that `Call` stays small.
/// Unlike a `Box`, an `Arc` is dropped by code that each program need not compile again.
#[derive(Debug, Clone, Default)]
struct RareFields {
    overrides: CallOverrides,
    encode_error: Option<ArgumentError>,
    /// Arrays that the arguments refer to.
    arrays: Vec<handles::ReferencedArray>,
    /// Executions that the arguments depend on or contain.
    dependencies: Vec<ReferencedExecution>,
    /// The total size of the arrays that the caller has stored as blobs for this call.
    stored_array_bytes: usize,
    /// The cluster to submit to, if the call is bound to one.
    cluster: Option<Cluster>,
    /// Decides whether a cached result may be used.
    cache_validator: Option<CacheValidator>,
    /// Set if the call may take a result that other code has computed.
    key_parts: Option<other_code::KeyParts>,
}

/// The cache settings that a `Memory` (the user's handle on the result cache) applies to the calls
/// of one function.
#[derive(Debug)]
pub(crate) struct MemoryCacheSettings {
    pub(crate) cluster: Cluster,
    /// `None` if the function's version cannot be determined.
    pub(crate) cache_settings: Option<Arc<CacheSettings>>,
    pub(crate) cache_validator: Option<CacheValidator>,
}

impl Call {
    /// A call whose arguments are still to be written.
    #[inline(always)]
    pub(crate) fn new(entry: &'static Entry) -> Self {
        Self::with_arguments(entry, Arguments::new(state_of(entry).codec()))
    }

    /// A call with arguments that refer to no array and no execution.
    #[inline(always)]
    pub(crate) const fn with_arguments(entry: &'static Entry, arguments: Arguments) -> Self {
        Self { entry, arguments, rare_fields: None }
    }

    /// A call whose arguments are encoded already, and refer to no array and no execution.
    #[inline]
    pub(crate) fn from_encoded(entry: &'static Entry, strings: &[&[u8]]) -> Self {
        let mut call = Self::with_arguments(entry, Arguments::new(Codec::Bincode));
        let mut writer = ArgWriter::new(&mut call.arguments);
        if let Err(error) = strings.iter().try_for_each(|string| writer.put_bytes(string)) {
            call.set_encode_error(&error);
        }
        call
    }

    /// Appends an argument that contains handles on arrays and executions. `stored_bytes` is the
    /// size of the arrays that were stored just for this call.
    pub(crate) fn put_handles(&mut self, put: EncodeArguments<'_>, stored_bytes: usize) {
        let (written, needs) =
            referenced::collect_executions(|| put(&mut ArgWriter::new(&mut self.arguments)));
        self.set_references(handles::take(), needs);
        self.rare_fields_mut().stored_array_bytes = stored_bytes;
        written.unwrap_or_else(|error| self.set_encode_error(&error));
    }

    fn rare_fields_mut(&mut self) -> &mut RareFields {
        Arc::make_mut(self.rare_fields.get_or_insert_default())
    }

    #[cold]
    fn set_encode_error(&mut self, error: &EncodeError) {
        let error = argument_error(self.entry, self.arguments.arity() as u8, error);
        self.rare_fields_mut().encode_error = Some(error);
    }

    /// Encodes the arguments directly into the call. Encoding them elsewhere and then copying them
    /// would stall the processor on the recent writes.
    #[inline(always)]
    pub(super) fn encode_arguments(
        &mut self,
        put: impl Fn(&mut ArgWriter<'_>) -> Result<(), EncodeError>,
        is_owned: bool,
    ) {
        let ((), needs) =
            referenced::collect_executions(|| match state_of(self.entry).cache_settings() {
                Some(cached) => self.encode_with_cache_key(cached, &put, is_owned),
                None => {
                    if let Err(error) = put(&mut ArgWriter::new(&mut self.arguments)) {
                        self.set_encode_error(&error);
                    }
                }
            });
        let arrays = handles::take();
        if !needs.is_empty() || !arrays.is_empty() {
            self.set_references(arrays, needs);
        }
    }

    /// Encodes the arguments, and appends their cache key. With `is_owned`, the encoding of large
    /// arguments may be postponed.
    #[cold]
    fn encode_with_cache_key(
        &mut self,
        cached: &CacheSettings,
        put: EncodeArguments<'_>,
        is_owned: bool,
    ) {
        let arguments = &mut self.arguments;
        let mut writer = if is_owned {
            ArgWriter::with_deferred_encoding(arguments)
        } else {
            ArgWriter::new(arguments)
        };
        if let Err(error) = put(&mut writer) {
            return self.set_encode_error(&error);
        }

        match key::set_cache_key(self.entry, cached, referenced::argument_mask(), put, arguments) {
            Ok(None) => {}
            Ok(parts) => self.rare_fields_mut().key_parts = parts,
            Err(error) => self.rare_fields_mut().encode_error = Some(error),
        }
    }

    /// Records the arrays and executions that the arguments refer to.
    #[cold]
    fn set_references(
        &mut self,
        arrays: Vec<handles::ReferencedArray>,
        needs: Vec<ReferencedExecution>,
    ) {
        let waits = self.entry.task().map_or(0, |task| task.wait);
        let extra = self.rare_fields_mut();
        extra.arrays = arrays;
        extra.dependencies = apply_wait_mask(needs, waits);
    }

    /// Enables caching with the settings in `memory`. `put` encodes the arguments again, to compute
    /// the cache key.
    pub(super) fn enable_caching(
        &mut self,
        memory: &MemoryCacheSettings,
        put: EncodeArguments<'_>,
    ) {
        let extra = Arc::make_mut(self.rare_fields.get_or_insert_default());
        extra.cluster = Some(memory.cluster.clone());
        extra.cache_validator = memory.cache_validator.clone();
        let Some(cached) = &memory.cache_settings else { return };
        if extra.encode_error.is_none() {
            let named = referenced::argument_mask_of(&extra.dependencies);
            let write = || key::set_cache_key(self.entry, cached, named, put, &mut self.arguments);
            match referenced::collect_executions(write).0 {
                Ok(parts) => extra.key_parts = parts,
                Err(error) => extra.encode_error = Some(error),
            }
        }
        extra.overrides.cache_settings = Some(Arc::clone(cached));
    }

    /// Sets a digest from which [`derive_cache_key`](Self::derive_cache_key) computes the key,
    /// instead of hashing the arguments.
    pub(crate) fn set_key_digest(&mut self, digest: CacheKey) {
        self.arguments
            .set_cache_key(Some(digest))
            .unwrap_or_else(|error| self.set_encode_error(&error));
    }

    /// The cache key that [`derive_cache_key`](Self::derive_cache_key) would compute from another
    /// `digest`, before any change.
    pub(crate) fn cache_key_of(&self, digest: &[u8; 32]) -> Option<CacheKey> {
        Some(self.cache_settings()?.cache_key(digest))
    }

    /// Enables caching for a call whose arguments are already encoded. The cache key is computed as
    /// usual, and then passed through `change`.
    pub(crate) fn derive_cache_key(
        &mut self,
        cached: Arc<CacheSettings>,
        change: &mut dyn FnMut(CacheKey) -> CacheKey,
    ) -> Result<(), ArgumentError> {
        self.take_error().map_or(Ok(()), Err)?;
        let key = match self.arguments.cache_key() {
            _ if !self.dependencies().is_empty() => None,
            Some(digest) => Some(cached.cache_key(&digest.0)),
            None => Some(key::from_encoded(self.entry, &cached, &self.arguments)?),
        };
        self.overrides_mut().cache_settings = Some(cached);
        self.arguments
            .set_cache_key(key.map(change))
            .map_err(|error| argument_error(self.entry, 0, &error))
    }

    /// Mixes the digest of the call's other inputs, such as files and environment variables, into
    /// its cache key.
    pub(crate) fn add_to_cache_key(&mut self, inputs: &InputsDigest) {
        if let Some(key) = self.arguments.cache_key() {
            self.set_key_digest(inputs.mix_into(key));
        }
        if self.may_adopt()
            && let Some(parts) = &mut self.rare_fields_mut().key_parts
        {
            parts.inputs = Some(*inputs);
        }
    }

    fn cache_settings(&self) -> Option<&CacheSettings> {
        let at_call =
            self.rare_fields.as_ref().and_then(|extra| extra.overrides.cache_settings.as_deref());
        at_call.or_else(|| state_of(self.entry).cache_settings())
    }

    /// The cache settings, if the result is cached.
    pub(crate) fn caching(&self) -> Option<&Caching> {
        self.cache_settings().map(|cached| &cached.caching)
    }

    /// Whether the call may get a cached result that was stored for an older version of its result
    /// type.
    pub(crate) fn may_be_stale(&self) -> bool {
        self.arguments.cache_key().is_some()
            && self.cache_read_settings().is_some()
            && self.cache_settings().is_some_and(|cached| cached.may_be_stale)
    }

    /// Builds a call that only queries the cache, and needs no worker. Its value is the cached
    /// result of `self`, or is empty on a miss.
    pub(crate) fn to_cache_lookup(&self) -> Option<Self> {
        let mut lookup = Self::with_arguments(
            entry::identity(),
            Arguments::from_encoded(self.codec(), &[]).ok()?,
        );
        lookup.set_key_digest(self.arguments.cache_key()?);
        let options = BatchOptions { cache_step: Some(CacheStep::Find), ..BatchOptions::default() };
        let patch = lookup.overrides_mut();
        patch.cache_settings = self.cache_settings().cloned().map(Arc::new);
        patch.parallel_options =
            Some(Arc::new(ParallelOptions::new(CallOptions::UNSET, options, None)));
        Some(lookup)
    }

    /// The cache settings, if the call may use a cached result. Calls with `refresh` and recurrent
    /// calls never do.
    pub(crate) fn cache_read_settings(&self) -> Option<&Caching> {
        let patch = self.rare_fields.as_ref().map(|extra| &extra.overrides);
        let anew = patch.is_some_and(|patch| patch.refresh || patch.options.recurs.is_some());
        self.caching().filter(|_| !anew)
    }

    /// The codec of the arguments and of the outcome.
    #[inline]
    pub(crate) const fn codec(&self) -> Codec {
        self.arguments.codec()
    }

    /// Takes the error from encoding the arguments. Check it before sending the call: `run` and
    /// `submit` return it.
    #[inline]
    pub(crate) fn take_error(&mut self) -> Option<ArgumentError> {
        let extra = self.rare_fields.as_mut().filter(|extra| extra.encode_error.is_some())?;
        Arc::make_mut(extra).encode_error.take()
    }

    /// Arrays that the arguments refer to. They must be kept until the call has ended.
    #[inline]
    pub(crate) fn arrays(&self) -> &[handles::ReferencedArray] {
        self.rare_fields.as_ref().map_or(&[], |extra| &extra.arrays)
    }

    /// Executions that the arguments depend on or contain.
    #[inline]
    pub(crate) fn dependencies(&self) -> &[ReferencedExecution] {
        self.rare_fields.as_ref().map_or(&[], |extra| &extra.dependencies)
    }

    /// Bytes of the arrays that the caller has stored for this call. They count towards the limit
    /// on data in flight.
    pub(crate) fn stored_array_bytes(&self) -> usize {
        self.rare_fields.as_ref().map_or(0, |extra| extra.stored_array_bytes)
    }

    /// Takes the cluster that the call is bound to, if any.
    pub(crate) fn take_cluster(&mut self) -> Option<Cluster> {
        Arc::make_mut(self.rare_fields.as_mut()?).cluster.take()
    }

    /// The options set on the call, if any.
    pub(crate) fn overrides(&self) -> Option<&CallOverrides> {
        self.rare_fields.as_ref().map(|extra| &extra.overrides).filter(|patch| !patch.is_empty())
    }

    /// Gives mutable access to the options that are set on this call.
    pub(crate) fn overrides_mut(&mut self) -> &mut CallOverrides {
        &mut self.rare_fields_mut().overrides
    }

    /// The options that the call runs with. Options on the call override those of the `#[task]`
    /// attribute, which override `defaults`.
    pub(crate) fn effective_options(&self, defaults: &CallOptions) -> CallOptions {
        let mut options = defaults.clone();
        if let Some(task) = state_of(self.entry).task() {
            options = options.overridden_by(&task.options);
        }
        if let Some(extra) = &self.rare_fields {
            options = options.overridden_by(&extra.overrides.options);
        }
        options
    }

    /// Rejects options of the call that are invalid, or that contradict its `#[task]`.
    pub(crate) fn check_options(&self) -> Result<(), &'static str> {
        match self.overrides() {
            Some(_) => self.effective_options(&CallOptions::UNSET).validate(),
            None => Ok(()),
        }
    }

    /// Encodes `options` together with the cache settings of this call.
    pub(crate) fn encode_options(
        &self,
        options: CallOptions,
        batch: BatchOptions,
    ) -> (Policy, BatchOptions) {
        // A recurrent call is not cached, because its result type differs from its function's
        // return type.
        let mut caching = self.caching().filter(|_| options.recurs.is_none()).cloned();
        if let Some(caching) = &mut caching {
            caching.refresh |= self.overrides().is_some_and(|patch| patch.refresh);
        }
        options.encode(caching, batch)
    }

    /// The call's policy. Options that the call does not set come from `defaults`.
    pub(crate) fn policy(&self, defaults: &CallOptions) -> Policy {
        self.encode_options(self.effective_options(defaults), BatchOptions::default()).0
    }

    /// The name by which other processes find the function.
    ///
    /// # Errors
    /// The function, or a predicate of the call, is not in the executable.
    pub(crate) fn function_name(&self) -> Result<FunctionName, NotInExecutable> {
        let predicates = self
            .overrides()
            .into_iter()
            .flat_map(|patch| [patch.options.retry_when, patch.options.recurs]);
        predicates.flatten().try_for_each(|predicate| predicate.name().map(drop))?;
        self.entry.name()
    }

    /// The batch specification for a call that is submitted alone. The call's own surroundings
    /// override those `of_program`.
    pub(crate) fn batch_spec(&self, name: FunctionName, of_program: Surroundings) -> BatchSpec {
        let base = self.overrides().and_then(|patch| patch.parallel_options.as_deref());
        let call_options =
            self.effective_options(base.map_or(&CallOptions::UNSET, |base| &base.call_options));
        let mut batch = base.map_or_else(BatchOptions::default, |base| base.batch_options.clone());
        batch.inherit(&of_program.into());
        let (policy, options) = self.encode_options(call_options, batch);
        let label = self.entry.label();
        let functions = vec![function_spec(self.entry, name, label.clone())];
        BatchSpec { name: label, functions, policy, options }
    }

    /// Formats the arguments for an error message.
    pub(crate) fn arguments_text(&self) -> String {
        let stand_ins = self.arguments.stand_in_mask();
        self.arguments.with_slices(|args| self.entry.arguments_text(self.codec(), args, stand_ins))
    }
}

/// The error for an argument that cannot be encoded.
fn argument_error(entry: &'static Entry, position: u8, cause: &dyn Display) -> ArgumentError {
    ArgumentError { function: entry.label(), position, cause: cause.to_string() }
}

/// Makes the call wait for the executions in those arguments whose bit is set in `waits`.
pub(super) fn apply_wait_mask(
    mut needs: Vec<ReferencedExecution>,
    waits: u8,
) -> Vec<ReferencedExecution> {
    for dependency in &mut needs {
        if dependency.dependency_kind == DependencyKind::Handle
            && waits & 1 << dependency.argument_index != 0
        {
            dependency.dependency_kind = DependencyKind::Completion;
        }
    }
    needs
}
