//! Reads and writes the four files of an identity, without verifying them.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use allhands_os::disk::{Disk as _, RealDisk};

use super::IdentityError;

pub(super) const CERT_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";
pub(super) const CA_FILE: &str = "ca.pem";
const RESET_KEY_FILE: &str = "reset.key";

/// Contents of an identity's directory.
#[derive(Clone)]
pub struct IdentityFiles {
    /// The directory that the files are loaded from or saved to.
    pub directory: PathBuf,
    pub cert_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    pub ca_pem: Vec<u8>,
    pub reset_key: [u8; 32],
}

impl core::fmt::Debug for IdentityFiles {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "IdentityFiles({})", self.directory.display())
    }
}

impl IdentityFiles {
    pub fn load(directory: &Path) -> Result<Self, IdentityError> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read(&path).map_err(|source| IdentityError::Unreadable { path, source })
        };
        let reset = read(RESET_KEY_FILE)?;
        Ok(Self {
            directory: directory.to_owned(),
            cert_pem: read(CERT_FILE)?,
            key_pem: read(KEY_FILE)?,
            ca_pem: read(CA_FILE)?,
            reset_key: reset.as_slice().try_into().map_err(|_| {
                IdentityError::BadResetKeyLength {
                    path: directory.join(RESET_KEY_FILE),
                    bytes: reset.len(),
                }
            })?,
        })
    }

    /// Creates the directory (mode 0700) and writes the files (secrets with mode 0600). Fails if
    /// the directory exists, so that no identity is overwritten.
    pub fn save(&self) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.directory)?;
        write_new(&self.directory.join(CERT_FILE), &self.cert_pem, 0o644)?;
        write_new(&self.directory.join(KEY_FILE), &self.key_pem, 0o600)?;
        write_new(&self.directory.join(CA_FILE), &self.ca_pem, 0o644)?;
        write_new(&self.directory.join(RESET_KEY_FILE), &self.reset_key, 0o600)
    }

    /// Replaces the directory's certificate with a renewed one.
    pub fn replace_certificate(&self) -> io::Result<()> {
        let path = self.directory.join(CERT_FILE);
        RealDisk.replace(&path, &self.cert_pem)?;
        fs::set_permissions(path, Permissions::from_mode(0o644))
    }
}

/// Creates a file that must not exist yet, and syncs it.
pub fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
