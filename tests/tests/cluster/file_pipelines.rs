//! Tests that a task sees the files written by the tasks it depends on, and that the files of
//! intermediate stages reach the program.

use std::fs;

use allhands::Failure;
use allhands::prelude::*;

use crate::laptop::{Program, Project, with_both_kinds_of_workers};
use crate::reuse::Reused;
use crate::support::{Dev, kill_9};

pub(crate) const PROGRAMS: &[Program] =
    &[("stages", stages), ("callers", callers), ("middle", middle), ("survivor", survivor)];

const SHARE: (&str, &str) = ("ALLHANDS_SHARE", ".");

/// One file size for each way that files travel: inside outcomes, as a blob made later, and as a
/// blob made at once.
const SIZES: [usize; 3] = [10, 100_000, 1_100_000];

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap()
}

fn has_files(tag: usize, count: u8) -> bool {
    (0..count).all(|n| fs::read(format!("{tag}-{n}")).unwrap() == vec![n; tag])
        && read("last") == (count - 1).to_string()
}

#[allhands::task]
fn write(n: u8, bytes: usize) -> u8 {
    fs::write(format!("{bytes}-{n}"), vec![n; bytes]).unwrap();
    fs::write("last", n.to_string()).unwrap();
    n + 1
}

#[allhands::task]
fn stage(n: u8, bytes: usize) -> u8 {
    assert!(n == 0 || has_files(bytes, n));
    write(n, bytes)
}

#[allhands::task]
fn pass(n: u8) -> u8 {
    n
}

/// Submits three stages, and drops the first two executions.
fn pipeline(bytes: usize, reads: bool) -> Execution<u8> {
    let first = delayed(write)(0, bytes).submit().unwrap();
    (0..2).fold(first, |last, _| match reads {
        true => stage::delayed(&last, bytes).submit().unwrap(),
        false => write::delayed(&last, bytes).submit().unwrap(),
    })
}

#[allhands::task(wait)]
fn read_after(_earlier: Vec<Execution<u8>>, path: String) -> String {
    read(&path)
}

fn stages() {
    for bytes in SIZES {
        assert!(has_files(bytes, pipeline(bytes, true).result().unwrap()));
    }
    // Four tasks form a diamond. The left one replaces a file and the right one leaves it alone, so
    // the bottom one should see the new contents.
    let top = delayed(write)(0, 1).submit().unwrap();
    let left = stage::delayed(&top, 1).submit().unwrap();
    let right = pass::delayed(&top).submit().unwrap();
    let bottom = read_after::delayed(vec![right, left], "last".to_owned()).submit().unwrap();
    assert_eq!([bottom.result().unwrap(), read("last")], ["1", "1"]);

    // The last call depends on an execution that ends only after the `Parallel` has scanned the
    // folder. It should still see that execution's files.
    let late = std::iter::once_with(|| {
        let first = delayed(write)(0, 2).submit().unwrap();
        first.result().unwrap();
        stage::delayed(&first, 2)
    });
    let early = (0..3).map(delayed(pass));
    assert_eq!(Parallel::new().run(early.chain(late)).unwrap(), [0, 1, 2, 2]);

    let leaf = |n: u8| {
        fs::write(format!("part{n}"), "x").unwrap();
        format!("part{n}")
    };
    let merge = |one: String, other: String| {
        fs::write(&one, read(&one) + &read(&other)).unwrap();
        fs::remove_file(other).unwrap();
        one
    };
    let all = (0..20).into_dist_iter().map(leaf).reduce_with(merge).unwrap().unwrap();
    assert_eq!((read(&all).len(), fs::exists("part16").unwrap()), (20, false));
}

pub(crate) fn stages_see_the_files_of_earlier_stages() {
    with_both_kinds_of_workers(|dev, _| {
        assert_eq!(Project::new(dev).run("stages", &[SHARE]).1, "")
    });
}

fn write_and_forward(bytes: usize) -> Result<Execution<u8>, Failure> {
    Ok(delayed(stage)(write(0, bytes), bytes).submit()?)
}

#[allhands::task(cache)]
fn read_once(path: String) -> String {
    read(&path)
}

fn callers() {
    for bytes in SIZES {
        let follow = |bytes: usize| {
            let forwarded = delayed(write_and_forward)(bytes).submit().unwrap().flatten();
            let seen = read_after::delayed(vec![forwarded], "last".to_owned()).submit().unwrap();
            assert_eq!(seen.result().unwrap(), "1");
            Parallel::new()
                .run([bytes; 3].map(delayed(|bytes| assert!(has_files(bytes, 2)))))
                .unwrap();
        };
        Parallel::new().run([delayed(follow)(bytes)]).unwrap();
        assert!(has_files(bytes, 2));
    }
    let forwarded = delayed(write_and_forward)(1).submit().unwrap().flatten();
    assert!(has_files(1, stage::delayed(&forwarded, 1).submit().unwrap().result().unwrap()));
    // Reading the middle stage's result after the last stage's should not bring back older files.
    assert_eq!((forwarded.result().unwrap(), &*read("last")), (2, "2"));

    let rewrite = || {
        ["old", "new"].map(|text| {
            fs::write("note", text).unwrap();
            read_once::delayed("note".to_owned()).submit().unwrap().result().unwrap()
        })
    };
    assert_eq!(Parallel::new().run([delayed(rewrite)()]).unwrap(), [["old", "new"]]);
}

pub(crate) fn calls_see_the_files_of_their_caller() {
    with_both_kinds_of_workers(|dev, _| {
        assert_eq!(Project::new(dev).run("callers", &[SHARE]).1, "")
    });
}

fn middle() {
    for bytes in SIZES {
        assert!(has_files(bytes, pipeline(bytes, false).result().unwrap()));
        let built = delayed(pipeline)(bytes + 1, false).submit().unwrap();
        assert!(has_files(bytes + 1, built.result().unwrap().result().unwrap()));
    }
}

pub(crate) fn middle_outputs_reach_the_program() {
    let Some(dev) = Reused::hidden(2, "") else { return };
    assert_eq!(Project::new(&dev).run("middle", &[("ALLHANDS_OUTPUTS", ".")]).1, "");
}

#[allhands::task]
fn worker_pid(_after: u8) -> u32 {
    std::os::unix::process::parent_id()
}

/// Kills a worker that has an archive of the earlier stages.
fn survivor() {
    let bytes = SIZES[2];
    let build = |bytes: usize| {
        let first = delayed(write)(0, bytes).submit().unwrap();
        let second = stage::delayed(&first, bytes).submit().unwrap();
        (worker_pid::delayed(&first).submit().unwrap(), second)
    };
    let (worker, second) = delayed(build)(bytes).submit().unwrap().result().unwrap();
    let worker = worker.result().unwrap().to_string();
    assert!(std::env::var("WORKERS").unwrap().split(' ').any(|it| it == worker));
    kill_9(rustix::process::Pid::from_raw(worker.parse().unwrap()).unwrap());
    assert!(has_files(bytes, stage::delayed(&second, bytes).submit().unwrap().result().unwrap()));
}

pub(crate) fn pipeline_survives_a_worker_that_has_its_files() {
    let Some(dev) = Dev::start_hidden(&["--coordinators", "1", "--workers", "2", "--slots", "1"])
    else {
        return;
    };
    let workers = format!("{} {}", dev.pid("worker-1"), dev.pid("worker-2"));
    Project::new(&dev).run("survivor", &[SHARE, ("WORKERS", &workers)]);
}
