//! Which files stay with the program, unless it names them one by one.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Files and folders with credentials, or with the history of a project.
const NAMES: [&str; 16] = [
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
    ".pgpass",
    ".pypirc",
    ".ssh",
    ".svn",
];

/// How much of a file is searched for a key. A longer file is no key.
const KEY_BYTES_MAX: u64 = 16 << 10;

/// Whether a file or folder of this name stays, wherever it is.
pub(super) fn is_secret_name(name: &str) -> bool {
    NAMES.contains(&name) || name.starts_with(".env.")
}

/// Whether a file of the user's own stays. Installed packages have such files as public test data.
pub(super) fn is_secret_file(path: &Path, bytes: u64) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (stem, suffix) = name.rsplit_once('.').unwrap_or((&name, ""));
    let is_named_so = matches!(stem.trim_start_matches('.'), "credentials" | "secrets");
    match suffix {
        "env" | "p12" | "pfx" => true,
        "" | "ini" | "json" | "toml" | "yaml" | "yml" if is_named_so => true,
        "" | "json" | "key" | "pem" => bytes <= KEY_BYTES_MAX && has_private_key(path),
        _ => false,
    }
}

fn has_private_key(path: &Path) -> bool {
    let mut text = Vec::new();
    _ = File::open(path).and_then(|file| file.take(KEY_BYTES_MAX).read_to_end(&mut text));
    String::from_utf8_lossy(&text).contains("PRIVATE KEY-----")
}
