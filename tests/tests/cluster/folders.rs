//! Tasks see a shared folder as it was when the call was made, whether their worker mounts or
//! copies it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use allhands::prelude::*;
use allhands_test_support::skip;
use rustix::process::{Pid, Signal, kill_process};

use crate::laptop::{Program, Project};
use crate::reuse::Reused;
use crate::support::{Dev, eventually, kill_9, output, processes_of};

pub(crate) const PROGRAMS: &[Program] = &[
    ("scrambler", scrambler),
    ("grower", grower),
    ("sampler", sampler),
    ("meddler", meddler),
    ("patcher", patcher),
    ("resumer", resumer),
    ("stalled", stalled),
    ("renewer", renewer),
    ("idler", idler),
];

/// A file size that is larger than the packs in which small files travel.
const LARGE_BYTES: usize = 9 << 20;

fn sharing() -> Parallel {
    Parallel::new().share(["."])
}

fn noise(seed: u8, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut noise);
    noise
}

/// A path that the program and its tasks all see.
fn mark(name: &str) -> PathBuf {
    Path::new(&std::env::var("ALLHANDS_CLUSTER").unwrap()).join(name)
}

/// Whether the workers mount folders. Skips the test if this machine does not let them.
fn mounts(dev: &Dev) -> bool {
    let worker = eventually("the worker reports whether it mounts or copies folders", || {
        Some(dev.status()?["workers"][0].clone()).filter(|it| it["files"].is_string())
    });
    if let Some(why) = worker["copies_because"].as_str() {
        assert!(
            why.contains("/dev/fuse"),
            "only a lack of /dev/fuse should prevent mounting: {why}"
        );
        skip("this system allows no FUSE");
    }
    worker["files"] == "mounted"
}

fn with_each_way(test: impl Fn(&Dev)) {
    for flags in ["", "--copy-files", "--relocate"] {
        let Some(dev) = Reused::hidden(1, flags) else { return };
        test(&dev);
    }
}

/// The directories, and the hashes of the files, below `root`.
fn describe(root: &Path) -> BTreeMap<PathBuf, Option<String>> {
    let mut all = BTreeMap::new();
    let mut unseen = vec![root.to_owned()];
    while let Some(directory) = unseen.pop() {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            let hash = path.is_file().then(|| blake3::hash(&fs::read(&path).unwrap()).to_string());
            all.insert(path.strip_prefix(root).unwrap().into(), hash);
            unseen.extend(path.is_dir().then_some(path));
        }
    }
    all
}

/// Performs random file operations below `root`, and returns the result of each.
fn scramble(root: &Path, seed: u8) -> Vec<String> {
    let directory = |n: u8| root.join(["a", "b", "a/c", "b/c", "d"][usize::from(n) % 5]);
    let file = |n: u8| directory(n).join(["x", "y"][usize::from(n / 5) % 2]);
    let step = |&[what, one, other]: &[u8; 3]| {
        let open = |appends| File::options().write(true).append(appends).open(file(one));
        let size = usize::from(other) * 1001;
        match what % 14 {
            0 | 1 => fs::create_dir_all(directory(one)),
            2..=4 => fs::write(file(one), noise(other, size)),
            5 => open(true)?.write_all(&[other]),
            6 => open(false)?.write_all_at(&[one; 5000], size as u64),
            7 => open(false)?.set_len(size as u64),
            8 => fs::rename(file(one), file(other)),
            9 => fs::rename(directory(one), directory(other)),
            10 => fs::remove_file(file(one)),
            11 => fs::remove_dir(directory(one)),
            12 => fs::remove_dir_all(directory(one).join("c")),
            _ => File::create_new(file(one)).map(drop),
        }
    };
    let steps = noise(seed, 3 * 12);
    steps
        .as_chunks()
        .0
        .iter()
        .map(|it| format!("{:?}", step(it).map_err(|error: io::Error| error.kind())))
        .collect()
}

fn scrambler() {
    let twin = tempfile::tempdir().unwrap();
    for seed in 0..60 {
        let expected = (describe(twin.path()), scramble(twin.path(), seed), describe(twin.path()));
        let work =
            |seed| (describe(".".as_ref()), scramble(".".as_ref(), seed), describe(".".as_ref()));
        // In every third round the program changes the files itself, instead of a task.
        let got = if seed % 3 == 0 {
            work(seed)
        } else {
            sharing().run([delayed(work)(seed)]).unwrap().remove(0)
        };
        assert_eq!(got, expected, "the operations of seed {seed} should behave as on a local disk");
        assert_eq!(
            describe(".".as_ref()),
            expected.2,
            "the program should see the files as seed {seed} left them"
        );
    }
}

pub(crate) fn random_operations_end_as_they_do_on_a_local_disk() {
    with_each_way(|dev| {
        let (_, errors) = Project::new(dev).run("scrambler", &[]);
        let lines = Vec::from_iter(errors.lines());
        assert!(
            matches!(lines[..], [only] if only.contains("allhands originals")),
            "the only warning should mention `allhands originals`: {errors}"
        );
    });
}

fn grower() {
    fs::create_dir("data").unwrap();
    let count = |n: usize| {
        assert_eq!(fs::read(format!("data/{n}/input")).unwrap(), [n as u8]);
        (fs::read_dir("data").unwrap().count(), std::process::id())
    };
    let submit = |n: usize| {
        fs::create_dir(format!("data/{n}")).unwrap();
        fs::write(format!("data/{n}/input"), [n as u8]).unwrap();
        // Later calls have a higher priority and run first, so the worker must also be able to go
        // back to older versions of the folder.
        delayed(count)(n).priority(n as i16).submit().unwrap()
    };
    let calls: Vec<_> = (0..40).map(submit).collect();
    let (counts, processes): (Vec<_>, BTreeSet<_>) =
        calls.into_iter().map(|call| call.result().unwrap()).unzip();
    assert_eq!(counts, Vec::from_iter(1..=40));
    assert_eq!(processes.len(), 1);
}

pub(crate) fn each_call_sees_its_own_version_in_the_same_process() {
    with_each_way(|dev| {
        for variable in ["ALLHANDS_SHARE", "ALLHANDS_FILES"] {
            assert_eq!(Project::new(dev).run("grower", &[(variable, "data")]).1, "");
        }
    });
}

fn sampler() {
    for n in 0..20 {
        fs::write(n.to_string(), noise(n, 1 << 20)).unwrap();
    }
    fs::write("large", noise(20, 40 << 20)).unwrap();
    let sample = || {
        let mut piece = vec![0; 1000];
        // Open the file for writing, as a database does even for a query.
        let large = File::options().read(true).write(true).open("large").unwrap();
        large.read_exact_at(&mut piece, 30 << 20).unwrap();
        (fs::read("7").unwrap() == noise(7, 1 << 20), fs::metadata("8").unwrap().nlink(), piece)
    };
    let piece = noise(20, 31 << 20)[30 << 20..][..1000].to_vec();
    assert_eq!(sharing().run([delayed(sample)()]).unwrap(), [(true, 1, piece)]);
}

pub(crate) fn only_what_tasks_read_travels() {
    let dev = Dev::start_hidden(&["--coordinators", "1", "--workers", "1"]);
    let Some(dev) = dev.filter(mounts) else { return };
    Project::new(&dev).run("sampler", &[]);
    let stored = output(
        Command::new("du").args(["-sm", "--exclude=programs"]).arg(dev.dir().join("data/worker-1")),
    );
    assert!(
        stored.split('\t').next().unwrap().parse::<u32>().unwrap() < 8,
        "the worker should store less than 8 of the folder's 60 MiB: {stored}"
    );
}

fn meddler() {
    let read = |name: String, go: PathBuf| {
        eventually("the program has changed the file", || go.exists().then_some(()));
        fs::read(name).map(|bytes| bytes.len()).ok()
    };
    for (name, bytes) in [("small", 10), ("packed", 2 << 20), ("large", LARGE_BYTES)] {
        fs::write(name, noise(30, bytes)).unwrap();
        let go = mark(&format!("go-{name}"));
        let call = delayed(read)(name.to_owned(), go.clone()).submit().unwrap();
        fs::write(name, "changed").unwrap();
        File::create(go).unwrap();
        match call.result() {
            Ok(length) => assert_eq!((name, length), ("small", Some(bytes))),
            Err(error) => assert!(
                name != "small"
                    && error.to_string().contains(&format!("{name}: the file has changed")),
                "only a larger file should fail, with an error that says it has changed: {error}"
            ),
        }
    }
}

pub(crate) fn file_that_cannot_be_fetched_fails_even_a_task_that_handles_errors() {
    let Some(dev) = Reused::hidden(1, "").filter(|dev| mounts(dev)) else { return };
    Project::new(&dev).run("meddler", &[("ALLHANDS_SHARE", ".")]);
}

fn patcher() {
    let mut expected = noise(40, LARGE_BYTES);
    fs::write("large", &expected).unwrap();
    let patch = |(at, has_reader): (u64, bool)| {
        let early = has_reader.then(|| File::open("large").unwrap());
        File::options().write(true).open("large").unwrap().write_all_at(b"patch", at).unwrap();
        let mut found = [0; 5];
        early
            .unwrap_or_else(|| File::open("large").unwrap())
            .read_exact_at(&mut found, at)
            .unwrap();
        found
    };
    for (at, has_reader) in [(5_000_000, false), (7, true)] {
        assert_eq!(sharing().run([delayed(patch)((at, has_reader))]).unwrap(), [*b"patch"]);
        expected[at as usize..][..5].copy_from_slice(b"patch");
        assert!(fs::read("large").unwrap() == expected);
    }
}

pub(crate) fn change_of_a_large_file_shows_in_all_its_descriptors_and_comes_back() {
    with_each_way(|dev| _ = Project::new(dev).run("patcher", &[]));
}

/// Prints numbers that show whether its two stages have run again.
fn resumer() {
    let save = |name: String| {
        fs::copy("input", name).unwrap();
        std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos()
    };
    for stage in ["first", "second"] {
        println!("{:?}", sharing().resume(stage).run([delayed(save)(stage.to_owned())]).unwrap());
    }
}

pub(crate) fn named_run_resumes_among_its_own_outputs_but_not_with_other_inputs() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    for is_embedded in [false, true] {
        let project = Project::new(&dev);
        let run = |input: &str| {
            fs::write(project.directory.join("input"), input).unwrap();
            let mut command = project.command("resumer");
            if is_embedded {
                command.env_remove("ALLHANDS_CLUSTER");
            }
            output(&mut command)
        };
        let [first, again, other, other_again] = ["a", "a", "b", "b"].map(run);
        assert_eq!((&first, &other), (&again, &other_again));
        assert!(other.lines().all(|line| !first.contains(line)));
    }
}

/// A program whose task pauses it, and then blocks on reading a shared file.
fn stalled() {
    fs::write("input", "text").unwrap();
    let stall = |(program, reading): (i32, PathBuf)| {
        kill_process(Pid::from_raw(program).unwrap(), Signal::STOP).unwrap();
        fs::write(reading, std::process::id().to_string()).unwrap();
        fs::read("input").is_ok()
    };
    sharing().run([delayed(stall)((std::process::id() as i32, mark("reading")))]).unwrap();
}

pub(crate) fn killed_worker_leaves_no_mount_and_no_waiting_process() {
    let dev = Dev::start_hidden(&["--coordinators", "1", "--workers", "1"]);
    let Some(dev) = dev.filter(mounts) else { return };
    let mut program = Project::new(&dev).command("stalled").stderr(Stdio::null()).spawn().unwrap();
    let task: i32 = eventually("the task starts reading", || {
        fs::read_to_string(dev.dir().join("reading")).ok()?.parse().ok()
    });
    let holders = || processes_of(dev.dir()).iter().filter(|it| it.contains("hold-mount")).count();
    let mounts = fs::read_to_string(format!("/proc/{}/mounts", dev.pid("worker-1"))).unwrap();
    let before = holders();
    kill_9(dev.pid("worker-1"));
    let has_ended = || holders() == 0 && fs::read(format!("/proc/{task}/mounts")).is_err();
    eventually("the task and the mount's process exit", || has_ended().then_some(()));
    program.kill().and_then(|()| program.wait()).unwrap();
    assert!(
        before == 1 && !mounts.contains("allhands /"),
        "expected one process holding the mount, and no mount in the worker's namespace; found \
         {before}: {mounts}"
    );
}

const RENEWED_FILES: usize = 1000;

fn renewer() {
    let renew = || {
        for n in 0..RENEWED_FILES {
            fs::rename(n.to_string(), format!("old-{n}")).unwrap();
            fs::write(n.to_string(), "task").unwrap();
        }
    };
    sharing().run([delayed(renew)()]).unwrap();
}

fn idler() {
    Parallel::new().run([delayed(|| ())()]).unwrap();
}

/// The task's files should all arrive, whether or not the signal interrupts their arrival.
pub(crate) fn program_that_is_stopped_while_files_arrive_leaves_the_task_whole() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        let project = Project::new(&dev);
        let read = |name: String| fs::read_to_string(project.directory.join(name)).unwrap();
        for n in 0..RENEWED_FILES {
            fs::write(project.directory.join(n.to_string()), "own").unwrap();
        }
        let mut program = project.command("renewer").stderr(Stdio::null()).spawn().unwrap();
        while read("0".into()) == "own" {
            assert!(program.try_wait().unwrap().is_none() || read("0".into()) != "own");
        }
        _ = kill_process(Pid::from_child(&program), signal);
        program.wait().unwrap();
        if signal == Signal::KILL {
            project.run("idler", &[]);
        }
        for n in 0..RENEWED_FILES {
            assert_eq!(
                [n.to_string(), format!("old-{n}")].map(read),
                ["task", "own"],
                "both files should be as the task left them after {signal:?}"
            );
        }
    }
}
