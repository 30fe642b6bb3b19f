//! Tests which originals of replaced or removed files are kept, where, and for how long.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use allhands_originals::{ChangeKind, JobRecord, finish_interrupted, finish_interrupted_in};
use allhands_store::folder::ORIGINALS_DIRECTORY;

use super::simulated_disk::{SimulatedDisk, Weaknesses, kill};
use super::support::{Job, Project};

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Kills a job whose task replaces `a` and `b`, when the first has arrived.
fn kill_halfway(project: &Project, disk: &SimulatedDisk) {
    let names = ["a", "b"];
    names.iter().for_each(|name| project.write(name, "own"));
    let first = project.root.join("a");
    let hook = move |_: Option<&Path>| match fs::read(&first).is_ok_and(|text| text == b"task") {
        true => kill(),
        false => Ok(()),
    };
    let run = || project.run(&mut project.job(), &names.map(|name| (name, Some("task"))));
    assert_eq!(disk.run(Box::new(hook), run), None);
}

#[test]
fn versions_of_the_user_are_kept_without_a_copy_and_those_of_the_job_are_not() {
    let project = Project::new(true);
    project.write("file", "first");
    let inode = project.root.join("file").metadata().unwrap().ino();
    let mut job = project.job();
    for text in ["one", "two"] {
        project.run(&mut job, &[("file", Some(text))]).unwrap();
    }
    project.write("file", "edit");
    project.run(&mut job, &[("file", None)]).unwrap();
    assert_eq!(project.originals(), ["edit", "first"]);
    let record = project.records().remove(0);
    let (first, _) = record.changes().unwrap().files.remove(0).original.unwrap();
    assert_eq!(first.metadata().unwrap().ino(), inode);
    for expected in ["file=edit", "file=first", "file=first"] {
        record.restore(&project.settings, |_| true).unwrap();
        assert_eq!(project.files(), [expected]);
    }
    assert_eq!(fs::read_dir(&project.root).unwrap().count(), 1);
}

#[test]
fn original_stays_as_it_is_when_its_restored_copy_is_edited() {
    let project = Project::new(true);
    project.write("file", "own");
    let mut job = project.job();
    project.run(&mut job, &[("file", None)]).unwrap();
    for _ in 0..2 {
        project.records()[0].restore(&project.settings, |_| true).unwrap();
        assert_eq!(project.files(), ["file=own"]);
        project.write("file", "edit");
    }
}

#[test]
fn tasks_that_arrive_together_share_their_syncs_and_adding_files_needs_none() {
    for (weaknesses, expected) in
        [(Weaknesses::default(), 1), (Weaknesses { lacks_flags: true, ..Weaknesses::default() }, 2)]
    {
        let (project, disk) = Project::simulated(true, weaknesses);
        let mut job = project.job();
        let mut syncs = |names: &[&str], text| {
            let calls = names.iter().map(|name| project.call(&mut job, &[(name, Some(text))]));
            let calls: Vec<_> = calls.collect();
            disk.sync_count.set(0);
            assert!(job.deliver(&calls).iter().all(|outcome| *outcome == Ok(true)));
            disk.sync_count.get()
        };
        ["a", "b", "c", "d"].iter().for_each(|name| project.write(name, "own"));
        assert_eq!(syncs(&["new", "deep/new"], "task"), 0);
        assert_eq!(syncs(&["a"], "own"), 0, "a touched file should stay in place");
        syncs(&["a"], "task");
        assert_eq!(syncs(&["b", "c", "d"], "task"), expected);
    }
}

#[test]
fn hidden_directory_exists_only_for_originals_and_moves_with_the_folder() {
    let mut project = Project::new(false);
    let mut job = project.job();
    project.run(&mut job, &[("a", Some("a")), ("b", Some("b"))]).unwrap();
    let hidden = project.root.join(ORIGINALS_DIRECTORY);
    assert!(!hidden.exists());
    project.write("own", "own");
    project.run(&mut job, &[("own", None)]).unwrap();
    assert_eq!(fs::read_to_string(hidden.join(".gitignore")).unwrap(), "*\n");
    let inside = format!("{ORIGINALS_DIRECTORY}/.gitignore");
    assert!(project.run(&mut job, &[(&inside, None)]).is_err());
    drop(job);
    let moved = project.root.with_file_name("moved");
    fs::rename(std::mem::replace(&mut project.root, moved), &project.root).unwrap();
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(fs::read_to_string(project.root.join("own")).unwrap(), "own");
    project.records()[0].discard(|_| true).unwrap();
    assert!(!project.root.join(ORIGINALS_DIRECTORY).exists());
}

#[test]
fn restoring_in_a_copy_leaves_the_project_alone() {
    let mut project = Project::new(false);
    let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
    project.settings.central = Some(elsewhere.path().into());
    project.write("file", "own");
    project.run(&mut project.job(), &[("file", Some("task"))]).unwrap();
    let first = project.root.clone();
    project.root.set_file_name("copy");
    copy(&first, &project.root);
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(project.files(), ["file=own"]);
    assert_eq!(fs::read_to_string(first.join("file")).unwrap(), "task");
}

#[test]
fn restoring_makes_no_folder_with_the_old_name_of_a_project() {
    let project = Project::new(true);
    project.write("file", "own");
    project.run(&mut project.job(), &[("file", None)]).unwrap();
    fs::rename(&project.root, project.root.with_file_name("renamed")).unwrap();
    let error = project.records()[0].restore(&project.settings, |_| true).unwrap_err();
    assert!(error.to_string().contains("is gone") && !project.root.exists(), "{error}");
}

/// Lets a task remove each file, and returns the notices about the limit.
fn remove(project: &Project, job: &mut Job, names: &[&str]) -> Vec<String> {
    for name in names {
        project.write(name, name);
        project.run(job, &[(name, None)]).unwrap();
    }
    job.notices.drain(..).filter(|text| text.contains("ALLHANDS_ORIGINALS_BYTES")).collect()
}

#[test]
fn oldest_originals_of_ended_jobs_make_room_and_that_is_announced() {
    let mut project = Project::new(true);
    project.settings.bytes_max = 3 * 4096;
    assert_eq!(remove(&project, &mut project.job(), &["a", "b"]), [""; 0]);
    let mut running = project.job();
    let notices = remove(&project, &mut running, &["c", "d"]);
    assert!(
        matches!(&notices[..], [only] if only.contains("the oldest are dropped")),
        "{notices:?}"
    );
    assert_eq!(project.originals(), ["b", "c", "d"]);
    let notices = remove(&project, &mut running, &["e", "f", "g"]);
    assert!(matches!(&notices[..], [only] if only.contains("take over")), "{notices:?}");
    remove(&project, &mut project.job(), &["h"]);
    assert_eq!(project.originals(), ["c", "d", "e", "f", "g", "h"]);
}

#[test]
fn original_of_a_renamed_file_evicts_no_other_and_goes_first_if_its_copy_is_unchanged() {
    let mut project = Project::new(true);
    project.settings.bytes_max = 3 * 4096;
    remove(&project, &mut project.job(), &["a"]);
    let mut job = project.job();
    for name in ["b", "c", "d"] {
        project.write(name, name);
        project.run(&mut job, &[(name, None), (&format!("{name}2"), Some(name))]).unwrap();
    }
    project.run(&mut job, &[("c2", None), ("c3", Some("c"))]).unwrap();
    drop(job);
    assert_eq!(project.originals(), ["a", "b", "c", "d"]);
    project.write("b2", "edited");
    assert_eq!(remove(&project, &mut project.job(), &["e"]), [""; 0]);
    assert_eq!(project.originals(), ["a", "b", "e"]);
}

#[test]
fn rename_onto_an_equal_file_evicts_no_other_original() {
    let mut project = Project::new(true);
    project.settings.bytes_max = 4096;
    remove(&project, &mut project.job(), &["a"]);
    ["b", "done"].iter().for_each(|name| project.write(name, "b"));
    project.run(&mut project.job(), &[("b", None), ("done", Some("b"))]).unwrap();
    assert_eq!(project.originals(), ["a", "b"]);
}

#[test]
fn newest_original_comes_back_although_the_job_has_left_the_contents_of_an_older_one() {
    let project = Project::new(true);
    let mut job = project.job();
    project.write("file", "first");
    File::open(project.root.join("file")).unwrap().set_modified(UNIX_EPOCH).unwrap();
    project.run(&mut job, &[("file", Some("task"))]).unwrap();
    project.write("file", "edit");
    project.run(&mut job, &[("file", Some("first"))]).unwrap();
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(project.files(), ["file=edit"]);
}

#[test]
fn restoring_follows_a_link_in_the_place_of_a_directory() {
    let project = Project::new(true);
    let [data, moved] = ["data", "moved"].map(|name| project.root.join(name));
    fs::create_dir(&data).unwrap();
    project.write("data/file", "own");
    project.run(&mut project.job(), &[("data/file", None)]).unwrap();
    fs::rename(&data, &moved).and_then(|()| symlink(&moved, &data)).unwrap();
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(fs::read_to_string(moved.join("file")).unwrap(), "own");
}

#[test]
fn rename_by_case_can_be_undone() {
    let (project, _) =
        Project::simulated(true, Weaknesses { ignores_case: true, ..Weaknesses::default() });
    project.write("IMG", "photo");
    project.run(&mut project.job(), &[("IMG", None), ("img", Some("photo"))]).unwrap();
    assert_eq!(project.files(), ["img=photo"]);
    project.records()[0].restore(&project.settings, |_| true).unwrap();
    assert_eq!(project.files(), ["IMG=photo"]);
}

#[test]
fn killed_job_of_a_renamed_folder_waits_until_that_is_back() {
    let (project, disk) = Project::simulated(true, Weaknesses::default());
    kill_halfway(&project, disk);
    let renamed = project.root.with_file_name("renamed");
    for (from, to, notice) in
        [(&project.root, &renamed, "is gone"), (&renamed, &project.root, "put in place")]
    {
        fs::rename(from, to).unwrap();
        let notices = finish_interrupted(&project.settings);
        assert!(matches!(&notices[..], [only] if only.contains(notice)), "{notices:?}");
    }
    assert_eq!(project.files(), ["a=task", "b=task"]);
}

#[test]
fn originals_expire_a_month_after_the_last_change_of_their_job_also_in_the_former_place() {
    let mut project = Project::new(true);
    project.write("file", "own");
    project.run(&mut project.job(), &[("file", None)]).unwrap();
    let hidden = project.settings.central.as_ref().unwrap().join(ORIGINALS_DIRECTORY);
    project.settings.former_central = project.settings.central.take();
    let backup = fs::read_dir(&hidden).unwrap().map(|it| it.unwrap().path()).find(|it| it.is_dir());
    let started_long_ago = hidden.join("0000000000001-ab");
    fs::rename(backup.unwrap(), &started_long_ago).unwrap();
    finish_interrupted(&project.settings);
    assert_eq!(project.originals(), ["own"]);
    let journal = File::open(started_long_ago.join("journal")).unwrap();
    journal.set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
    finish_interrupted(&project.settings);
    assert!(!hidden.exists());
}

#[test]
fn killed_job_is_brought_to_an_end_in_a_copy_without_a_change_to_its_folder() {
    let (mut project, disk) = Project::simulated(false, Weaknesses::default());
    kill_halfway(&project, disk);
    disk.stop();
    let first = project.root.clone();
    project.root.set_file_name("copy");
    copy(&first, &project.root);
    let notices = finish_interrupted_in(&project.root);
    assert!(matches!(&notices[..], [only] if only.contains("undone")), "{notices:?}");
    assert_eq!(project.files(), ["a=own", "b=own"]);
    project.root = first;
    assert_eq!(project.files(), ["a=task", "b=own"]);
}

#[test]
fn killed_job_on_a_shared_disk_is_finished_only_by_its_own_machine() {
    let (project, disk) =
        Project::simulated(false, Weaknesses { has_local_locks: true, ..Weaknesses::default() });
    kill_halfway(&project, disk);
    disk.on_other_machine(|| {
        let notices = finish_interrupted_in(&project.root);
        assert!(matches!(&notices[..], [only] if only.contains("on here")), "{notices:?}");
        assert_eq!(project.files(), ["a=task", "b=own"]);
        assert_eq!(project.originals(), ["own", "own"]);
    });
    let notices = finish_interrupted_in(&project.root);
    assert!(matches!(&notices[..], [only] if only.contains("put in place")), "{notices:?}");
    assert_eq!(project.files(), ["a=task", "b=task"]);
}

#[test]
fn files_beside_an_empty_journal_are_kept_and_listed() {
    let project = Project::new(false);
    let backup = project.root.join(ORIGINALS_DIRECTORY).join("9000000000000-ab");
    fs::create_dir_all(&backup).unwrap();
    for (name, text) in
        [("journal", ""), ("1-a", "a"), ("2.slot", "b"), ("../9000000000000-ab.lock", "")]
    {
        fs::write(backup.join(name), text).unwrap();
    }
    finish_interrupted_in(&project.root);
    assert_eq!(project.originals(), ["a", "b"]);
    let [record] = &JobRecord::find_all(&project.directories())[..] else { panic!() };
    assert!(record.changes().unwrap().files.iter().all(|file| file.kind == ChangeKind::Unknown));
    assert_eq!(record.restore(&project.settings, |_| true).unwrap().notices.len(), 2);
}

#[test]
fn link_that_the_user_has_put_in_the_place_of_a_file_stays() {
    let project = Project::new(true);
    let [file, target] = ["file", "target"].map(|name| project.root.join(name));
    project.write("file", "own");
    let mut job = project.job();
    let call = project.call(&mut job, &[("file", Some("task"))]);
    fs::rename(&file, &target).and_then(|()| symlink(&target, &file)).unwrap();
    let error = job.deliver(&[call]).remove(0);
    assert!(error.unwrap_err().contains("has changed since the call"));
    assert!(file.is_symlink());
}

#[test]
fn new_version_is_sparse_and_has_the_extended_attributes_of_the_old_one() {
    let project = Project::new(true);
    let file = project.root.join("file");
    project.write("file", "own");
    let flags = rustix::fs::XattrFlags::empty();
    let has_attributes = rustix::fs::setxattr(&file, "user.tag", b"red", flags).is_ok();
    let text = "\0".repeat(4 << 20);
    project.run(&mut project.job(), &[("file", Some(&text))]).unwrap();
    assert!(fs::read_to_string(&file).unwrap() == text);
    assert!(file.metadata().unwrap().blocks() * 512 < 1 << 20);
    let mut value = [0; 3];
    _ = rustix::fs::getxattr(&file, "user.tag", &mut value);
    assert_eq!(&value == b"red", has_attributes);
}
