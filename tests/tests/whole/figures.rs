//! Checks that the README's figures are those of the pages that say how they were measured.

const README: &str = include_str!("../../../README.md");
const PERFORMANCE: &str = include_str!("../../../docs/reference/performance.md");
const BENCHMARKS: &str = include_str!("../../../bench/README.md");

#[test]
fn readme_table_equals_the_page_on_performance() {
    let table = tables(README).into_iter().find(|table| table[0][0] == "milliseconds");
    let rows = table.unwrap().split_off(1);
    assert!(!rows.is_empty());
    for row in rows {
        let [label, ours, others] = row[..] else { panic!("{row:?} should have three cells") };
        let (setting, job) = label.split_once(": ").unwrap();
        let our_column = match setting.contains("three coordinators") {
            true => "allhands, three coordinators",
            false => "allhands",
        };
        assert_eq!(measured(job, our_column), Some(ours), "{label}");
        for other in others.split(", ") {
            let (peer, figure) = other.rsplit_once(' ').unwrap();
            let column = if peer == "`multiprocessing.Pool`" { "what it replaces" } else { peer };
            assert_eq!(measured(job, column), Some(figure), "{label}, for {peer}");
        }
    }
}

#[test]
fn readme_has_the_times_of_the_benchmark_of_trials() {
    let row = tables(BENCHMARKS).concat().into_iter().find(|row| row[0] == "`trials`").unwrap();
    let embedded = |cell: &'static str| cell.split(" / ").next().unwrap();
    let (ours, rayon) = (embedded(row[2]), embedded(row[3]).trim_start_matches("rayon: "));
    let sentence = format!("trials takes {ours} s, and {rayon} s with rayon");
    assert!(README.contains(&sentence), "the README should say: {sentence}");
}

/// A cell of the page on performance.
fn measured(job: &str, column: &str) -> Option<&'static str> {
    tables(PERFORMANCE).iter().find_map(|table| {
        let column = table[0].iter().position(|name| *name == column)?;
        Some(table.iter().find(|row| row[0] == job)?[column].trim_matches('*'))
    })
}

/// The cells of each table, beginning with its header.
fn tables(page: &str) -> Vec<Vec<Vec<&str>>> {
    fn cells(line: &str) -> Vec<&str> {
        line.trim_matches('|').split('|').map(str::trim).collect()
    }
    let tables = page.split("\n\n").filter(|block| block.starts_with('|'));
    tables
        .map(|table| table.lines().filter(|line| !line.contains("---")).map(cells).collect())
        .collect()
}
