//! Encodes options as a list of names and values. Logs, snapshots and messages have a batch's
//! options in that form, and a process gets the same list as its environment.
//!
//! The list has the user's variables, and one entry with [named fields](crate::named_fields) in
//! Base64. Every release stores and forwards the entries and fields that it does not know, so a new
//! field needs no new protocol. Fields that 0.1.5 knows go into [its variables](super::released)
//! instead, wherever a process of that release may read them.

use alloc::string::String;
use alloc::vec::Vec;
use core::mem;

use allhands_variables::{ALLHANDS_OPTIONS, ALLHANDS_PLACEMENT, ALLHANDS_RUN_CONTEXT};
use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::released::{self, RawVariables};
use super::{BatchOptions, Placement, RunContext, Variables};
use crate::named_fields::Field;

/// The most that the name and the framing add to one field, in either form.
const FIELD_OVERHEAD_BYTES_MAX: usize = 192;

/// What the lengths of its name and value add to a variable.
const VARIABLE_OVERHEAD_BYTES_MAX: usize = 16;

impl BatchOptions {
    /// An upper bound on the length of the encoding.
    pub fn encoded_bytes_max(&self) -> usize {
        // As text, a field takes at most twice its bytes.
        let mut fields = 0;
        self.measure(&mut |bytes| fields += FIELD_OVERHEAD_BYTES_MAX + 2 * bytes);

        // The user's variables are text already. They may take megabytes, so doubling them would
        // halve their limit.
        let variables = &self.surroundings.variables;
        let mut doubled = 0;
        variables.measure(&mut |bytes| doubled = 2 * bytes);
        let sizes = variables.iter().map(|(name, value)| name.len() + value.len());
        let exact: usize = sizes.map(|bytes| VARIABLE_OVERHEAD_BYTES_MAX + bytes).sum();

        8 + fields - doubled + exact
    }

    fn from_raw(mut variables: RawVariables) -> Self {
        let mut options: Self = take_fields(&mut variables, ALLHANDS_OPTIONS);
        released::read_options(&mut variables, &mut options);

        let texts = variables.into_iter().map(|(name, value)| (name, into_text(value)));
        options.surroundings.variables = texts.collect();
        options
    }

    /// With `is_for_any_release`, a process of 0.1.5 understands the list too.
    fn into_raw(mut self, is_for_any_release: bool) -> RawVariables {
        let mut variables = into_raw(mem::take(&mut self.surroundings.variables));
        if is_for_any_release {
            released::write_options(&mut self, &mut variables);
        }

        if self.is_set() || !is_for_any_release {
            variables.push(encode_fields(ALLHANDS_OPTIONS, &self));
        }
        variables
    }
}

impl From<Variables> for BatchOptions {
    fn from(variables: Variables) -> Self {
        Self::from_raw(into_raw(variables))
    }
}

impl From<BatchOptions> for Variables {
    fn from(options: BatchOptions) -> Self {
        options.into_raw(true).into_iter().map(|(name, value)| (name, into_text(value))).collect()
    }
}

/// All that a worker tells an executor at its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Startup {
    /// The options that all batches of this executor have in common.
    pub options: BatchOptions,
    pub placement: Placement,
}

impl Startup {
    /// Reads the variables of a process. The user's variables are not copied.
    pub fn from_variables(mut variables: RawVariables) -> Self {
        let mut placement: Placement = take_fields(&mut variables, ALLHANDS_PLACEMENT);

        // An embedded executor inherits the environment of its program. If a task has started that
        // program, the variables of 0.1.5 describe that task.
        if placement.is_embedded {
            return Self { options: take_fields(&mut variables, ALLHANDS_OPTIONS), placement };
        }

        released::read_placement(&mut variables, &mut placement);
        let mut options = BatchOptions::from_raw(variables);
        options.surroundings.variables.clear();
        Self { options, placement }
    }

    /// The variables for the process, with those of the user.
    pub fn into_variables(self) -> RawVariables {
        let Self { options, mut placement } = self;

        // A daemon learns the release of an executable only after it has started it.
        let is_for_any_release = !placement.is_embedded;
        let mut variables = options.into_raw(is_for_any_release);
        if is_for_any_release {
            released::write_placement(&mut placement, &mut variables);
        }

        variables.push(encode_fields(ALLHANDS_PLACEMENT, &placement));
        variables
    }
}

impl RunContext {
    /// Reads the context, and removes its entries from `variables`.
    pub fn take_from(variables: &mut RawVariables) -> Self {
        let mut context = take_fields(variables, ALLHANDS_RUN_CONTEXT);
        released::read_run_context(variables, &mut context);
        context
    }

    pub fn into_variables(mut self) -> RawVariables {
        let mut variables = Vec::new();
        released::write_run_context(&mut self, &mut variables);

        if self.is_set() {
            variables.push(encode_fields(ALLHANDS_RUN_CONTEXT, &self));
        }
        variables
    }
}

fn encode_fields(name: &str, fields: &impl Field) -> (String, Vec<u8>) {
    (name.into(), BASE64_STANDARD.encode(fields.encode()).into())
}

/// Decodes and removes the entry `name`. One that cannot be decoded stays an ordinary variable.
fn take_fields<T: Field>(variables: &mut RawVariables, name: &str) -> T {
    let entry = variables.iter().rfind(|(other, _)| other == name);
    let fields = entry.and_then(|(_, text)| T::decode(&BASE64_STANDARD.decode(text).ok()?));

    if fields.is_some() {
        variables.retain(|(other, _)| other != name);
    }
    fields.unwrap_or_default()
}

fn into_raw(variables: Variables) -> RawVariables {
    variables.into_iter().map(|(name, value)| (name, value.into())).collect()
}

/// The values of a batch are all UTF-8, so nothing is replaced in them.
fn into_text(value: Vec<u8>) -> String {
    String::from_utf8(value)
        .unwrap_or_else(|invalid| String::from_utf8_lossy(invalid.as_bytes()).into_owned())
}
