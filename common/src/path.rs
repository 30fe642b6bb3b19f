//! A path that the crates without `std` can hold, and that need not be UTF-8.

use core::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The bytes of a Linux path. With the feature `net`, it dereferences to a `Path`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathBytes(Bytes);

impl PathBytes {
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PathBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

#[cfg(feature = "net")]
mod with_std {
    use std::ffi::OsStr;
    use std::ops::Deref;
    use std::os::unix::ffi::OsStrExt;
    use std::path::{Path, PathBuf};

    use super::PathBytes;

    impl PathBytes {
        pub fn new(path: impl AsRef<Path>) -> Self {
            Self::from_bytes(path.as_ref().as_os_str().as_bytes())
        }

        pub fn from_paths(paths: &[PathBuf]) -> Vec<Self> {
            paths.iter().map(Self::new).collect()
        }

        pub fn to_paths(paths: &[Self]) -> Vec<PathBuf> {
            paths.iter().map(|path| path.to_path_buf()).collect()
        }
    }

    impl Deref for PathBytes {
        type Target = Path;

        fn deref(&self) -> &Path {
            OsStr::from_bytes(&self.0).as_ref()
        }
    }

    impl AsRef<Path> for PathBytes {
        fn as_ref(&self) -> &Path {
            self
        }
    }
}
