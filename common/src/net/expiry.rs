//! When people are warned that a certificate expires, and what they are told to do.

use std::time::{Duration, SystemTime};

use super::access::Role;
use super::host_port::{ADMIN_IDENTITY, CLIENT_IDENTITY};
use super::identity::unix_time;
use super::validity::Validity;
use crate::trust::{Expiry, UnixSeconds};

const HOUR_SECONDS: u64 = 3600;
const DAY_SECONDS: u64 = 24 * HOUR_SECONDS;

/// How long before its end a certificate causes warnings, unless it is short-lived.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * DAY_SECONDS);

impl Expiry {
    pub(super) fn new(holder: Option<(Role, String)>, validity: Validity) -> Self {
        // A fresh certificate never causes a warning, however short its life. A worker gets half of
        // the renewal period to renew its certificate by itself.
        let period = match holder {
            Some((Role::Worker, _)) => validity.renewal_period() / 2,
            _ => validity.renewal_period(),
        };
        let warn_from = unix_seconds(validity.not_after - period.min(WARNING_PERIOD));
        Self { holder, warn_from, expires_at: unix_seconds(validity.not_after) }
    }

    /// The holder's role and name. Both are `authority` for the cluster's authority.
    pub fn role_and_name(&self) -> (&'static str, &str) {
        self.holder
            .as_ref()
            .map_or(("authority", "authority"), |(role, name)| (role.as_str(), name))
    }

    /// Whether somebody has to act, because the certificate expires soon or has expired.
    pub fn is_near(&self) -> bool {
        self.warn_from <= now()
    }

    pub fn has_passed(&self) -> bool {
        self.expires_at < now()
    }

    /// Says whose certificate this is, and how long it has left.
    pub fn describe(&self) -> String {
        let holder = match &self.holder {
            Some((role, name)) => format!("{role} `{name}`"),
            None => "the cluster's authority".into(),
        };
        let state = match self.expires_at.0.checked_sub(now().0) {
            None => "has expired".into(),
            Some(left) if left < 2 * HOUR_SECONDS => format!("expires in {} min", left / 60),
            Some(left) if left < 2 * DAY_SECONDS => format!("expires in {} h", left / HOUR_SECONDS),
            Some(left) => format!("expires in {} days", left / DAY_SECONDS),
        };
        format!("the certificate of {holder} {state}")
    }

    /// The description and the remedy, if the end [is near](Self::is_near).
    pub fn warning(&self) -> Option<String> {
        self.is_near().then(|| format!("{}. {}", self.describe(), self.remedy()))
    }

    fn remedy(&self) -> String {
        let Some((role, name)) = &self.holder else {
            return "It cannot be renewed: make a new cluster with `allhands init`".into();
        };
        let by_hand = format!(
            "move DIR/{name} away, run `allhands init DIR --add {role}:{name}`, and copy the new \
             *.pem files over the old ones (DIR is the folder with ca.key)"
        );
        match (role, name.as_str()) {
            (Role::Worker, _) => {
                format!("The worker's log says why it has not renewed it. An admin can {by_hand}")
            }
            (Role::Coordinator, _) | (_, CLIENT_IDENTITY | ADMIN_IDENTITY) => format!(
                "An admin renews it with the playbook `rotate_certificates.yml`, with `allhands \
                 kubernetes renew DIR`, or by hand: {by_hand}"
            ),
            (Role::Client | Role::Admin, _) => format!("To renew it, an admin has to {by_hand}"),
        }
    }
}

fn unix_seconds(time: SystemTime) -> UnixSeconds {
    UnixSeconds(unix_time(time).as_secs())
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn now() -> UnixSeconds {
    unix_seconds(SystemTime::now())
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn warnings_begin_30_days_ahead_or_later_for_short_certificates() {
        for (role, life_days, warning_hours) in [
            (None, 3652, 720),
            (Some(Role::Coordinator), 365, 720),
            (Some(Role::Worker), 365, 720),
            (Some(Role::Client), 3, 24),
            (Some(Role::Worker), 2, 8),
        ] {
            let validity = Validity::for_days(UNIX_EPOCH + WARNING_PERIOD, life_days);
            let expiry = Expiry::new(role.map(|role| (role, "a".into())), validity);
            assert_eq!(expiry.expires_at.0 - expiry.warn_from.0, warning_hours * HOUR_SECONDS);
        }
    }
}
