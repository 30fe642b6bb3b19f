//! Tests which cached calls have equal keys, and that the key is sent however a call is submitted.
//! The joblib tests that comments name are in its `test_hashing.py` and `test_memory.py` (commit
//! 53cea7b).
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use allhands::__private::{Digest, parts};
use allhands::prelude::*;
use allhands::{Memory, TaskErrorKind, call, task};
use allhands_common::caching::{CacheKey, Caching};

#[track_caller]
fn key<R>(call: &Delayed<R>) -> CacheKey {
    parts(call).key.unwrap()
}

fn caching<R>(call: &Delayed<R>) -> Caching {
    parts(call).policy.caching.unwrap()
}

#[task(cache)]
fn square(x: u64) -> u64 {
    x * x
}

#[task(cache(max_age = "1h", ignore(verbose), namespace = "fx", version = 2))]
fn rate(currency: &str, day: u32, verbose: bool) -> f64 {
    let _ = verbose;
    currency.len() as f64 + f64::from(day)
}

#[task]
fn is_odd(x: u64) -> bool {
    x % 2 == 1
}

#[task(cache)]
fn sum(numbers: &[f64]) -> f64 {
    numbers.iter().sum()
}

#[task(cache)]
fn sum_of_arc(numbers: Arc<Vec<f64>>) -> f64 {
    numbers.iter().sum()
}

#[task(cache)]
fn sum_of_shared(numbers: Shared<[f64]>) -> f64 {
    numbers.iter().sum()
}

#[task(cache)]
fn lengths(words: HashMap<String, u8>) -> usize {
    words.len()
}

#[task(cache)]
fn first_line(path: &Path) -> Result<String, String> {
    Err(format!("{} is empty", path.display()))
}

#[task(cache)]
async fn later(x: u64) -> u64 {
    x + 1
}

/// Modelled on joblib's `test_memory_integration` and `test_memory_args_as_kwargs`.
#[test]
fn identical_calls_have_the_same_cache_key() {
    assert_eq!(key(&square::delayed(3)), key(&square::delayed(3)));
    assert_ne!(key(&square::delayed(3)), key(&square::delayed(4)));
    // The key should not depend on how the call is built.
    assert_eq!(key(&square::delayed(3)), key(&delayed(square)(3)));
    assert_eq!(key(&square::delayed(3)), key(&call(square, (3,))));
    assert_eq!(parts(&square::delayed(3)).args.len(), 1, "the key should not count as an argument");
    let settings = caching(&square::delayed(3));
    let version_parts = Vec::from_iter(settings.version.split('@').map(str::len));
    assert!(settings.function.ends_with("::square") && version_parts == [32, 32], "{settings:?}");
    assert_eq!(
        (settings.namespace.as_str(), settings.max_age_ms, settings.refresh),
        ("", None, false)
    );
    assert!(caching(&square::delayed(3).refresh()).refresh);
    assert_eq!(parts(&delayed(|x: u64| x)(3).refresh()).policy.caching, None);
}

/// Modelled on joblib's `test_memory_ignore`.
#[test]
fn ignored_arguments_do_not_affect_the_cache_key() {
    let one = key(&rate::delayed("EUR", 7, false));
    assert_eq!(one, key(&rate::delayed(String::from("EUR"), 7, true)));
    assert_ne!(one, key(&rate::delayed("EUR", 8, false)));
    assert_ne!(one, key(&rate::delayed("USD", 7, false)));
    let settings = caching(&rate::delayed("EUR", 7, true));
    assert_eq!((settings.version.as_str(), settings.namespace.as_str()), ("v2", "fx"));
    assert_eq!(settings.max_age_ms, Some(3_600_000));
}

/// Modelled on joblib's `test_memory_numpy`, `test_hash_memmap` and `test_dict_hash`.
#[test]
fn cache_key_of_an_array_depends_on_its_content() {
    let numbers = vec![0.5; 20_000];
    let one = key(&sum::delayed(&numbers));
    assert_eq!(one, key(&sum::delayed(numbers.clone())));
    assert_ne!(one, key(&sum::delayed(&numbers[1..])));
    let arc = Arc::new(numbers.clone());
    let held = sum_of_arc::delayed(Arc::clone(&arc));
    assert_eq!(key(&held), key(&sum_of_arc::delayed(arc)));
    assert_eq!(key(&held), key(&sum_of_arc::delayed(Arc::new(numbers.clone()))));
    let words = |backwards: bool| {
        let mut words: Vec<_> = (0..50u8).map(|n| (n.to_string(), n)).collect();
        if backwards {
            words.reverse();
        }
        words.into_iter().collect::<HashMap<_, _>>()
    };
    assert_eq!(key(&lengths::delayed(words(true))), key(&lengths::delayed(words(false))));

    let file = tempfile::NamedTempFile::new().unwrap();
    let other = tempfile::NamedTempFile::new().unwrap();
    let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    std::fs::write(&file, &bytes).unwrap();
    std::fs::write(&other, &bytes).unwrap();
    let [array, other] = [&file, &other].map(|file| Shared::<[f64]>::open(file.path()).unwrap());
    let one = key(&sum_of_shared::delayed(array.clone()));
    assert_eq!(
        one,
        key(&sum_of_shared::delayed(other)),
        "the key should not depend on the file's path"
    );
    assert_eq!(one, key(&sum_of_shared::delayed(array.slice(0..20_000))));
    let parts =
        [array.slice(0..10_000), array.slice(10_000..20_000), array.reshape(&[100, 200]).unwrap()];
    let parts = parts.map(|part| key(&sum_of_shared::delayed(part)));
    assert!(!parts.contains(&one) && parts[0] != parts[1] && parts[1] != parts[2]);
}

mod first {
    #[allhands::task(cache, name = "same")]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

mod again {
    /// Laid out in another way.
    #[allhands::task(cache, name = "same")]
    pub(super) fn same(x: u64, // the argument
    ) -> u64 {
        x
    }
}

mod changed {
    #[allhands::task(cache, name = "same")]
    pub(super) fn same(x: u64) -> u64 {
        x + 1
    }
}

mod leaning {
    #[allhands::task(cache, name = "same", depends_on(super::changed::same))]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

mod leaning_on_that {
    #[allhands::task(cache, name = "same", depends_on(super::leaning::same))]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

mod in_bincode {
    #[allhands::task(cache(version = 1), codec = "bincode", name = "coded")]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

mod in_cbor {
    #[allhands::task(cache(version = 1), codec = "cbor", name = "coded")]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

mod other_result {
    #[allhands::task(cache(version = 1), name = "coded")]
    pub(super) fn same(x: u64) -> u32 {
        x as u32
    }
}

mod leaning_by_number {
    #[allhands::task(cache(version = 1), name = "coded", depends_on(super::changed::same))]
    pub(super) fn same(x: u64) -> u64 {
        x
    }
}

/// Modelled on joblib's `test_memory_name_collision` and
/// `test_memory_in_memory_function_code_change`. Unlike joblib, allhands keeps the results of both
/// versions.
#[test]
fn each_version_of_a_function_has_its_own_cache_keys() {
    let same = key(&first::same::delayed(1));
    let version = |call| caching::<u64>(&call).version;
    let versions = (version(first::same::delayed(1)), version(again::same::delayed(1)));
    assert_eq!(versions.0, versions.1, "comments and layout should not change the version");
    let others = [
        key(&changed::same::delayed(1)),
        key(&leaning::same::delayed(1)),
        key(&leaning_on_that::same::delayed(1)),
    ];
    assert!(!others.contains(&same) && others[0] != others[1] && others[1] != others[2]);
    let coded = key(&in_bincode::same::delayed(1));
    assert_ne!(
        coded,
        key(&in_cbor::same::delayed(1)),
        "functions with different codecs should have different keys"
    );
    assert_ne!(
        coded,
        key(&other_result::same::delayed(1)),
        "a different result type should change the key"
    );
    assert_ne!(coded, key(&leaning_by_number::same::delayed(1)));
    assert!(caching(&leaning_by_number::same::delayed(1)).version.starts_with("v1+"));
}

#[test]
fn namesakes_in_two_functions_or_blocks_have_their_own_keys() {
    macro_rules! namesake {
        () => {{
            #[task(cache)]
            fn cost(x: u64) -> u64 {
                x
            }
            key(&cost::delayed(1))
        }};
    }
    fn elsewhere() -> CacheKey {
        namesake!()
    }
    let keys = [namesake!(), namesake!(), elsewhere()];
    assert!(keys[0] != keys[1] && !keys[..2].contains(&keys[2]));
}

#[task(cache(version = 1))]
fn numbered(x: u64, numbers: &[f64]) -> f64 {
    x as f64 + numbers.iter().sum::<f64>()
}

/// If the keys changed, all cached results would be lost. Modelled on joblib's
/// `test_hashes_stay_the_same`.
#[test]
fn cache_keys_match_golden_values() {
    let keys = [key(&rate::delayed("EUR", 7, true)), key(&numbered::delayed(3, [0.5, 1.5]))];
    let expected = [
        "b889b991e6b551ae48ca5cb1450e5c0a5b0bf3f771bcb5166aebdce8eb8a44c5",
        "1b296ad441b7502cb7c8fe64d02ebc8d50d8b85b9650a1392d318491a8ff65e3",
    ];
    assert_eq!(keys.map(|key| key.to_string()), expected);
}

/// Computes a key by hand, following the description in `client/src/payload/canonical.rs`.
#[test]
fn cache_key_is_computed_as_documented() {
    let mut function = blake3::Hasher::new_derive_key("allhands 2026 cached function");
    for text in ["fx", "keys::rate", "v2", ""] {
        function.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    }
    let shape = Digest(0).bytes(b"visit_f64").bytes(b"");
    function.update(&shape.to_bytes());
    let mut call = blake3::Hasher::new_derive_key("allhands 2026 cached call");
    call.update(function.finalize().as_bytes());
    call.update(b"\x10\x03\0\0\0\0\0\0\0EUR").update(&[0x05, 7, 0, 0, 0]).update(&[0x00]);
    assert_eq!(key(&rate::delayed("EUR", 7, true)).0, *call.finalize().as_bytes());
}

#[task(cache)]
fn size_of<T: 'static>() -> usize {
    std::mem::size_of::<T>()
}

#[task(cache(key = "program"))]
fn of_this_build(x: u64) -> u64 {
    x
}

#[test]
fn instantiations_of_a_generic_task_have_distinct_cache_keys() {
    assert_eq!(key(&size_of::delayed::<u8>()), key(&size_of::delayed::<u8>()));
    assert_ne!(key(&size_of::delayed::<u8>()), key(&size_of::delayed::<u16>()));
    assert!(caching(&of_this_build::delayed(1)).version.len() > 64);
}

/// Modelled on joblib's `test_memory_lambda` and `test_memory_warning_lambda_collisions`.
#[allhands::test]
fn plain_functions_and_closures_can_be_cached() {
    fn twice(x: u64) -> u64 {
        x * 2
    }
    let cluster = Cluster::from_env().unwrap();
    let memory = Memory::new(&cluster);
    let cached = memory.cache(twice);
    assert_eq!(key(&cached(3)), key(&memory.cache(twice)(3)));
    assert_ne!(key(&cached(3)), key(&cached(4)));
    let [one, other] = [memory.cache(|x: u64| x), memory.cache(|x: u64| x + 1)];
    assert_ne!(key(&one(3)), key(&other(3)));
    assert_ne!(key(&cached(3)), key(&memory.clone().namespace("a").cache(twice)(3)));
    // A task should have the same key whether its attribute or a `Memory` makes it cached.
    assert_eq!(key(&memory.cache(square)(3)), key(&square::delayed(3)));
    let hour = memory.max_age(std::time::Duration::from_secs(3600));
    assert_eq!(caching(&hour.cache(square)(3)).max_age_ms, Some(3_600_000));

    assert_eq!(cached(3).submit().unwrap().result().unwrap(), 6);
    let doubled = Parallel::new().run((0..1000).map(&cached)).unwrap();
    assert!(doubled.into_iter().eq((0..1000).map(|x| x * 2)));
}

/// Computes cache keys in the process that runs it, so that two processes can be compared.
#[task]
fn key_there(x: u64) -> [u8; 32] {
    let words = BTreeMap::from([("a", 1u8), ("b", 2)]);
    let words = words.into_iter().map(|(word, n)| (word.to_owned(), n));
    let words = words.collect::<HashMap<_, _>>();
    let mut there = key(&square::delayed(x)).0;
    for (a, b) in there.iter_mut().zip(key(&lengths::delayed(words)).0) {
        *a ^= b;
    }
    there
}

/// Modelled on joblib's `test_hashes_stay_the_same_with_numpy_objects`.
#[allhands::test]
fn cache_keys_are_the_same_in_every_process() {
    assert_eq!(key_there::submit(3).unwrap().result().unwrap(), key_there(3));
}

#[task]
fn squares(first: u64, last: u64) -> u64 {
    let squares: Vec<_> = (first..last).map(|x| square::submit(x).unwrap()).collect();
    squares.iter().map(|square| square.result().unwrap()).sum()
}

/// Every way of submitting a call should send its cache key along, without passing the key to the
/// function as an argument.
#[allhands::test]
fn cached_calls_return_correct_results_however_they_are_submitted() {
    let expected: Vec<u64> = (0..5000).map(|x| x * x).collect();
    assert_eq!(Parallel::new().run((0..5000).map(square::delayed)).unwrap(), expected);
    assert_eq!(Parallel::new().n_jobs(1).run((0..5000).map(square::delayed)).unwrap(), expected);
    let single = Parallel::new().start([square::delayed(7)]).unwrap();
    assert_eq!(single.wait().unwrap(), [49]);
    assert_eq!(squares::submit(0, 10).unwrap().result().unwrap(), 285);
    assert_eq!(later::submit(7).unwrap().result().unwrap(), 8);

    // Cached calls should also work when their arguments are large enough to be stored as blobs.
    let numbers = vec![0.5; 300_000];
    assert_eq!(sum::submit(&numbers).unwrap().result().unwrap(), 150_000.0);
    let summed = Parallel::new().max_nbytes(Some(0)).run([sum::delayed(&numbers)]).unwrap();
    assert_eq!(summed, [150_000.0]);

    // Cached calls should also work when an argument is an execution.
    let five = squares::submit(0, 3).unwrap();
    let call = square::delayed(&five);
    assert_eq!(
        parts(&call).key,
        None,
        "a call should have no key yet while an argument is an execution"
    );
    assert_eq!(call.submit().unwrap().result().unwrap(), 25);
    let call = rate::delayed("EUR", 7, is_odd::submit(7).unwrap());
    assert_eq!(
        key(&call),
        key(&rate::delayed("EUR", 7, false)),
        "an execution as an ignored argument should not affect the key"
    );
    assert_eq!(call.submit().unwrap().result().unwrap(), 10.0);
}

#[allhands::test]
fn task_error_does_not_show_the_cache_key() {
    let error = first_line::submit(Path::new("/a")).unwrap().result().unwrap();
    assert_eq!(error, Err("/a is empty".into()));
    fn fails(x: u32) -> u32 {
        assert!(x > 7, "it is {x}");
        x
    }
    let cluster = Cluster::from_env().unwrap();
    let call = Memory::new(&cluster).cache(fails)(7);
    let error = call.submit().unwrap().result().unwrap_err();
    assert!(matches!(error.kind(), TaskErrorKind::Ended(_)));
    assert_eq!(error.arguments(), "(7)");
}
