//! The recording is process-wide, so whole programs test it: `client/tests/front/cached_reads.rs`
//! and `python/tests/test_reads.py`. These tests cover the parts that need no observer.

use std::fs::{self, File};
use std::time::{Duration, UNIX_EPOCH};

use allhands_common::hex;

use super::facts::{Facts, Subject};
use super::names::Names;
use super::trees::Scope;
use super::variables::SALT;
use super::*;

fn fact_of(path: &Path) -> (Subject, facts::Fact) {
    let subject = Subject::File(PathBytes::new(path));
    let state = subject.look(true, *SALT, Circumstances::none());
    (subject, state.into())
}

fn holds(facts: &Facts) -> bool {
    facts.iter().all(|(subject, fact)| subject.is_in(&fact.state, *SALT, Circumstances::none()))
}

#[test]
fn argument_names_a_path_that_ends_with_it() {
    let texts = ["./1.csv", "a//b.txt", "/data/c", ""].map(Into::into);
    let names = Names::new(texts.into(), Path::new("/project"));
    let is_named = |path: &str| names.find(&PathBytes::new(path)).is_some();

    assert!(["/project/1.csv", "/days/1.csv", "/x/a/b.txt", "/data/c"].into_iter().all(is_named));
    assert!(
        !["/project/11.csv", "/project/b.txt", "/data/c/d", "/project"].into_iter().any(is_named)
    );
}

#[test]
fn folded_files_are_still_compared_but_later_ones_do_not_count() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let write = |name: &str, text: &str, seconds| {
        fs::write(path(name), text).unwrap();
        let time = UNIX_EPOCH + Duration::from_secs(seconds);
        File::open(path(name)).unwrap().set_modified(time).unwrap();
    };

    let names: Vec<_> = (0..20).map(|number| number.to_string()).collect();
    names.iter().for_each(|name| write(name, "old", 100));
    let mut facts: Facts = names.iter().map(|name| fact_of(&path(name))).collect();
    facts.extend([fact_of(&path("missing"))]);

    let scope = |until_ns| Scope::Read { until_ns };
    assert!(folding::fold(&mut facts, 8, scope, 0, Circumstances::none()));
    assert_eq!(facts.len(), 2);

    write("report", "", 200);
    assert!(holds(&facts));
    for (name, text, seconds) in [("7", "new", 100), ("7", "old", 200)] {
        write(name, text, seconds);
        assert!(!holds(&facts), "{text} at {seconds}");
    }

    write("7", "old", 100);
    assert!(holds(&facts));
    write("missing", "", 200);
    assert!(!holds(&facts));
}

/// Cached results are stored with such bytes.
#[test]
fn stored_record_keeps_its_meaning() {
    let missing = "00 0101010101010101 00 00 01 06 0d 2f6e6f2f737563682f66696c65 01 00";
    let check =
        |text: &str| check(&hex::decode(&text.replace(' ', "")).unwrap(), Circumstances::none());

    assert_eq!(check(missing), Ok(()));
    let directory = missing.replace("65 01", "65 02");
    assert_eq!(check(&directory).unwrap_err().to_string(), "`/no/such/file` has changed");
    assert!(check("01").is_err());
}
