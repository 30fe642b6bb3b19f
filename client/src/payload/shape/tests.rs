//! Tests for which result types the digest of the type's structure (its shape) can be trusted.

#![expect(dead_code, reason = "only the types are looked at")]

use std::collections::HashMap;
use std::time::Duration;

use chrono::NaiveDate;
use serde::Deserialize;

use super::*;

/// Returns whether results of type `T` from old releases are safe to use, and whether every change
/// of `T` would change its digest.
fn trust<T: DeserializeOwned>() -> (bool, bool) {
    let shape = of::<T>();
    (shape.trusts_old_results, shape.detects_all_changes)
}

#[derive(Deserialize)]
struct List {
    #[serde(alias = "number")]
    value: u8,
    next: Option<Box<Self>>,
}

#[derive(Deserialize)]
enum Finding {
    Nothing,
    At(u32),
}

#[test]
fn type_that_was_seen_whole_is_exact() {
    assert_eq!(trust::<Result<Vec<(String, f64)>, String>>(), (true, true));
    assert_eq!(trust::<(HashMap<String, Option<Option<char>>>, Duration, ())>(), (true, true));
    assert_eq!(trust::<List>(), (true, true));
    assert_eq!(
        trust::<Result<u8, (NaiveDate, Finding)>>(),
        (true, true),
        "the error type should be ignored, since errors are not cached"
    );
}

#[test]
fn results_with_an_enum_a_refused_last_part_or_names_are_kept_but_checked() {
    assert_eq!(trust::<Vec<Finding>>(), (true, false));
    assert_eq!(trust::<(u32, NaiveDate)>(), (true, false));
    assert_eq!(trust::<serde_json::Value>(), (true, false));
    assert_eq!(trust::<Result<crate::Shared<[f64]>, crate::Failure>>(), (true, false));
}

#[test]
fn type_with_a_hidden_part_or_a_null_that_cbor_loses_is_not_sound() {
    assert_eq!(trust::<(NaiveDate, u32)>(), (false, false));
    assert_eq!(trust::<HashMap<NaiveDate, u32>>(), (false, false));
    assert_eq!(trust::<Result<Finding, String>>(), (false, false));
    assert_eq!(trust::<Option<serde_json::Value>>(), (false, false));
}

#[test]
fn digest_changes_with_the_order_and_the_types_of_fields() {
    macro_rules! digest_of {
        ($($field:ident: $type:ty),*) => {{
            #[derive(Deserialize)]
            struct T { $($field: $type),* }
            of::<Vec<T>>().digest
        }};
    }
    let digests = [
        digest_of!(a: u32, b: u32),
        digest_of!(b: u32, a: u32),
        digest_of!(a: u32, b: i32),
        digest_of!(a: u32, b: Option<u32>),
        digest_of!(a: u32, b: u32, c: u32),
    ];
    for (place, digest) in digests.iter().enumerate() {
        assert!(
            !digests[..place].contains(digest),
            "digest {place} should differ from all earlier digests"
        );
    }
}
