//! Encodes [`BatchOptions`] as a list of names and values. Executors receive the same list as
//! environment variables.
//!
//! This format is fixed: logs, snapshots, messages and already built programs use it. A release
//! stores and forwards names that it does not know, so a new option needs no new protocol version.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use allhands_variables::{
    ALLHANDS_AFFINITY, ALLHANDS_CACHE_STEP, ALLHANDS_DRIVER, ALLHANDS_FILES_TREE,
    ALLHANDS_FILES_TREE_LISTING, ALLHANDS_FIRST_RUN, ALLHANDS_GLIBC_TREE,
    ALLHANDS_GLIBC_TREE_LISTING, ALLHANDS_ISOLATION, ALLHANDS_LIBRARIES_TREE,
    ALLHANDS_LIBRARIES_TREE_LISTING, ALLHANDS_MANY_THREADS, ALLHANDS_OUTPUT_PATHS,
    ALLHANDS_PYTHON_TREE, ALLHANDS_PYTHON_TREE_LISTING, ALLHANDS_RERUN, ALLHANDS_RESULT_REPLICAS,
    ALLHANDS_SPECULATE,
};

use super::{BatchOptions, CacheStep, Isolation, Trees};
use crate::blob::BlobRef;

/// Pairs of name and value. If a name occurs twice, the later value counts.
pub type Variables = Vec<(String, String)>;

/// The maximum encoded size of one option with its name, not counting values of unbounded length.
const OPTION_BYTES_MAX: usize = 128;

impl BatchOptions {
    /// The value of a variable in `env`.
    pub fn env_value(&self, name: &str) -> Option<&str> {
        self.env.iter().rfind(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// An upper bound on the length of the encoding.
    pub fn encoded_bytes_max(&self) -> usize {
        let env = self.env.iter().map(|(name, value)| 16 + name.len() + value.len());
        let Trees { python, files, libraries, glibc } = &self.trees;
        let texts = [
            &python.id_and_fingerprints,
            &files.id_and_fingerprints,
            &libraries.id_and_fingerprints,
            &glibc.id_and_fingerprints,
            &self.output_paths_hex,
        ];
        let stamps = texts.into_iter().flatten().map(|it| OPTION_BYTES_MAX + it.len());
        let others = [
            self.isolation.is_some(),
            self.affinity.is_some(),
            self.cache_step.is_some(),
            self.supports_many_threads,
            self.speculates,
            self.replicas.is_some(),
            self.is_rerun,
            self.is_driver,
            self.first_run.is_some(),
            python.listing_blob.is_some(),
            files.listing_blob.is_some(),
            libraries.listing_blob.is_some(),
            glibc.listing_blob.is_some(),
        ];
        let others = others.map(|is_set| usize::from(is_set) * OPTION_BYTES_MAX);
        env.chain(stamps).chain(others).sum::<usize>() + 8
    }

    /// Sets the option of this name. Returns `false` if there is no such option, or the value is
    /// invalid.
    fn set_option(&mut self, name: &str, value: &str) -> bool {
        fn set<T>(option: &mut Option<T>, value: Option<T>) -> bool {
            *option = value;
            option.is_some()
        }
        fn set_flag(option: &mut bool, value: &str) -> bool {
            *option = value == "1";
            *option
        }
        match name {
            ALLHANDS_ISOLATION => set(&mut self.isolation, parse_isolation(value)),
            ALLHANDS_AFFINITY => set(&mut self.affinity, u64::from_str_radix(value, 16).ok()),
            ALLHANDS_CACHE_STEP => set(&mut self.cache_step, parse_cache_step(value)),
            ALLHANDS_PYTHON_TREE => {
                set(&mut self.trees.python.id_and_fingerprints, Some(value.into()))
            }
            ALLHANDS_FILES_TREE => {
                set(&mut self.trees.files.id_and_fingerprints, Some(value.into()))
            }
            ALLHANDS_PYTHON_TREE_LISTING => {
                set(&mut self.trees.python.listing_blob, parse_listing(value))
            }
            ALLHANDS_FILES_TREE_LISTING => {
                set(&mut self.trees.files.listing_blob, parse_listing(value))
            }
            ALLHANDS_LIBRARIES_TREE => {
                set(&mut self.trees.libraries.id_and_fingerprints, Some(value.into()))
            }
            ALLHANDS_LIBRARIES_TREE_LISTING => {
                set(&mut self.trees.libraries.listing_blob, parse_listing(value))
            }
            ALLHANDS_GLIBC_TREE => {
                set(&mut self.trees.glibc.id_and_fingerprints, Some(value.into()))
            }
            ALLHANDS_GLIBC_TREE_LISTING => {
                set(&mut self.trees.glibc.listing_blob, parse_listing(value))
            }
            ALLHANDS_OUTPUT_PATHS => set(&mut self.output_paths_hex, Some(value.into())),
            ALLHANDS_MANY_THREADS => set_flag(&mut self.supports_many_threads, value),
            ALLHANDS_SPECULATE => set_flag(&mut self.speculates, value),
            ALLHANDS_RESULT_REPLICAS => set(&mut self.replicas, value.parse().ok()),
            ALLHANDS_RERUN => set_flag(&mut self.is_rerun, value),
            ALLHANDS_DRIVER => set_flag(&mut self.is_driver, value),
            ALLHANDS_FIRST_RUN => set(&mut self.first_run, value.parse().ok()),
            _ => false,
        }
    }
}

impl Extend<(String, String)> for BatchOptions {
    fn extend<All: IntoIterator<Item = (String, String)>>(&mut self, variables: All) {
        for (name, value) in variables {
            if !self.set_option(&name, &value) {
                self.env.push((name, value));
            }
        }
    }
}

impl From<Variables> for BatchOptions {
    fn from(variables: Variables) -> Self {
        let mut options = Self::default();
        options.extend(variables);
        options
    }
}

impl From<BatchOptions> for Variables {
    fn from(options: BatchOptions) -> Self {
        let BatchOptions {
            mut env,
            isolation,
            affinity,
            cache_step,
            supports_many_threads,
            trees,
            speculates,
            output_paths_hex,
            replicas,
            is_rerun,
            first_run,
            is_driver,
        } = options;
        let Trees { python, files, libraries, glibc } = trees;
        let listing = |BlobRef { id, bytes }| format!("{id} {bytes}");
        let all = [
            (ALLHANDS_ISOLATION, isolation.map(|isolation| isolation_text(isolation).into())),
            (ALLHANDS_AFFINITY, affinity.map(|number| format!("{number:016x}"))),
            (ALLHANDS_CACHE_STEP, cache_step.map(cache_step_text)),
            (ALLHANDS_PYTHON_TREE, python.id_and_fingerprints),
            (ALLHANDS_FILES_TREE, files.id_and_fingerprints),
            (ALLHANDS_PYTHON_TREE_LISTING, python.listing_blob.map(listing)),
            (ALLHANDS_FILES_TREE_LISTING, files.listing_blob.map(listing)),
            (ALLHANDS_MANY_THREADS, supports_many_threads.then(|| "1".into())),
            (ALLHANDS_SPECULATE, speculates.then(|| "1".into())),
            (ALLHANDS_LIBRARIES_TREE, libraries.id_and_fingerprints),
            (ALLHANDS_LIBRARIES_TREE_LISTING, libraries.listing_blob.map(listing)),
            (ALLHANDS_OUTPUT_PATHS, output_paths_hex),
            (ALLHANDS_RESULT_REPLICAS, replicas.map(|count| format!("{count}"))),
            (ALLHANDS_RERUN, is_rerun.then(|| "1".into())),
            (ALLHANDS_FIRST_RUN, first_run.map(|task| format!("{task}"))),
            (ALLHANDS_GLIBC_TREE, glibc.id_and_fingerprints),
            (ALLHANDS_GLIBC_TREE_LISTING, glibc.listing_blob.map(listing)),
            (ALLHANDS_DRIVER, is_driver.then(|| "1".into())),
        ];
        env.extend(
            all.into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .map(|(name, value)| (name.into(), value)),
        );
        env
    }
}

/// Reads the value of [`ALLHANDS_ISOLATION`].
pub fn parse_isolation(value: &str) -> Option<Isolation> {
    [Isolation::Job, Isolation::Task].into_iter().find(|one| isolation_text(*one) == value)
}

const fn isolation_text(isolation: Isolation) -> &'static str {
    match isolation {
        Isolation::Job => "job",
        Isolation::Task => "task",
    }
}

fn parse_cache_step(value: &str) -> Option<CacheStep> {
    match value.split_once(' ').unwrap_or((value, "")) {
        ("find", _) => Some(CacheStep::Find),
        ("reserve", _) => Some(CacheStep::Reserve),
        ("release", _) => Some(CacheStep::Release),
        ("store", us) => Some(CacheStep::Store { task_us: us.parse().ok()? }),
        ("upload", us) => Some(CacheStep::Upload { task_us: us.parse().ok()? }),
        _ => None,
    }
}

fn cache_step_text(step: CacheStep) -> String {
    match step {
        CacheStep::Find => "find".into(),
        CacheStep::Reserve => "reserve".into(),
        CacheStep::Release => "release".into(),
        CacheStep::Store { task_us } => format!("store {task_us}"),
        CacheStep::Upload { task_us } => format!("upload {task_us}"),
    }
}

fn parse_listing(value: &str) -> Option<BlobRef> {
    let (id, bytes) = value.split_once(' ')?;
    Some(BlobRef { id: id.parse().ok()?, bytes: bytes.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::id::BlobId;
    use crate::options::Tree;

    fn variables(all: &[(&str, &str)]) -> Variables {
        all.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    fn encoded(value: &impl serde::Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::encode(value, &mut bytes).unwrap();
        bytes
    }

    /// These names and values must not change: logs of released versions contain them, and released
    /// workers read them.
    #[test]
    fn options_are_encoded_as_the_released_variables() {
        let listing = BlobRef { id: BlobId([0xab; _]), bytes: u64::MAX };
        let listing_text = format!("{} 18446744073709551615", "ab".repeat(listing.id.0.len()));
        let released = encoded(&variables(&[
            ("OWN", "1"),
            ("ALLHANDS_ISOLATION", "task"),
            ("ALLHANDS_AFFINITY", "000000000000007f"),
            ("ALLHANDS_CACHE_STEP", "upload 4294967295"),
            ("ALLHANDS_PYTHON_TREE", "a"),
            ("ALLHANDS_FILES_TREE", "b"),
            ("ALLHANDS_PYTHON_TREE_LISTING", &listing_text),
            ("ALLHANDS_FILES_TREE_LISTING", &listing_text),
            ("ALLHANDS_MANY_THREADS", "1"),
            ("ALLHANDS_SPECULATE", "1"),
            ("ALLHANDS_LIBRARIES_TREE", "c"),
            ("ALLHANDS_LIBRARIES_TREE_LISTING", &listing_text),
            ("ALLHANDS_OUTPUT_PATHS", "2f61"),
            ("ALLHANDS_RESULT_REPLICAS", "3"),
            ("ALLHANDS_RERUN", "1"),
        ]));
        let tree = |stamp: &str| Tree {
            id_and_fingerprints: Some(stamp.into()),
            listing_blob: Some(listing),
        };
        let options = BatchOptions {
            env: variables(&[("OWN", "1")]),
            isolation: Some(Isolation::Task),
            affinity: Some(0x7f),
            cache_step: Some(CacheStep::Upload { task_us: u32::MAX }),
            supports_many_threads: true,
            speculates: true,
            trees: Trees {
                python: tree("a"),
                files: tree("b"),
                libraries: tree("c"),
                ..Trees::default()
            },
            output_paths_hex: Some("2f61".into()),
            replicas: Some(3),
            is_rerun: true,
            first_run: None,
            is_driver: false,
        };
        assert_eq!(encoded(&options), released);
        assert_eq!(codec::decode::<BatchOptions>(&released).unwrap(), options);
        assert!(released.len() <= options.encoded_bytes_max());
    }

    #[test]
    fn each_cache_step_keeps_its_released_text() {
        for text in ["find", "reserve", "release", "store 7", "upload 8"] {
            assert_eq!(parse_cache_step(text).map(cache_step_text).as_deref(), Some(text));
        }
    }

    #[test]
    fn what_a_later_release_has_written_is_passed_on() {
        let later = variables(&[
            ("ALLHANDS_NEW", "1"),
            (ALLHANDS_ISOLATION, "thread"),
            (ALLHANDS_CACHE_STEP, "store"),
        ]);
        let options = BatchOptions::from(later.clone());
        assert_eq!(options, BatchOptions { env: later.clone(), ..BatchOptions::default() });
        assert_eq!(Variables::from(options), later);
    }

    #[test]
    fn later_of_two_values_counts() {
        let options = BatchOptions::from(variables(&[
            (ALLHANDS_ISOLATION, "task"),
            (ALLHANDS_ISOLATION, "job"),
        ]));
        assert_eq!(options.isolation, Some(Isolation::Job));
    }
}
