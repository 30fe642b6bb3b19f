//! Recognises files that may hold secrets. They are not sent to workers unless the program names
//! them explicitly.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use allhands_os::sync::Mutex;

/// Names of files and directories that hold credentials or version control history.
const SECRET_NAMES: [&str; 17] = [
    ".aws",
    ".azure",
    ".condarc",
    ".docker",
    ".env",
    ".envrc",
    ".git",
    ".git-credentials",
    ".gnupg",
    ".hg",
    ".kube",
    ".netrc",
    ".npmrc",
    ".pgpass",
    ".pypirc",
    ".ssh",
    ".svn",
];

/// The largest file that is searched for a private key. A larger file is assumed not to be one.
const KEY_FILE_BYTES_MAX: u64 = 16 << 10;

static WITHHELD_MODULES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Leaves out these modules of a Python program, whose names suggest a secret. They are not sent as
/// code, and must not travel with the default folder instead.
pub fn withhold_modules(resolved_paths: Vec<PathBuf>) {
    *WITHHELD_MODULES.lock() = resolved_paths;
}

/// Whether a file or directory with this name is excluded, wherever it is.
pub(super) fn is_secret_name(name: &str) -> bool {
    SECRET_NAMES.contains(&name) || name.starts_with(".env.") || name.starts_with(".env-")
}

/// Whether one of the user's own files seems to hold a secret. Files of installed packages are not
/// checked, because packages ship keys as public test data.
pub(super) fn is_secret_file(path: &Path, bytes: u64) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = [".bak", ".old", "~"].iter().fold(&*name, |name, end| name.trim_end_matches(end));
    let (stem, suffix) = name.rsplit_once('.').unwrap_or((name, ""));
    let is_named_so = matches!(stem.trim_start_matches('.'), "credentials" | "secrets")
        || stem.starts_with("client_secret");
    // Only read files whose names suggest a key, because a data directory may have thousands of
    // small files.
    let may_be_key = matches!(suffix, "" | "json" | "key" | "p8" | "pem") || stem.ends_with("key");
    match suffix {
        "" if matches!(stem, "token" | "stored_tokens") && is_in_hugging_face_home(path) => true,
        "env" | "p12" | "pfx" => true,
        "py" if WITHHELD_MODULES.lock().iter().any(|module| module == path) => true,
        "" | "csv" | "ini" | "json" | "toml" | "txt" | "yaml" | "yml" if is_named_so => true,
        _ => may_be_key && bytes <= KEY_FILE_BYTES_MAX && has_private_key(path),
    }
}

/// `HF_HOME` may have any name, but has the models in `hub`.
fn is_in_hugging_face_home(path: &Path) -> bool {
    path.parent().is_some_and(|home| home.ends_with("huggingface") || home.join("hub").is_dir())
}

fn has_private_key(path: &Path) -> bool {
    let mut text = Vec::with_capacity(KEY_FILE_BYTES_MAX as usize);
    _ = File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut text));
    memchr::memmem::find(&text, b"PRIVATE KEY-----").is_some()
}
