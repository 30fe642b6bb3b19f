//! Powers off a machine whose cluster has ended or never began. It is a shell script under systemd,
//! so that it works before allhands is installed, and after it has crashed.

use std::time::Duration;

/// How often a host's supervisor shows the watchdog that it lives.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum and maximum time without a sign of life. Within these bounds, the idle timeout
/// applies.
const GRACE_BOUNDS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_mins(5));

pub(crate) fn script(idle_timeout: Duration) -> String {
    let grace = idle_timeout.clamp(GRACE_BOUNDS.0, GRACE_BOUNDS.1).as_secs();
    format!("grace={grace}\n{}", include_str!("watchdog.sh"))
}
