//! Where originals go, and how much room they get.

use std::path::PathBuf;

use allhands_common::net::host_port::cache_directory;
use allhands_common::options::process::run_context;
use allhands_variables::{ALLHANDS_CACHE, ALLHANDS_ORIGINALS_BYTES};
use bytesize::ByteSize;

/// How much the originals in one hidden directory may take, unless the user sets another limit.
const DEFAULT_BYTES_MAX: u64 = 10_000_000_000;

#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory for the central backup directories, which list all of this user's jobs. `None`
    /// in a task, since the user would not find a worker's.
    pub central: Option<PathBuf>,
    /// Where 0.1.4 has put those.
    pub former_central: Option<PathBuf>,
    /// How much the originals in one hidden directory may take.
    pub bytes_max: u64,
    /// The name under which the job is listed.
    pub program: String,
    /// Whether the folder is a worker's copy, whose originals the user cannot reach.
    pub is_copy: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            central: None,
            former_central: None,
            bytes_max: DEFAULT_BYTES_MAX,
            program: "a task".into(),
            is_copy: false,
        }
    }
}

impl Settings {
    /// # Errors
    /// The limit that the user has set is no size.
    pub fn from_env(program: String) -> Result<Self, String> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let bytes_max = match variable(ALLHANDS_ORIGINALS_BYTES) {
            Some(text) => parse_size(&text.to_string_lossy())?,
            None => DEFAULT_BYTES_MAX,
        };
        let is_copy = run_context().is_in_copy;
        if let Some(cache) = variable(ALLHANDS_CACHE) {
            return Ok(Self {
                central: Some(cache.into()),
                former_central: None,
                bytes_max,
                program,
                is_copy,
            });
        }
        let state = variable("XDG_STATE_HOME").map(PathBuf::from).filter(|it| it.is_absolute());
        let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
        let central = state.map(|state| state.join("allhands"));
        Ok(Self { central, former_central: Some(cache_directory()), bytes_max, program, is_copy })
    }

    /// The directories in which this user's jobs are found, wherever they have run.
    pub fn central_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.central.iter().chain(&self.former_central).cloned()
    }
}

fn parse_size(text: &str) -> Result<u64, String> {
    text.parse::<ByteSize>().map(|size| size.0).map_err(|_| {
        format!(
            "{ALLHANDS_ORIGINALS_BYTES} is {text:?}: set it to a size such as 20GB, or unset it"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_a_number_of_bytes_or_has_a_unit() {
        let sizes = ["0", "50000", "20GB", "1.5 GiB"].map(|text| parse_size(text).unwrap());
        assert_eq!(sizes, [0, 50_000, 20_000_000_000, 3 << 29]);
        assert!(parse_size("much").unwrap_err().contains("20GB"));
    }
}
