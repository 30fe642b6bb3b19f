//! Describes the user's executable to the cluster.

use alloc::format;
use alloc::string::String;

use serde::{Deserialize, Serialize};

pub use crate::id::ProgramId;
use crate::limit::PROGRAM_BYTES_MAX;

/// What a worker must know of a program before it fetches it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The hash of the executable's contents.
    pub id: ProgramId,
    pub bytes: u64,
    /// The platform that the executable was built for.
    pub platform: Platform,
    /// The executable's file name, for display and for `argv[0]`.
    pub name: String,
}

impl Program {
    /// Checks the size of an executable.
    ///
    /// # Errors
    /// The reason why a cluster refuses it.
    pub fn check_size(bytes: u64) -> Result<(), String> {
        if bytes > PROGRAM_BYTES_MAX {
            return Err(format!(
                "the executable has {bytes} bytes, and the limit is {PROGRAM_BYTES_MAX}: strip it \
                 of its debug information, or read large data from files"
            ));
        }
        Ok(())
    }
}

/// The unit in which a program is transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Piece {
    /// The encoded [`Manifest`](crate::blob::Manifest). Sent first, so that the receiver can skip
    /// chunks that it has.
    Manifest,
    /// The chunk with this index.
    Chunk(u32),
    /// A compressed chunk. Requested only from a client that [offers
    /// compression](crate::wire::client::FromClient::OfferCompression).
    Compressed {
        chunk: u32,
        /// Always `None`, and kept for its byte on the wire.
        retired: Option<()>,
    },
    /// A chunk as its difference from the earlier build `base`, which the client has offered.
    Patch { chunk: u32, base: ProgramId },
}

/// The platform that a program was built for, or that a worker provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// Processor, as `std::env::consts::ARCH` names it.
    pub arch: String,
    /// Operating system, as `std::env::consts::OS` names it.
    pub os: String,
    /// The glibc version (major, minor) that a program requires or a worker provides. `None` for a
    /// static or musl program, and for a worker without glibc. See also [`Self::PORTABLE`].
    pub glibc: Option<(u16, u16)>,
}

impl Platform {
    /// The `glibc` value that marks a script which runs on any processor. Releases before 0.1.2
    /// read it as a requirement that every glibc meets, and still check `arch`.
    pub const PORTABLE: Option<(u16, u16)> = Some((0, 0));

    /// Whether a program built for `self` runs on the architecture `arch`.
    pub fn runs_on(&self, arch: &str) -> bool {
        self.glibc == Self::PORTABLE || self.arch == arch
    }

    /// Why a program built for `self` cannot run on `worker`; `None` when it can.
    pub fn incompatibility(&self, worker: &Self) -> Option<String> {
        if !self.runs_on(&worker.arch) || self.os != worker.os {
            return Some(alloc::format!(
                "the program is built for {}-{}, the worker is {}-{}: if it is a Rust program, \
                 build it for the worker's target; if it is a Python program, declare its \
                 dependencies in the script (PEP 723), or start it from a machine of the worker's architecture",
                self.arch,
                self.os,
                worker.arch,
                worker.os
            ));
        }
        match (self.glibc, worker.glibc) {
            (None | Self::PORTABLE, _) => None,
            (Some((major, minor)), None) => Some(alloc::format!(
                "the program needs glibc {major}.{minor}, the worker has none: build it for a \
                 musl target"
            )),
            (Some(needs), Some(has)) => (needs > has).then(|| {
                alloc::format!(
                    "the program needs glibc {}.{}, the worker has {}.{}: link it statically, with \
                     `RUSTFLAGS=-Ctarget-feature=+crt-static cargo run --release --target \
                     {}-unknown-linux-gnu`",
                    needs.0,
                    needs.1,
                    has.0,
                    has.1,
                    self.arch
                )
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linux(arch: &str, glibc: Option<(u16, u16)>) -> Platform {
        Platform { arch: arch.into(), os: "linux".into(), glibc }
    }

    #[test]
    fn platform_mismatch_error_names_both_glibc_versions_or_the_architecture() {
        let worker = linux("x86_64", Some((2, 31)));
        assert_eq!(linux("x86_64", Some((2, 31))).incompatibility(&worker), None);
        assert_eq!(linux("x86_64", None).incompatibility(&worker), None);
        assert_eq!(linux("aarch64", Platform::PORTABLE).incompatibility(&worker), None);
        let newer = linux("x86_64", Some((2, 36))).incompatibility(&worker).unwrap();
        assert!(newer.contains("2.36") && newer.contains("2.31"), "{newer}");
        assert!(linux("aarch64", None).incompatibility(&worker).unwrap().contains("aarch64"));
    }
}
