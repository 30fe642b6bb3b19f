//! Finds the libraries that cargo has built for a test, which can then compile programs with them.

use std::path::{Path, PathBuf};
use std::{env, fs};

use serde_json::Value;

/// The build of the library `name` that this test was linked with. The target directory may hold
/// other builds, so this follows the fingerprints that cargo has recorded for the test's
/// dependencies.
pub(crate) fn library(name: &str) -> PathBuf {
    let hash_of = |path: &Path| path.to_str().unwrap().rsplit_once('-').unwrap().1.to_owned();
    let test = env::current_exe().unwrap();
    let deps = test.parent().unwrap();
    let fingerprints = deps.with_file_name(".fingerprint");

    let (package, target) = (env!("CARGO_PKG_NAME"), env!("CARGO_CRATE_NAME"));
    let record = format!("{package}-{}/test-integration-test-{target}.json", hash_of(&test));
    let record: Value =
        serde_json::from_slice(&fs::read(fingerprints.join(record)).unwrap()).unwrap();
    let dependency = record["deps"].as_array().unwrap().iter().find(|entry| entry[1] == name);
    let wanted = format!("{:016x}", dependency.unwrap()[3].as_u64().unwrap().swap_bytes());

    let mut builds = fingerprints.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let build = builds.find(|build| {
        fs::read_to_string(build.join(format!("lib-{name}"))).is_ok_and(|found| found == wanted)
    });
    deps.join(format!("lib{name}-{}.rlib", hash_of(&build.unwrap())))
}
