//! Arguments of the commands that open and close namespaces of the cache.

use clap::Args;

use super::QueryArgs;
use super::trust::parse_identity_name;

#[derive(Debug, Args)]
pub(crate) struct OpenNamespaceArgs {
    /// The `namespace` of cached functions or of a `Memory`
    pub(crate) namespace: String,
    /// The identities to add to the namespace's members
    #[arg(required = true, value_name = "IDENTITY", value_parser = parse_identity_name)]
    pub(crate) members: Vec<String>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CloseNamespaceArgs {
    /// A namespace that `allhands cache teams` lists
    pub(crate) namespace: String,
    /// The members to remove [default: all]
    #[arg(value_name = "IDENTITY", value_parser = parse_identity_name)]
    pub(crate) members: Vec<String>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}
