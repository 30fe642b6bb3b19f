//! These examples, as those of the folder above are tested.

use allhands_examples::run;

#[test]
#[ignore = "slow"]
fn pages_are_fetched_by_threads() {
    let text = run("fetch_urls");
    assert!(text.starts_with("40 pages, 870 bytes in "), "{text}");
}

#[test]
#[ignore = "slow"]
fn no_update_of_the_database_is_lost() {
    assert_eq!(run("db_updates"), "200 updates, the table counts 200\n");
}

#[test]
#[ignore = "slow"]
fn exchange_rate_is_requested_once() {
    let text = run("rates");
    let requests = text.lines().filter_map(|line| line.strip_prefix("  requests so far: "));
    assert_eq!(requests.collect::<Vec<_>>(), ["1", "1", "2"], "{text}");
}
