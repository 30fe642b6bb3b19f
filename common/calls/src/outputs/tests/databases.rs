//! Tests that a SQLite database and its journal or log arrive, and are put back, as one thing.

use std::path::Path;

use allhands_originals::finish_interrupted_in;

use super::simulated_disk::{Weaknesses, kill};
use super::support::Project;

/// A database of one page.
pub(super) fn database(version: &str) -> String {
    format!("{:512}", format!("SQLite format 3\0{version}"))
}

pub(super) fn versions(project: &Project) -> Vec<String> {
    project.files().iter().map(|file| file.replace("SQLite format 3\0", "").trim().into()).collect()
}

#[test]
fn journal_does_not_arrive_beside_a_database_that_the_user_has_changed() {
    for is_collected in [false, true] {
        let (project, _) = Project::simulated(true, Weaknesses::default());
        project.write("db", &database("1"));
        let mut job = project.job();
        let mut call = job.call(is_collected);
        call.changes = project.call(&mut job, &[("db-journal", Some("of 1"))]).changes;
        project.write("db", &database("2"));
        let error = job.deliver(&[call]).remove(0).unwrap_err();
        assert!(error.contains("project/db,") && error.contains("has changed since"), "{error}");
        assert_eq!(versions(&project), ["db=2"]);
    }
}

#[test]
fn database_does_not_arrive_beside_a_log_that_the_user_has_made() {
    let project = Project::new(true);
    project.write("db", &database("1"));
    let mut job = project.job();
    let call = project.call(&mut job, &[("db", Some(&database("task")))]);
    project.write("db-wal", "of 1");
    assert!(job.deliver(&[call]).remove(0).unwrap_err().contains("db-wal"));
    assert_eq!(versions(&project), ["db=1", "db-wal=of 1"]);
}

#[test]
fn any_file_of_a_database_puts_back_all_of_them_and_takes_a_newer_log_away() {
    for wanted in ["db", "db-journal"] {
        let project = Project::new(true);
        project.write("db", &database("1"));
        project.write("db-journal", "of 1");
        project.run(&mut project.job(), &[("db-journal", None)]).unwrap();
        assert_eq!(versions(&project), ["db=1"]);
        project.write("db", &database("2"));
        project.write("db-wal", "of 2");
        project.records()[0].restore(&project.settings, |path| path.ends_with(wanted)).unwrap();
        assert_eq!(versions(&project), ["db=1", "db-journal=of 1"]);
        project.records()[1].restore(&project.settings, |path| path.ends_with("db")).unwrap();
        assert_eq!(versions(&project), ["db=2", "db-wal=of 2"]);
        assert_eq!(project.records()[0].discard(|path| path.ends_with(wanted)).unwrap().len(), 2);
    }
}

#[test]
fn tasks_that_change_only_the_log_keep_one_version_of_the_database() {
    let project = Project::new(true);
    project.write("db", &database("1"));
    let mut job = project.job();
    for rows in ["one", "two", "three"] {
        project.run(&mut job, &[("db-wal", Some(rows))]).unwrap();
    }
    assert_eq!(project.originals(), [database("1")]);
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(versions(&project), ["db=1"]);
}

#[test]
fn renamed_database_goes_before_an_only_copy() {
    let mut project = Project::new(true);
    project.settings.bytes_max = 3 * 4096;
    let first = database("1");
    for (name, text) in [("a", "a"), ("b", "b"), ("db", &first), ("db-wal", "of 1")] {
        project.write(name, text);
    }
    let rename =
        [("db", None), ("db-wal", None), ("new", Some(&*first)), ("new-wal", Some("of 1"))];
    for files in [&[("a", None)][..], &rename, &[("b", None)]] {
        project.run(&mut project.job(), files).unwrap();
    }
    assert_eq!(project.originals(), ["a", "b"]);
}

#[test]
fn files_that_are_only_named_like_a_database_and_its_journal_stay_apart() {
    let project = Project::new(true);
    let names = ["travel", "travel-journal"];
    names.iter().for_each(|name| project.write(name, "own"));
    project.run(&mut project.job(), &names.map(|name| (name, Some("task")))).unwrap();
    project.records()[0].restore(&project.settings, |path| path.ends_with("travel")).unwrap();
    assert_eq!(project.files(), ["travel=own", "travel-journal=task"]);
}

#[test]
fn killed_program_never_leaves_a_database_beside_the_log_of_another() {
    for kill_at in 0.. {
        let (project, disk) = Project::simulated(true, Weaknesses::default());
        project.write("db", &database("1"));
        project.write("db-wal", "of 1");
        let mut operations = 0..;
        let hook = move |_: Option<&Path>| {
            if operations.next() == Some(kill_at) { kill() } else { Ok(()) }
        };
        let new = database("2");
        let files = [("db", Some(&*new)), ("db-wal", Some("of 2"))];
        let ended = disk.run(Box::new(hook), || project.run(&mut project.job(), &files));
        let is_whole = || {
            [["db=1", "db-wal=of 1"], ["db=2", "db-wal=of 2"]]
                .iter()
                .any(|it| versions(&project) == it)
        };
        assert!(is_whole() || !project.root.join("db").exists(), "{:?}", versions(&project));
        project.directories().iter().for_each(|directory| _ = finish_interrupted_in(directory));
        assert!(is_whole(), "{:?}", versions(&project));
        if ended.is_some() {
            break;
        }
    }
}
