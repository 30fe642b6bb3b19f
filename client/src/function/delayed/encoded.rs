//! A borrowed, untyped view of a call, for submitting.

use allhands_common::function::FunctionName;
use allhands_common::policy::{BatchSpec, Policy};
use allhands_session::arrays::mention;
use allhands_session::promise::named::NamedExecution;

use super::{Patch, apply_policy, function_name};
use crate::error::{Error, Finished, Reason, Result, RunError};
use crate::function::entry::Entry;
use crate::function::registry::described;
use crate::payload::Arguments;

/// A borrowed, untyped view of a call.
#[derive(Debug)]
pub(crate) struct Encoded<'a> {
    pub(crate) entry: &'static Entry,
    pub(crate) arguments: &'a Arguments,
    /// The options set on the call.
    pub(crate) patch: Option<&'a Patch>,
    /// Arrays that the arguments refer to.
    pub(crate) named: &'a [mention::NamedArray],
    /// Executions that the arguments refer to.
    pub(crate) needs: &'a [NamedExecution],
}

impl Encoded<'_> {
    /// The function's name between processes.
    ///
    /// # Errors
    /// An option is invalid, or the function is not in the executable.
    pub(crate) fn function(&self) -> Result<FunctionName> {
        let said = self.patch.map_or(Ok(()), Patch::check);
        said.map_err(|wrong| fail(Reason::Option(wrong)))?;
        function_name(self.entry, self.patch)
            .map_err(|source| fail(Reason::Function { index: 0, source }))
    }

    /// The spec of a batch for this call. The call's own variables are appended to `env`.
    pub(crate) fn spec(&self, name: FunctionName, mut env: Vec<(String, String)>) -> BatchSpec {
        let base = self.patch.and_then(|patch| patch.base.as_deref());
        let mut policy = base.map_or_else(Policy::default, |base| base.policy.clone());
        env.extend(base.into_iter().flat_map(|base| base.env.iter().cloned()));
        apply_policy(self.entry, self.patch, &mut policy);
        env.extend_from_slice(
            self.patch.and_then(|patch| patch.env.as_deref()).unwrap_or_default(),
        );
        let label = self.entry.label();
        let functions = vec![described(self.entry, name, label.clone())];
        BatchSpec { name: label, functions, policy, env }
    }
}

fn fail(reason: Reason) -> Error {
    RunError::new(reason, Finished::default()).into()
}
