//! Arguments of the commands for tokens, identities and joining.

use std::path::PathBuf;
use std::time::Duration;

use allhands_common::id::TokenId;
use allhands_common::net::join::JoinToken;
use allhands_common::net::validity::{AUTHORITY_VALID_DAYS, IDENTITY_VALID_DAYS};
use allhands_common::role::Role;
use allhands_common::trust::{JOINABLE_ROLES, is_valid_name};
use clap::{Args, Subcommand, ValueEnum};

use super::{QueryArgs, parse_addresses, units};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token, and print the command to run on the other machine
    Create(CreateToken),
    /// List tokens, including those that are used up or expired
    Ls(QueryArgs),
    /// Revoke a token; nodes that have joined with it stay
    Revoke(RevokeToken),
}

#[derive(Debug, Args)]
pub(crate) struct CreateToken {
    /// The role that the token grants: `worker`, or `client` for running programs
    #[arg(long, value_name = "ROLE", default_value = "worker", value_parser = parse_token_role)]
    pub(crate) role: Role,
    /// The name of the new identity; a client's jobs and cached results belong to this name
    /// [default: a worker takes its host name]
    #[arg(long, value_name = "NAME", value_parser = parse_identity_name, required_if_eq("role", "client"))]
    pub(crate) name: Option<String>,
    /// How long the token is valid, as in `24h`
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = units::parse_duration)]
    pub(crate) ttl: Duration,
    /// How many times the token can be used, for example by the machines of an autoscaling group
    #[arg(
        long, value_name = "N", default_value_t = 1, conflicts_with = "name",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub(crate) uses: u32,
    /// How many days the identities issued with this token are valid
    #[arg(
        long, value_name = "N", default_value_t = IDENTITY_VALID_DAYS,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(AUTHORITY_VALID_DAYS))
    )]
    pub(crate) days: u32,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinScriptArgs {
    /// How many machines may join with the script
    #[arg(long, value_name = "N", default_value = "1000", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) uses: u32,
    /// How long machines may join with the script, as in `30d`
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = units::parse_duration)]
    pub(crate) ttl: Duration,
    /// The URL of the release archive (built by `just dist`), for machines whose image lacks
    /// allhands
    #[arg(long, value_name = "URL")]
    pub(crate) archive: Option<String>,
    /// The cloud provider of spot machines; each machine polls it for notice that the machine will
    /// be terminated. Not needed for providers that are not listed
    #[arg(long, value_enum, value_name = "CLOUD")]
    pub(crate) spot: Option<SpotProvider>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

/// Clouds whose spot termination notice the join script can poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SpotProvider {
    Aws,
    Azure,
}

#[derive(Debug, Args)]
pub(crate) struct RevokeToken {
    /// The token's id, as `allhands token ls` lists it
    pub(crate) id: TokenId,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum IdentityCommand {
    /// List identities that are connected, have joined with a token, or are revoked
    Ls(QueryArgs),
    /// Close an identity's connections, end its programs' sessions, and refuse all certificates of
    /// that name from now on
    Revoke(RevokeIdentity),
}

#[derive(Debug, Args)]
pub(crate) struct RevokeIdentity {
    /// The identity's name, as `allhands identity ls` lists it, or that of a directory that
    /// `allhands init` made
    #[arg(value_parser = parse_identity_name)]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The coordinators' addresses
    #[arg(value_name = "HOST:PORT,…", value_parser = parse_addresses)]
    pub(crate) coordinators: String,
    /// A token from `allhands token create --role client`
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: JoinToken,
    /// The directory to create, for use as ALLHANDS_CLUSTER
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

fn parse_token_role(text: &str) -> Result<Role, String> {
    let role: Role = text.parse().map_err(|_| "expected worker or client".to_owned())?;
    let elsewhere = || {
        format!("a token cannot grant the role {role}: use `allhands init DIR --add {role}:NAME`")
    };
    if JOINABLE_ROLES.contains(&role) { Ok(role) } else { Err(elsewhere()) }
}

pub(super) fn parse_identity_name(text: &str) -> Result<String, &'static str> {
    let wrong =
        "expected 1 to 63 lower-case letters, digits and hyphens, not starting with a hyphen";
    if is_valid_name(text) { Ok(text.to_owned()) } else { Err(wrong) }
}
