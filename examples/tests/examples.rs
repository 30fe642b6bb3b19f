//! Every example runs, prints what it promises and leaves nothing behind. `cargo test` has built
//! them.

use allhands_examples::{run, run_to_its_end, run_with};

#[test]
fn quickstart_prints_five_factorials_and_their_workers() {
    let text = run("quickstart");
    assert!(text.starts_with("[1, 1, 2, 6, 24]\n"), "{text}");
    assert!(text.contains("10000 factorials in "), "{text}");
    let counts = text.lines().filter(|line| line.starts_with("executor "));
    let tasks: usize = counts
        .filter_map(|line| line.split(' ').nth(3).and_then(|count| count.parse::<usize>().ok()))
        .sum();
    assert_eq!(tasks, 10_000, "{text}");
}

#[test]
#[ignore = "slow"]
fn transform_example_returns_results_in_input_order() {
    let text = run("transform");
    assert!(text.starts_with("item 7 squared is 49\n100 items in "), "{text}");
}

#[test]
fn files_example_reports_a_missing_file_among_its_results() {
    let text = run("files");
    assert!(text.contains("one: THIS IS FILE ONE"), "{text}");
    assert!(text.contains("four: cannot be read: ") && text.contains("(os error 2)"), "{text}");
    assert!(text.contains("five: THIS IS FILE FIVE"), "{text}");
}

#[test]
fn cube_example_prints_the_mean_of_each_image() {
    let text = run("cube");
    assert!(text.starts_with("the first three means: [1.000, 2.000, 3.000]\n"), "{text}");
    assert!(text.contains("64 images of 1 MiB in "), "{text}");
}

#[test]
#[ignore = "slow"]
fn broadcast_example_shares_one_model_among_all_tasks() {
    let text = run("broadcast");
    assert!(text.starts_with("the first three scores: [0.4"), "{text}");
    assert!(text.contains("200 predictions by "), "{text}");
}

#[test]
fn walks_example_prints_the_longest_random_walk() {
    let text = run("walks");
    assert!(text.starts_with("16 walks of 8 MiB, the longest way: "), "{text}");
    assert!(text.contains("its last steps: ["), "{text}");
}

#[test]
fn two_tasks_example_prints_both_results() {
    let text = run("two_tasks");
    assert_eq!(text, "9592 primes below 100000\na Collatz sequence of 350 steps\n");
}

#[test]
fn example_builds_the_same_purchase_order_from_values_and_from_task_handles() {
    let (text, errors) = run_to_its_end("orders");
    let order = "Order { text: \"product 42 for user 7\", cents: 4200 }";
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], format!("by value: {order}"));
    assert_eq!(lines[1], format!("by reference: {order}"));
    assert_eq!(lines[2], format!("returned: {order}"));
    assert!(lines[3].starts_with("without a user: it did not run: execution"), "{text}");
    assert_eq!(lines.len(), 4, "{text}");
    assert!(errors.contains("told somebody of product 42 for user 7"), "{errors}");
    assert!(!errors.contains("unfinished executions"), "{errors}");
}

#[test]
fn pipeline_example_counts_letters_and_cancels_remaining_tasks_on_failure() {
    let text = run("pipeline");
    let rest = text.strip_prefix("127995 letters in 8 books, the e 12798 times\n").unwrap();
    let (cancelled, why) = rest.split_once(' ').unwrap();
    assert!(cancelled.parse::<usize>().unwrap() > 0, "{text}");
    assert_eq!(why, "books are not read to their end, because page 3 of book 404 is torn out\n");
}

#[test]
fn kmeans_example_finds_the_centres_that_rayon_finds() {
    let options = ["--points", "17500", "--clusters", "3", "--rounds", "3", "--seed", "7"];
    let printed = run_with("kmeans", &options);
    assert_eq!(printed.0.lines().count(), 3, "{printed:?}");
    assert_eq!(printed, run_with("kmeans_rayon", &options));
}

#[test]
fn words_example_counts_the_words_that_rayon_counts() {
    let files = ["../LICENSE-APACHE", "../README.md", "../docs/ARCHITECTURE.md"];
    let printed = run_with("words", &files);
    assert_eq!(printed.0.lines().count(), 21, "{printed:?}");
    assert_eq!(printed, run_with("words_rayon", &files));
}
