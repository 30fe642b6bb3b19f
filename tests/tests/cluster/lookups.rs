//! A program is told of the files, variables and libraries that its tasks look for, and that only
//! its own machine has.

use std::ffi::{c_char, c_int, c_void};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use allhands::prelude::*;

use crate::laptop::{Program, Project, with_both_kinds_of_workers};
use crate::reuse::Reused;
use crate::support::{Dev, eventually, kill_9, output, run};

pub(crate) const PROGRAMS: &[Program] = &[
    ("seeker", seeker),
    ("content", content),
    ("starter", starter),
    ("reader", reader),
    ("loader", loader),
    ("latecomer", latecomer),
    ("leaver", leaver),
    ("returner", returner),
    ("prober", prober),
    ("neglecter", neglecter),
];

/// The settings that the warnings advise, in alphabetical order.
fn advice(errors: &str) -> Vec<&str> {
    let mut all: Vec<_> = errors.lines().filter_map(|it| it.split_once("set ALLHANDS_")).collect();
    all.sort_by_key(|(_, advice)| *advice);
    all.into_iter().map(|(_, advice)| advice).collect()
}

/// Checks that there is one piece of advice, and that its warning names `file`.
#[track_caller]
fn assert_advised(errors: &str, share: &str, file: &str) {
    assert_eq!(
        advice(errors),
        [format!("SHARE={share}")],
        "expected exactly one piece of advice: {errors}"
    );
    assert!(errors.contains(file), "{errors}");
}

fn seeker() {
    for directory in ["out", "frames", "listed", "partly"] {
        fs::create_dir(directory).unwrap();
    }
    for file in ["config", "threaded", "listed/a", "partly/a", "partly/b", "out/log", "passed"] {
        fs::write(file, "mine").unwrap();
    }
    let seek = || {
        assert!(fs::read("config").is_err());
        fs::create_dir_all("out").unwrap();
        std::thread::spawn(|| assert!(!fs::exists("threaded").unwrap())).join().unwrap();
        assert!(fs::read_dir("listed").is_err());
        assert_eq!(fs::read_dir("partly").unwrap().count(), 1);
        File::options().append(true).create(true).open("out/log").unwrap().write_all(b"!").unwrap();
        Command::new("sh").args(["-c", "cat <passed 2>&-"]).output().unwrap();
        assert!(fs::write("frames/1", "").is_err());
        assert!(std::env::var("DRY_RUN").is_err());
    };
    Parallel::new().files(["partly/a"]).outputs(["out"]).run([delayed(seek)()]).unwrap();
}

/// A program whose tasks miss only things that the program lacks too.
fn content() {
    fs::create_dir("data").unwrap();
    for file in ["data/a", "notes"] {
        fs::write(file, "mine").unwrap();
    }
    let work = |n: u8| {
        assert!(fs::read("nowhere").is_err() && std::env::var("NOWHERE").is_err());
        assert_eq!(fs::read_dir("data").unwrap().count(), 1);
        fs::write(std::env::temp_dir().join("scratch"), "").unwrap();
        if !fs::exists("out/deep").unwrap() {
            fs::create_dir_all("out/deep").unwrap();
        }
        fs::write(format!("out/deep/{n}"), [n]).unwrap();
    };
    for _ in 0..2 {
        Parallel::new().files(["data"]).outputs(["out"]).run((0..20).map(delayed(work))).unwrap();
    }
}

fn starter() {
    fs::write("notes", "mine").unwrap();
    Parallel::new()
        .run((0..4).map(delayed(|_| _ = Command::new("true").status().unwrap())))
        .unwrap();
}

pub(crate) fn program_is_told_of_each_file_that_tasks_miss_and_of_no_other() {
    with_both_kinds_of_workers(|dev, _| {
        let (_, errors) = Project::new(dev).run("seeker", &[("DRY_RUN", "1")]);
        assert_eq!(
            advice(&errors),
            ["ENV=DRY_RUN", "SHARE=."],
            "the warnings should advise exactly these settings: {errors}"
        );
        for files in [
            "looked for config, out/log, passed, threaded, which",
            "cannot have found listed/a, partly/b;",
            "could not write frames/1:",
        ] {
            assert!(errors.contains(files), "{errors}");
        }
        assert_eq!(Project::new(dev).run("content", &[("RUST_BACKTRACE", "0")]).1, "");
        let (_, errors) = Project::new(dev).run("starter", &[]);
        assert_advised(&errors, ".", "a command");
    });
}

/// A program whose last task ends only when the test removes a marker directory that all processes
/// see.
fn latecomer() {
    fs::write("config", "mine").unwrap();
    let work = |mark: Option<PathBuf>| {
        let Some(mark) = mark else {
            // This task misses `out`, and then creates it. The program soon has the file too, but
            // must not then report it as one that tasks lacked.
            assert!(!fs::exists("out").unwrap());
            return fs::write("out", "").unwrap();
        };
        fs::create_dir(&mark).unwrap();
        eventually("the test removes the marker", || (!mark.exists()).then_some(()));
        assert!(fs::read("config").is_err());
        fs::write("left", "").unwrap();
    };
    let marks = [None, std::env::var_os("MARK").map(PathBuf::from)];
    Parallel::new()
        .outputs(["out"])
        .batch_size(1)
        .run(marks.into_iter().map(delayed(work)))
        .unwrap();
}

pub(crate) fn program_is_told_of_the_files_of_a_task_that_ends_during_an_election() {
    let Some(dev) = Dev::start_hidden(&["--coordinators", "3", "--workers", "1", "--slots", "1"])
    else {
        return;
    };
    let project = Project::new(&dev);
    let mark = dev.dir().join("mark");
    let mut command = project.command("latecomer");
    command.env("MARK", &mark);
    let running = std::thread::spawn(move || run(&mut command));
    let has_begun = || mark.exists() && project.directory.join("out").exists();
    eventually("the last task begins", || has_begun().then_some(()));
    kill_9(dev.pid(&format!("coordinator-{}", eventually("a leader is elected", || dev.leader()))));
    fs::remove_dir(mark).unwrap();
    let (code, _, errors) = running.join().unwrap();
    assert_eq!(code, Some(0), "the program should succeed: {errors}");
    assert_advised(&errors, ".", "looked for config, which");
    assert!(errors.contains("has written left"), "{errors}");
}

fn has_config() -> bool {
    fs::exists("config").unwrap()
}

fn leaver() {
    let job = Cluster::from_env().unwrap().detached("night", Duration::from_secs(600)).unwrap();
    job.submit(delayed(has_config)()).unwrap();
    print!("{}", job.leave().unwrap());
}

fn returner() {
    let id: allhands::JobId = std::env::var("JOB").unwrap().parse().unwrap();
    assert_eq!(Cluster::from_env().unwrap().job(id).unwrap().results::<bool>().count(), 1);
}

pub(crate) fn program_that_collects_a_detached_job_is_told_what_its_tasks_have_missed() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    let project = Project::new(&dev);
    fs::write(project.directory.join("config"), "mine").unwrap();
    let (job, _) = project.run("leaver", &[]);
    // Collect the job twice, because only the second run is sure to start after the task has ended.
    for _ in 0..2 {
        let (_, errors) = project.run("returner", &[("JOB", &job)]);
        assert_advised(&errors, ".", "config");
    }
}

/// A program whose tasks look for thousands of files, of which the program has only one, near the
/// end.
fn prober() {
    for file in ["named/other", "overrides/5999"] {
        fs::create_dir(file.split_once('/').unwrap().0).unwrap();
        fs::write(file, "mine").unwrap();
    }
    let probe = |n: u32| {
        ["named", "nowhere", "overrides"].map(|it| fs::exists(format!("{it}/{n}")).unwrap())
    };
    Parallel::new().files(["named"]).run((0..6000).map(delayed(probe))).unwrap();
}

pub(crate) fn program_is_told_of_a_file_that_tasks_miss_after_thousands_of_others() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    let (_, errors) = Project::new(&dev).run("prober", &[]);
    assert_advised(&errors, ".", "overrides/5999");
}

fn reader() {
    for file in ["input", ".env", "unused"] {
        fs::write(file, "new").unwrap();
    }
    let read = |name: String| fs::read_to_string(name).unwrap();
    let names = std::env::var("NAMES").unwrap().split(' ').map(String::from).collect::<Vec<_>>();
    print!(
        "{}",
        Parallel::new()
            .files(["input"])
            .run(names.into_iter().map(delayed(read)))
            .unwrap()
            .join(" ")
    );
}

/// A worker has such files if somebody once copied the project to it.
pub(crate) fn program_is_told_if_tasks_use_a_workers_own_file_in_place_of_its_own() {
    with_both_kinds_of_workers(|dev, _| {
        let directory = tempfile::tempdir().unwrap();
        for name in ["input", ".env", "unused", "only-there"] {
            fs::write(directory.path().join(name), "old").unwrap();
        }
        let read = |names: &str| {
            let project = Project::new(dev);
            let program = project.command("reader");
            let mut command = project.enter(Command::new("unshare"));
            let own = r#"mount -t tmpfs -o mode=755 none "$0" && cd "$0" && exec "$@""#;
            command.args(["--map-root-user", "--mount", "sh", "-c", own]).arg(directory.path());
            command.arg(program.get_program()).args(program.get_args()).env("NAMES", names);
            let (code, out, errors) = run(&mut command);
            assert_eq!(code, Some(0), "the program should succeed: {errors}");
            (out, errors)
        };
        assert_eq!(read("input only-there"), ("new old".into(), String::new()));
        let (_, errors) = read(".env");
        assert_advised(&errors, ".:.env", "worker's own .env");
    });
}

#[expect(unsafe_code, reason = "that is how a program opens a library")]
fn loader() {
    unsafe extern "C" {
        fn dlopen(name: *const c_char, flags: c_int) -> *mut c_void;
        fn dlsym(library: *mut c_void, name: *const c_char) -> Option<extern "C" fn() -> c_int>;
    }
    let solve = |name: std::ffi::CString| {
        // SAFETY: the name ends with a zero byte.
        let library = Some(unsafe { dlopen(name.as_ptr(), 1) }).filter(|it| !it.is_null())?;
        // SAFETY: the test has written the library.
        unsafe { dlsym(library, c"solve".as_ptr()) }.map(|solve| solve())
    };
    let name = std::ffi::CString::new(std::env::var("NAME").unwrap()).unwrap();
    print!("{:?}", Parallel::new().run([delayed(solve)(name)]).unwrap()[0]);
}

pub(crate) fn program_is_told_of_a_library_that_tasks_open_and_of_the_files_of_that() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    let project = Project::new(&dev);
    let source = "#include <stdio.h>\nint solve() { return fopen(\"solve.ini\", \"r\") ? 2 : 1; }";
    fs::write(project.directory.join("solve.c"), source).unwrap();
    fs::write(project.directory.join("solve.ini"), "").unwrap();
    let build = ["-shared", "-fPIC", "-o", "libsolve.so", "solve.c"];
    output(project.enter(Command::new("cc")).args(build));
    let library_path = ("LD_LIBRARY_PATH", project.directory.to_str().unwrap());
    for (name, files, solved, missed) in [
        ("libsolve.so", "", "None", Some("libsolve.so")),
        ("./libsolve.so", "", "None", Some("libsolve.so")),
        ("./libsolve.so", "libsolve.so", "Some(1)", Some("solve.ini")),
        ("./libsolve.so", "libsolve.so,solve.ini", "Some(2)", None),
    ] {
        let variables = [library_path, ("NAME", name), ("ALLHANDS_FILES", files)];
        let (out, errors) = project.run("loader", &variables);
        assert_eq!(out, solved, "the task should give the expected result: {errors}");
        match missed {
            Some(file) => assert_advised(&errors, ".", file),
            None => assert!(advice(&errors).is_empty(), "there should be no advice: {errors}"),
        }
    }
}

/// A link cannot come back as an output, so allhands fails the task.
fn make_link() {
    std::os::unix::fs::symlink("elsewhere", "link").unwrap();
}

fn neglecter() {
    let cluster = Cluster::from_env().unwrap();
    let execution = cluster.submit(delayed(make_link)()).unwrap();
    cluster.wait_all().unwrap();
    if std::env::var_os("READS").is_some() {
        assert!(execution.result().is_err());
    }
    allhands::shutdown();
}

pub(crate) fn program_is_told_of_refused_outputs_unless_it_has_read_their_errors() {
    let Some(dev) = Reused::hidden(1, "") else { return };
    let outputs = ("ALLHANDS_OUTPUTS", "link");
    let (_, errors) = Project::new(&dev).run("neglecter", &[outputs]);
    assert!(errors.contains("never awaited: 1"), "{errors}");
    assert_eq!(Project::new(&dev).run("neglecter", &[outputs, ("READS", "1")]).1, "");
}
