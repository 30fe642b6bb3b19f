//! Tests these examples in the same way as those of the parent directory.

use allhands_examples::run;

#[test]
#[ignore = "slow"]
fn fetch_urls_example_downloads_all_pages() {
    let text = run("fetch_urls");
    assert!(text.starts_with("40 pages, 870 bytes in "), "{text}");
}

#[test]
#[ignore = "slow"]
fn db_updates_example_loses_no_update() {
    assert_eq!(run("db_updates"), "200 updates, the table counts 200\n");
}

#[test]
#[ignore = "slow"]
fn rates_example_reuses_a_cached_exchange_rate() {
    let text = run("rates");
    let requests = text.lines().filter_map(|line| line.strip_prefix("  requests so far: "));
    assert_eq!(requests.collect::<Vec<_>>(), ["1", "1", "2"], "{text}");
}
