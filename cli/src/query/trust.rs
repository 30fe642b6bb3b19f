//! `allhands token`, `allhands identity` and `allhands join-script`.

use std::fmt::{self, Display};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allhands_common::id::TokenId;
use allhands_common::net::join::JoinToken;
use allhands_common::net::validity::IDENTITY_VALID_DAYS;
use allhands_common::role::Role;
use allhands_common::trust::{Token as TokenRecord, TrustChange, UnixSeconds};
use allhands_common::wire::admin::{AdminRequest, AdminResponse, Identities, IdentityView};
use anyhow::Context;
use serde::Serialize;

use super::view::{DoneView, rough_duration};
use super::with_admin_client;
use crate::args::{
    CreateToken, IdentityCommand, JoinScriptArgs, RevokeIdentity, RevokeToken, TokenCommand,
};
use crate::join;
use crate::operator::{AdminClient, AdminError};
use crate::output::{self, Table, notice};

pub(crate) fn run_token_command(command: &TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create(create) => create_token(create),
        TokenCommand::Ls(query) => with_admin_client(query, async |operator| {
            match operator.request(&AdminRequest::Tokens).await? {
                AdminResponse::Tokens(tokens) => {
                    output::print(&TokensView::new(&tokens), query.json)
                }
                _ => Err(AdminError::Unexpected.into()),
            }
        }),
        TokenCommand::Revoke(RevokeToken { id, query }) => {
            with_admin_client(query, async |operator| {
                let done =
                    apply_trust_change(operator, TrustChange::RemoveToken { id: *id }).await?;
                output::print(&DoneView { done }, query.json)
            })
        }
    }
}

pub(crate) fn run_identity_command(command: &IdentityCommand) -> anyhow::Result<()> {
    match command {
        IdentityCommand::Ls(query) => with_admin_client(query, async |operator| {
            match operator.request(&AdminRequest::Identities).await? {
                AdminResponse::Identities(all) => {
                    output::print(&IdentitiesView::new(all), query.json)
                }
                _ => Err(AdminError::Unexpected.into()),
            }
        }),
        IdentityCommand::Revoke(RevokeIdentity { name, query }) => {
            with_admin_client(query, async |operator| {
                let done = apply_trust_change(operator, TrustChange::Revoke { name: name.clone() })
                    .await?;
                output::print(&DoneView { done }, query.json)
            })
        }
    }
}

pub(crate) async fn apply_trust_change(
    operator: &AdminClient,
    change: TrustChange,
) -> anyhow::Result<String> {
    match operator.request(&AdminRequest::ChangeTrust(change)).await? {
        AdminResponse::Done(done) => Ok(done),
        _ => Err(AdminError::Unexpected.into()),
    }
}

/// The time `ttl` from now.
pub(crate) fn expiry_after(ttl: Duration) -> UnixSeconds {
    UnixSeconds(unix_now().0.saturating_add(ttl.as_secs()))
}

/// Generates and registers a token. The cluster stores only its hash, which cannot be used to join.
pub(crate) async fn add_token(
    operator: &AdminClient,
    token: TokenRecord,
) -> anyhow::Result<JoinToken> {
    let secret = JoinToken::generate(operator.identity());
    let secret = secret.context("cannot get random bytes from the system")?;
    apply_trust_change(
        operator,
        TrustChange::AddToken { id: secret.id(), token, created_at: unix_now() },
    )
    .await?;
    Ok(secret)
}

pub(crate) fn print_join_script(command: &JoinScriptArgs) -> anyhow::Result<()> {
    let JoinScriptArgs { uses, ttl, archive, spot, query } = command;
    with_admin_client(query, async |operator| {
        let role = Role::Worker;
        let expires_at = expiry_after(*ttl);
        let validity_days = IDENTITY_VALID_DAYS;
        let token = add_token(
            operator,
            TokenRecord { role, name: None, uses: *uses, expires_at, validity_days },
        )
        .await?;
        let text = join::cloud_init_script(
            &operator.addresses(),
            &token,
            archive.as_deref(),
            *spot,
            toml::Table::new(),
        );
        output::print(&Script { id: token.id().to_string(), text }, query.json)
    })
}

/// The output of `allhands join-script`: the script that new machines run at their first boot.
#[derive(Debug, Serialize)]
struct Script {
    /// The id of the token in the script.
    id: String,
    #[serde(rename = "script")]
    text: String,
}

impl Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn create_token(create: &CreateToken) -> anyhow::Result<()> {
    let CreateToken { role, name, ttl, uses, days, query } = create;
    with_admin_client(query, async |operator| {
        let role = *role;
        let name = name.clone();
        let uses = *uses;
        let validity_days = *days;
        let token = TokenRecord { role, name, uses, expires_at: expiry_after(*ttl), validity_days };
        let secret = add_token(operator, token.clone()).await?;
        let line = join::join_command_line(role, &operator.addresses(), &secret);
        let token = TokenView::new(secret.id(), &token);
        let made = NewToken { token, secret: secret.to_string(), line };
        if !query.json {
            notice(format_args!(
                "On the other machine, within {}:",
                rough_duration(1000 * ttl.as_secs())
            ));
        }
        output::print(&made, query.json)
    })
}

#[expect(
    clippy::disallowed_methods,
    reason = "tokens and certificates are valid by the wall clock"
)]
pub(crate) fn unix_now() -> UnixSeconds {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixSeconds(since.as_secs())
}

/// Formats the time that is left until `until`.
fn format_time_left(until: UnixSeconds) -> String {
    match until.0.checked_sub(unix_now().0) {
        None | Some(0) => "expired".into(),
        Some(left) if left > 2 * DAY.as_secs() => format!("{} days", left / DAY.as_secs()),
        Some(left) => rough_duration(1000 * left),
    }
}

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Serialize)]
struct TokenView {
    id: String,
    role: &'static str,
    name: Option<String>,
    uses: u32,
    /// When the token expires, as Unix time in seconds.
    until: u64,
    days: u32,
}

impl TokenView {
    fn new(
        id: TokenId,
        TokenRecord { role, name, uses, expires_at, validity_days }: &TokenRecord,
    ) -> Self {
        let name = name.clone();
        let role = role.as_str();
        Self {
            id: id.to_string(),
            role,
            name,
            uses: *uses,
            until: expires_at.0,
            days: *validity_days,
        }
    }
}

/// A new token. As text, only the join command is printed, so that it can be piped.
#[derive(Debug, Serialize)]
struct NewToken {
    #[serde(flatten)]
    token: TokenView,
    #[serde(rename = "token")]
    secret: String,
    #[serde(rename = "command")]
    line: String,
}

impl Display for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.line)
    }
}

#[derive(Debug, Serialize)]
struct TokensView {
    tokens: Vec<TokenView>,
}

impl TokensView {
    fn new(tokens: &[(TokenId, TokenRecord)]) -> Self {
        Self { tokens: tokens.iter().map(|(id, token)| TokenView::new(*id, token)).collect() }
    }
}

impl Display for TokensView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tokens.is_empty() {
            return writeln!(f, "there are no tokens: `allhands token create` makes one");
        }
        let mut table = Table::new(["token", "role", "name", "uses left", "valid for"]);
        for one in &self.tokens {
            let valid = format_time_left(UnixSeconds(one.until));
            let name = one.name.clone().unwrap_or_default();
            table.add_row([one.id.clone(), one.role.into(), name, one.uses.to_string(), valid]);
        }
        write!(f, "{table}")
    }
}

#[derive(Debug, Serialize)]
struct IdentitiesView {
    identities: Vec<IdentityRow>,
    more: u64,
}

#[derive(Debug, Serialize)]
struct IdentityRow {
    name: String,
    role: Option<&'static str>,
    connected: bool,
    revoked: bool,
    /// The certificate's serial number, if it was issued for a token.
    serial: Option<String>,
    /// When the certificate expires, as Unix time in seconds, if it was issued for a token.
    until: Option<u64>,
}

impl IdentitiesView {
    fn new(Identities { identities, omitted }: Identities) -> Self {
        let row = |one: IdentityView| IdentityRow {
            name: one.name,
            role: one.role.map(|role| role.as_str()),
            connected: one.is_connected,
            revoked: one.is_revoked,
            serial: one.issued.as_ref().map(|issued| issued.serial.to_string()),
            until: one.issued.map(|issued| issued.expires_at.0),
        };
        Self { identities: identities.into_iter().map(row).collect(), more: omitted }
    }
}

impl Display for IdentitiesView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table =
            Table::new(["name", "role", "state", "expires in (if joined with a token)"]);
        for one in &self.identities {
            let state = match (one.revoked, one.connected) {
                (true, _) => "revoked",
                (false, true) => "connected",
                (false, false) => "absent",
            };
            let valid =
                one.until.map(|until| format_time_left(UnixSeconds(until))).unwrap_or_default();
            table.add_row([one.name.clone(), one.role.unwrap_or("").into(), state.into(), valid]);
        }
        write!(f, "{table}")?;
        if self.more > 0 {
            writeln!(f, "and {} more", self.more)?;
        }
        Ok(())
    }
}
