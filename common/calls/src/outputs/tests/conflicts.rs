//! Tests of a whole program whose files conflict with the user's.

use super::super::collection::Report;
use super::databases::{database, versions};
use super::support::Project;

type Files<'a> = &'a [(&'a str, Option<&'a str>)];

/// Collects a program that has made `changes`, after the user has made `edits`.
fn collect(
    project: &Project,
    changes: Files<'_>,
    edits: &[(&str, &str)],
    keeps_both: bool,
) -> Report {
    let mut job = project.job();
    let mut call = job.call(true);
    call.changes = project.call(&mut job, changes).changes;
    let (collection, _) = call.collected.as_mut().unwrap();
    collection.keeps_both = keeps_both;
    let collection = collection.clone();
    edits.iter().for_each(|(name, text)| project.write(name, text));
    let delivered = job.deliver(&[call]).remove(0);
    assert_eq!(delivered.is_ok(), keeps_both || edits.is_empty(), "{delivered:?}");
    std::mem::take(&mut collection.report())
}

fn project_with(files: &[(&str, &str)]) -> Project {
    let (project, _) = Project::simulated(true, <_>::default());
    files.iter().for_each(|(name, text)| project.write(name, text));
    project
}

#[test]
fn conflict_stops_all_files_unless_both_versions_are_kept() {
    let changes =
        [("a", Some("job")), ("gone", None), ("new", Some("job")), ("sum.csv", Some("job"))];
    let before = [("a", "old"), ("gone", "old"), ("sum.csv", "old")];
    let edits = [("sum.csv", "mine")];

    let project = project_with(&before);
    let report = collect(&project, &changes, &edits, false);
    assert_eq!(project.files(), ["a=old", "gone=old", "sum.csv=mine"]);
    assert_eq!(report.conflicts.len(), 1);

    let project = project_with(&before);
    let report = collect(&project, &changes, &edits, true);
    assert_eq!(
        project.files(),
        ["a=job", "gone=old", "new=job", "sum.csv=mine", "sum.job-7.csv=job"]
    );
    let Report { added, replaced, removed, put_beside, not_removed, .. } = report;
    assert_eq!((added, replaced, removed, put_beside.len(), not_removed.len()), (2, 1, 0, 1, 1));

    let project = project_with(&before);
    assert_eq!(collect(&project, &changes, &[], true).removed, 1);
    assert_eq!(project.files(), ["a=job", "new=job", "sum.csv=job"]);
}

#[test]
fn database_goes_beside_the_users_with_its_log() {
    let (old, theirs, mine) = (database("old"), database("job"), database("mine"));
    let changes = [("r.db", Some(&*theirs)), ("r.db-wal", Some("of job"))];
    for (edit, users) in [
        (("r.db", &*mine), &["r.db=mine"][..]),
        (("r.db-journal", "of mine"), &["r.db=old", "r.db-journal=of mine"]),
    ] {
        let project = project_with(&[("r.db", &old)]);
        collect(&project, &changes, &[edit], true);
        assert_eq!(
            versions(&project),
            [users, &["r.job-7.db=job", "r.job-7.db-wal=of job"]].concat()
        );
    }
}

#[test]
fn database_that_arrives_in_its_place_loses_its_old_log() {
    let project = project_with(&[("db", &database("old")), ("db-wal", "of old"), ("note", "old")]);
    let theirs = database("job");
    let changes = [("db", Some(&*theirs)), ("db-wal", None), ("note", Some("job"))];
    collect(&project, &changes, &[("note", "mine")], true);
    assert_eq!(versions(&project), ["db=job", "note=mine", "note.job-7=job"]);
}
