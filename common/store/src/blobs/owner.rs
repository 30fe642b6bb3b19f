//! The owners of pins, and their form in file names.

use std::fmt;
use std::str::FromStr;

use allhands_common::id::JobId;

/// The owner of a pin, which keeps a blob from being evicted. A blob may have any number of owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    /// A job, which pins the blob until the job ends.
    Job(JobId),
    /// The result cache. Its results can be recomputed, so a blob with no other pin is evicted when
    /// there is no other room. Not persistent.
    Cache,
    /// A temporary pin by this process or one on the same machine, under a number that this process
    /// assigns. Not persistent.
    Lease(u64),
}

impl Owner {
    /// Whether its pins outlive the process.
    pub(super) const fn is_persistent(self) -> bool {
        match self {
            Self::Job(_) => true,
            Self::Cache | Self::Lease(_) => false,
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Job(id) => write!(f, "job-{id}"),
            Self::Cache => f.write_str("cache"),
            Self::Lease(number) => write!(f, "lease-{number}"),
        }
    }
}

/// A text that names no owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot parse the name of a blob's owner: expected `job-NUMBER`, `cache` or `lease-NUMBER`"
)]
pub struct ParseOwnerError;

impl FromStr for Owner {
    type Err = ParseOwnerError;

    fn from_str(text: &str) -> Result<Self, ParseOwnerError> {
        if text == "cache" {
            return Ok(Self::Cache);
        }
        let (kind, rest) = text.split_once('-').ok_or(ParseOwnerError)?;
        match kind {
            "job" => rest.parse().map(Self::Job).map_err(|_| ParseOwnerError),
            "lease" => rest.parse().map(Self::Lease).map_err(|_| ParseOwnerError),
            _ => Err(ParseOwnerError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_the_owner_that_pins_a_blob_round_trips_as_text() {
        for owner in [Owner::Job(JobId(7)), Owner::Cache, Owner::Lease(u64::MAX)] {
            assert_eq!(owner.to_string().parse(), Ok(owner));
        }
        for wrong in ["", "job", "job-", "job-x", "cache-", "somebody-1"] {
            assert_eq!(wrong.parse::<Owner>(), Err(ParseOwnerError), "{wrong}");
        }
    }
}
