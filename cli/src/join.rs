//! Exchanges a token for an identity: at a worker's first start, and in `allhands join` for
//! programs.
//!
//! The identity's directory is created atomically. Once it exists, the token is not used again.

use std::fmt::{self, Display};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allhands_authority::JoinClient;
use allhands_common::net::host_port::{self, CLIENT_IDENTITY};
use allhands_common::net::identity::IdentityFiles;
use allhands_common::net::join::JoinToken;
use allhands_common::role::Role;
use allhands_common::trust::NAME_BYTES_MAX;
use allhands_common::wire::driver::SPOT_RESOURCE;
use allhands_os::shell::quote_lossy;
use anyhow::{Context, ensure};
use serde::Serialize;
use tokio::runtime::Builder;

use crate::args::{JoinArgs, SpotProvider, WorkerArgs};
use crate::directory;
use crate::init::{is_missing_or_empty, write_addresses};
use crate::output;

/// The fixed data port of cloud workers, so that a firewall rule can allow it. The Ansible
/// playbooks use the same port.
const DATA_PORT: u16 = 7102;

/// The instance metadata service of AWS and Azure.
const METADATA_URL: &str = "http://169.254.169.254";

/// How long to keep trying to reach the leader. At boot, the network may take a while to come up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the directory of a worker's identity, first obtaining it with the token if it is
/// missing. `host` is the machine's name.
pub(crate) fn ensure_worker_identity(
    command: &WorkerArgs,
    mode: u32,
    host: &str,
) -> anyhow::Result<PathBuf> {
    let directory = command.identity.clone().unwrap_or_else(|| command.dir.join("identity"));
    if directory.exists() {
        return Ok(directory);
    }
    let token = command.token.with_context(|| {
        format!(
            "there is no identity in {}: pass an identity's folder as --identity, or a token \
             from `allhands token create` as --token",
            directory.display()
        )
    })?;
    let named = identity_name(command.name.as_deref().unwrap_or(host));
    let newcomer = JoinClient { token, role: Role::Worker, name: named };
    obtain_identity(&newcomer, &command.coordinators.join(","), &directory, mode)?;
    tracing::info!(identity = %directory.display(), "obtained an identity with the token");
    Ok(directory)
}

/// Turns a host name into a valid identity name.
fn identity_name(host: &str) -> String {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
    let name: String = host.chars().map(plain).take(NAME_BYTES_MAX).collect();
    name.trim_matches('-').to_ascii_lowercase()
}

pub(crate) fn run(command: &JoinArgs) -> anyhow::Result<()> {
    let JoinArgs { coordinators, token, dir, json } = command;
    ensure!(
        is_missing_or_empty(dir)?,
        "{} is not empty, and nothing is ever overwritten: give a new directory",
        dir.display()
    );
    // The token determines the name.
    let newcomer = JoinClient { token: *token, role: Role::Client, name: String::new() };
    obtain_identity(&newcomer, coordinators, &dir.join(CLIENT_IDENTITY), directory::PRIVATE_MODE)?;
    write_addresses(dir, std::slice::from_ref(coordinators))?;
    output::print(&JoinReport { dir: dir.canonicalize()? }, *json)
}

/// The output of `allhands join`.
#[derive(Debug, Serialize)]
struct JoinReport {
    dir: PathBuf,
}

impl Display for JoinReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", output::export_command(&self.dir))
    }
}

/// Gets an identity and saves it in `directory`. The parent directory is created first, because a
/// failure after joining would waste the token. A newly created parent is removed again on failure.
fn obtain_identity(
    newcomer: &JoinClient,
    coordinators: &str,
    directory: &Path,
    mode: u32,
) -> anyhow::Result<()> {
    let places = host_port::parse(coordinators)?;
    let parent =
        directory.parent().context("cannot use the root directory as an identity's folder")?;
    let is_new = !parent.exists();
    directory::create(parent, mode)?;
    let new = directory.with_added_extension("new");
    let saved = || -> anyhow::Result<()> {
        // Remove a temporary directory that an interrupted run may have left.
        if new.exists() {
            fs::remove_dir_all(&new).with_context(|| failure_message("removed", &new))?;
        }
        // Check that the directory can be written before the token is used.
        fs::create_dir(&new)
            .and_then(|()| fs::remove_dir(&new))
            .with_context(|| failure_message("made", &new))?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let files = runtime.block_on(newcomer.join(&places, directory.to_owned(), JOIN_TIMEOUT))?;
        let files = IdentityFiles { directory: new.clone(), ..files };
        files.save().with_context(|| failure_message("written", &new))?;
        fs::rename(&new, directory).with_context(|| failure_message("made", directory))
    };
    saved().inspect_err(|_| {
        if is_new {
            // This fails, as it should, if the directory is no longer empty.
            _ = fs::remove_dir(parent);
        }
    })
}

fn failure_message(participle: &str, path: &Path) -> String {
    format!("{} cannot be {participle}", path.display())
}

/// The command with which another machine joins.
pub(crate) fn join_command_line(role: Role, coordinators: &str, token: &JoinToken) -> String {
    let coordinators = quote_lossy(coordinators);
    match role {
        Role::Client => format!("allhands join {coordinators} --token {token} --dir ./allhands"),
        _ => format!(
            "allhands worker --join {coordinators} --token {token} --dir /var/lib/allhands-worker"
        ),
    }
}

/// The cloud-init script that makes a machine join as a worker at its first boot. `extra_flags` are
/// passed to the worker.
pub(crate) fn cloud_init_script(
    coordinators: &str,
    token: &JoinToken,
    archive: Option<&str>,
    spot: Option<SpotProvider>,
    mut extra_flags: toml::Table,
) -> String {
    if spot.is_some()
        && let toml::Value::Array(resources) =
            extra_flags.entry("resource").or_insert_with(|| toml::Value::Array(Vec::new()))
    {
        resources.push(format!("{SPOT_RESOURCE}=1").into());
    }
    let any = if coordinators.contains('[') { "[::]" } else { "0.0.0.0" };
    let flags = [
        ("coordinators", coordinators),
        ("data-listen", &format!("{any}:{DATA_PORT}")),
        ("token", &token.to_string()),
        ("dir", "/var/lib/allhands/worker"),
    ];
    // `--user` and `--user-ids` are mutually exclusive.
    let users = (!extra_flags.contains_key("user")).then_some(("user-ids", "70000-79999"));
    let flags = flags
        .into_iter()
        .chain(users)
        .map(|(name, value)| (name.to_owned(), toml::Value::from(value)));
    let configuration = toml::Table::from_iter(flags.chain(extra_flags)).to_string();
    let variables = [
        ("archive", archive.unwrap_or_default()),
        ("notice", &spot.map(|cloud| spot_notice_command(cloud, METADATA_URL)).unwrap_or_default()),
        ("configuration", &configuration),
    ];
    let variables = variables.map(|(name, value)| format!("{name}={}\n", quote_lossy(value)));
    format!("#!/bin/sh\n{}{}", variables.concat(), include_str!("join/script.sh"))
}

/// A shell command that succeeds once the cloud's service at `metadata` has announced this
/// machine's termination.
fn spot_notice_command(cloud: SpotProvider, metadata: &str) -> String {
    let command = match cloud {
        SpotProvider::Aws => include_str!("join/aws.sh"),
        SpotProvider::Azure => include_str!("join/azure.sh"),
    };
    format!("metadata={metadata}\n{command}")
}

#[cfg(test)]
mod tests {
    use std::future::IntoFuture as _;
    use std::process::Command;

    use axum::Router;
    use axum::routing::{get, put};
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    /// Whether the machine would drain if its cloud answered like `mock`.
    async fn drains(cloud: SpotProvider, mock: Router) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let metadata = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, mock).into_future());
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(spot_notice_command(cloud, &metadata));
        let ended = tokio::task::spawn_blocking(move || shell.status());
        ended.await.unwrap().unwrap().success()
    }

    #[tokio::test]
    async fn azure_preemption_notice_stops_only_the_workers_on_the_named_machines() {
        let event = |kind: &str, names: &[&str]| {
            json!({
                "EventType": kind, "ResourceType": "VirtualMachine", "Resources": names, "Description": "Preempt pool_1",
            })
        };
        for (events, expected) in [
            (vec![], false),
            (vec![event("Preempt", &["pool_1"])], true),
            (vec![event("Freeze", &["pool_2"]), event("Preempt", &["pool_3", "Pool_1"])], true),
            (vec![event("Preempt", &["pool_10", "other-pool_1"])], false),
            (vec![event("Preempt", &["pool_2"]), event("Freeze", &["pool_1"])], false),
        ] {
            let document = json!({ "DocumentIncarnation": 1, "Events": events });
            for text in [format!("{document}"), format!("{document:#}")] {
                let nameless = Router::new().route("/metadata/scheduledevents", get(text));
                let mock = nameless.clone().route("/metadata/instance/compute/name", get("pool_1"));
                assert_eq!(drains(SpotProvider::Azure, mock).await, expected, "{document}");
                assert!(!drains(SpotProvider::Azure, nameless).await, "{document}");
            }
        }
    }

    #[tokio::test]
    async fn aws_spot_interruption_notice_makes_the_worker_shut_down() {
        let calm = Router::new().route("/latest/api/token", put("secret"));
        let notice = get(r#"{"action": "terminate"}"#);
        assert!(
            drains(
                SpotProvider::Aws,
                calm.clone().route("/latest/meta-data/spot/instance-action", notice)
            )
            .await
        );
        assert!(!drains(SpotProvider::Aws, calm).await);
    }

    /// `packaging/test` tests what the script does on a machine.
    #[test]
    fn generated_worker_setup_script_and_its_config_both_parse() {
        let coordinators = r"exec:cloud-tool 'it\s' | sed 's/$/:7100/'";
        let token: JoinToken = format!("{}.{}", "0a".repeat(16), "0b".repeat(32)).parse().unwrap();
        let script = cloud_init_script(
            coordinators,
            &token,
            None,
            Some(SpotProvider::Aws),
            toml::toml! { resource = ["gpu=1"] },
        );
        let (variables, _) = script.split_once("set -eu").unwrap();
        let read = format!("{variables}\nprintf %s \"$configuration\"");
        let read = Command::new("sh").args(["-c", &read]).output().unwrap().stdout;
        let read: toml::Table = String::from_utf8(read).unwrap().parse().unwrap();
        assert_eq!(read["coordinators"].as_str(), Some(coordinators));
        assert_eq!(read["token"].as_str(), Some(token.to_string().as_str()));
        assert_eq!(read["resource"], vec!["gpu=1", "spot=1"].into());
    }

    #[test]
    fn host_name_is_converted_to_a_valid_identity_name() {
        assert_eq!(identity_name("Rack-7.example.org"), "rack-7-example-org");
        assert_eq!(identity_name("_über_"), "ber");
        assert_eq!(identity_name(&"x".repeat(100)).len(), NAME_BYTES_MAX);
    }
}
