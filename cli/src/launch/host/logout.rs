//! Keeps processes alive on a host whose `systemd-logind` kills a session's processes at logout.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;

/// Builds a command that runs `executable` so that the process survives the user's logout.
pub(super) fn persistent_command(executable: &Path) -> anyhow::Result<Command> {
    let user = uzers::get_current_username().unwrap_or_default().to_string_lossy().into_owned();
    if std::env::var_os("XDG_SESSION_ID").is_none() || !kills_at_logout(&logind_settings(), &user) {
        return Ok(Command::new(executable));
    }
    ensure!(
        stdout_of("loginctl show-user --property=Linger --value", &user).trim() == "yes",
        "the host kills a user's processes at logout; run `loginctl enable-linger` there, or ask its administrator to"
    );
    let mut command = Command::new("systemd-run");
    command.args(["--user", "--scope", "--quiet"]).arg(executable);
    Ok(command)
}

/// Returns logind's settings, one per line, as in `b true` and `as 1 "root"`. The result is empty
/// without logind.
fn logind_settings() -> String {
    let ask = "busctl --timeout=5 get-property org.freedesktop.login1 /org/freedesktop/login1 \
               org.freedesktop.login1.Manager KillUserProcesses KillOnlyUsers";
    stdout_of(ask, "KillExcludeUsers")
}

/// Whether logind kills the processes of `user` at logout, by the rule in `logind.conf(5)`.
fn kills_at_logout(settings: &str, user: &str) -> bool {
    let [all, only, excluded] = settings.lines().collect::<Vec<_>>()[..] else { return false };
    let names = |list: &str| list.contains(&format!("\"{user}\""));
    let is_excluded = names(excluded) || (excluded == "as 0" && user == "root");
    !is_excluded && if only == "as 0" { all == "b true" } else { names(only) }
}

fn stdout_of(command: &str, last: &str) -> String {
    let mut words = command.split(' ').chain([last]);
    let ended =
        Command::new(words.next().unwrap_or(last)).args(words).stdin(Stdio::null()).output();
    ended.map(|ended| String::from_utf8_lossy(&ended.stdout).into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logind_settings_decide_whose_processes_die_at_logout() {
        let killed = |settings| ["root", "ann", "bob"].map(|user| kills_at_logout(settings, user));
        assert_eq!(killed(""), [false; 3]);
        assert_eq!(killed("b false\nas 0\nas 0\n"), [false; 3]);
        assert_eq!(killed("b true\nas 0\nas 0\n"), [false, true, true]);
        assert_eq!(killed("b true\nas 0\nas 1 \"ann\"\n"), [true, false, true]);
        assert_eq!(killed("b false\nas 1 \"ann\"\nas 0\n"), [false, true, false]);
    }
}
