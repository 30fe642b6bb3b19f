//! The period in which a certificate is valid.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{DateTime, Decode, Reader, SliceReader, Tag};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// New certificates are backdated by this much, for machines whose clocks lag.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60 * 60);

/// Lifetime of an authority.
pub const AUTHORITY_VALID_DAYS: u32 = 3652;

/// Default lifetime of an identity.
pub const IDENTITY_VALID_DAYS: u32 = 365;

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Validity {
    /// Reads the dates of an X.509 certificate, which rustls checks but does not show.
    pub(super) fn from_certificate(certificate: &[u8]) -> der::Result<Self> {
        // The fields are in the order of RFC 5280, section 4.1.
        let mut whole = SliceReader::new(AnyRef::from_der(certificate)?.value())?;
        let mut signed = SliceReader::new(AnyRef::decode(&mut whole)?.value())?;
        if Tag::peek(&signed)?.is_context_specific() {
            let _version = signed.tlv_bytes()?;
        }
        let _serial = signed.tlv_bytes()?;
        let _algorithm = signed.tlv_bytes()?;
        let _issuer = signed.tlv_bytes()?;
        let mut dates = SliceReader::new(AnyRef::decode(&mut signed)?.value())?;
        Ok(Self { not_before: read_time(&mut dates)?, not_after: read_time(&mut dates)? })
    }

    /// Valid for `days` from `now`, but no more than [`AUTHORITY_VALID_DAYS`].
    pub fn for_days(now: SystemTime, days: u32) -> Self {
        Self::for_duration(now, DAY * days.min(AUTHORITY_VALID_DAYS))
    }

    /// Valid for `life` from `now`, and backdated by an hour for clocks that lag.
    pub fn for_duration(now: SystemTime, life: Duration) -> Self {
        Self { not_before: now - CLOCK_SKEW_MAX, not_after: now + life }
    }

    /// The length of the validity period, not counting the hour by which it was backdated.
    pub fn lifetime(&self) -> Duration {
        let whole = self.not_after.duration_since(self.not_before).unwrap_or_default();
        whole.saturating_sub(CLOCK_SKEW_MAX)
    }

    /// The last part of the lifetime, in which the certificate should be renewed.
    pub(super) fn renewal_period(&self) -> Duration {
        self.lifetime() / 3
    }

    /// The time at which two thirds of the lifetime have passed.
    pub fn renewal_due(&self) -> SystemTime {
        self.not_after - self.renewal_period()
    }
}

/// Dates before 2050 have years of two digits, and a tag of their own.
fn read_time(reader: &mut SliceReader<'_>) -> der::Result<SystemTime> {
    let since_epoch = match Tag::peek(reader)? {
        Tag::UtcTime => UtcTime::decode(reader)?.to_unix_duration(),
        _ => GeneralizedTime::decode(reader)?.to_unix_duration(),
    };
    Ok(UNIX_EPOCH + since_epoch)
}

/// One of a certificate's dates as text, such as `2027-01-03T14:30:00Z`.
pub(super) fn show_date(date: SystemTime) -> String {
    let date = DateTime::from_unix_duration(date.duration_since(UNIX_EPOCH).unwrap_or_default());
    date.map_or_else(|error| error.to_string(), |date| date.to_string())
}
