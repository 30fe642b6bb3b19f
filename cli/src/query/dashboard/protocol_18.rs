//! Reaches the dashboard of a coordinator that speaks protocol 18, whose admin links cannot carry
//! it. Its HTTP port is forwarded through the gateway, if there is one.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use allhands_common::net::tunnel::{Gateway, LOGIN_TIMEOUT};
use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use anyhow::{Context, bail, ensure};

use super::{LinksView, link_address, print_login_hint};
use crate::operator::AdminClient;
use crate::output;

/// Shows the links in `view`, none of which can be opened from this machine as it is.
pub(super) async fn show(
    operator: &AdminClient,
    view: &LinksView,
    json: bool,
) -> anyhow::Result<()> {
    ensure!(
        !view.links.is_empty(),
        "no reachable coordinator serves the dashboard: upgrade them, or start one with `--http 9100`"
    );
    let Some((coordinator, gateway)) = forwarding_route(operator, view).await? else {
        output::notice(
            "This machine cannot reach these login links. Upgrade the coordinators, or forward a \
             link's port with `ssh -L PORT:localhost:PORT HOST`:",
        );
        return output::print(view, json);
    };
    // Forwarding blocks this thread, so the connections could not be served anyway.
    operator.close().await;
    let link = &view.links[&coordinator];
    let show = |link| output::print(&LinksView { links: [(coordinator, link)].into() }, json);
    match &gateway.host {
        Some(host) => {
            forward_over_ssh(link, host, |options| Gateway::ssh_command(host, options), show)
        }
        None => forward_by_command(link, &gateway, show),
    }
}

/// Chooses the coordinator whose dashboard is forwarded, and the gateway to forward it through.
/// Returns `None` if the cluster is directly reachable.
async fn forwarding_route(
    operator: &AdminClient,
    view: &LinksView,
) -> anyhow::Result<Option<(u64, Gateway)>> {
    let (Some(gateway), Some((id, link))) =
        (operator.gateway().await, view.links.first_key_value())
    else {
        return Ok(None);
    };
    // An HTTPS dashboard is not bound to loopback, so any gateway can reach it.
    if link.starts_with("https:") {
        return Ok(Some((*id, gateway)));
    }
    // `allhands up` and the playbooks list the coordinators' hosts as gateways, in the order of
    // their ids.
    let mut gateways = Gateway::load_all(operator.identity(), drop);
    let members = operator.request(&AdminRequest::Members);
    match members.await? {
        AdminResponse::Members(members) if members.coordinators.len() == gateways.len() => {
            let before = members.coordinators.iter().filter(|one| one.coordinator.0 < *id).count();
            Ok((before < gateways.len()).then(|| (*id, gateways.swap_remove(before))))
        }
        _ => bail!(
            "coordinator {id} serves the dashboard only on its own host: forward the port with \
             `ssh -L PORT:localhost:PORT HOST`, then open {link}"
        ),
    }
}

/// Forwards a local port to the dashboard through `ssh` to `host`, until this process is stopped.
/// `show` receives the login link, rewritten to the local address.
fn forward_over_ssh(
    link: &str,
    host: &str,
    ssh: impl FnOnce(&[&str]) -> Command,
    mut show: impl FnMut(String) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    const READY_MARKER: &str = "allhands-forwards";
    let remote = link_address(link)?;
    let local: SocketAddr = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let ports = format!("{local}:{remote}");
    let login = format!("ConnectTimeout={}", LOGIN_TIMEOUT.as_secs());
    // Port forwards from the user's SSH configuration also apply, and may fail. So `ssh` must not
    // exit on a failed forward. A failure of the dashboard's forward is detected in the output of
    // `ssh` instead.
    let mut ssh =
        ssh(&["-o", "ExitOnForwardFailure=no", "-o", "LogLevel=ERROR", "-o", &login, "-L", &ports]);
    let refused = format!("cannot listen to port: {}", local.port());
    // Both outputs share one pipe, so that an error about the port arrives before the ready marker.
    let (reader, writer) = std::io::pipe()?;
    // `cat` exits when its input closes, which happens when this process exits.
    ssh.arg(format!("echo {READY_MARKER}; cat"))
        .stdin(Stdio::piped())
        .stderr(writer.try_clone()?)
        .stdout(writer);
    let mut ssh = { ssh }.spawn().context("cannot start ssh")?;
    let _input = ssh.stdin.take();
    for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        let line = line.trim_end();
        ensure!(
            !line.ends_with(&refused),
            "cannot forward the dashboard: another process has just taken {local}; run this again"
        );
        if !line.ends_with(READY_MARKER) {
            output::notice(output::printable(line));
            continue;
        }
        print_login_hint(&format!("ssh {host}"));
        show(link.replacen(remote, &local.to_string(), 1))?;
    }
    bail!("cannot forward the dashboard: `ssh {host}` has ended ({}); run this again", ssh.wait()?)
}

/// Like [`forward_over_ssh`], but runs the gateway's command once for each connection.
fn forward_by_command(
    link: &str,
    gateway: &Gateway,
    show: impl FnOnce(String) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let remote = link_address(link)?;
    let local = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    print_login_hint(&gateway.name());
    show(link.replacen(remote, &local.local_addr()?.to_string(), 1))?;
    loop {
        let connection = OwnedFd::from(local.accept()?.0);
        let mut command =
            gateway.allhands_command(&format!("tunnel --tcp {}", output::quote(remote)));
        let process = command.stdin(connection.try_clone()?).stdout(connection).spawn();
        let mut process = process.with_context(|| format!("cannot start `{}`", gateway.name()))?;
        std::thread::spawn(move || process.wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Like `ssh` if the port `TAKEN` is in use, or else the one that it was asked to
    /// forward.
    const SSH: &str = r#"
        printf 'channel_setup_fwd_listener_tcpip: cannot listen to port: %s\r\n' "${TAKEN:-$(echo "$*" | cut -d : -f 2)}" >&2
        case $* in *ExitOnForwardFailure=no*) echo allhands-forwards ;; esac"#;

    #[test]
    fn link_is_shown_unless_its_own_port_is_taken() {
        for (taken, links, says) in [("22", 1, "has ended"), ("", 0, "has just taken")] {
            let ssh = |options: &[&str]| {
                let mut ssh = Command::new("sh");
                ssh.args(["-c", SSH, "ssh"]).args(options).env("TAKEN", taken);
                ssh
            };
            let mut shown = Vec::new();
            let error = forward_over_ssh("http://far:1/", "a", ssh, |link| {
                shown.push(link);
                Ok(())
            });
            let error = error.unwrap_err().to_string();
            assert!(shown.len() == links && error.contains(says), "{shown:?}: {error}");
        }
    }
}
