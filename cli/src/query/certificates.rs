//! The certificates in the output of `allhands status`.

use std::fmt::{self, Display};

use allhands_common::trust::Expiry;
use serde::Serialize;

/// The certificates, in the order in which they expire.
#[derive(Debug, Serialize)]
pub(crate) struct CertificatesView(Vec<CertificateView>);

#[derive(Debug, Serialize)]
struct CertificateView {
    role: &'static str,
    name: String,
    /// When the certificate expires, as Unix time in seconds.
    until: u64,
    /// What to do, if the certificate expires soon.
    warning: Option<String>,
    #[serde(skip)]
    description: String,
}

impl CertificatesView {
    pub(crate) fn new(mut all: Vec<Expiry>) -> Self {
        all.sort_by(|a, b| (a.expires_at, &a.holder).cmp(&(b.expires_at, &b.holder)));
        // A coordinator may have answered at two addresses.
        all.dedup();
        let view = |expiry: &Expiry| {
            let (role, name) = expiry.role_and_name();
            CertificateView {
                role,
                name: name.into(),
                until: expiry.expires_at.0,
                warning: expiry.warning(),
                description: expiry.describe(),
            }
        };
        Self(all.iter().map(view).collect())
    }
}

impl Display for CertificatesView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(first) = self.0.first().filter(|first| first.warning.is_none()) {
            writeln!(f, "\nnext to renew: {}", first.description)?;
        }
        let mut warnings = self.0.iter().filter_map(|one| one.warning.as_ref());
        warnings.try_for_each(|warning| writeln!(f, "\nwarning: {warning}"))
    }
}
