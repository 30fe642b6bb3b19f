//! With no setting, tasks see the program's working directory, and what they write there comes
//! back.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use allhands::prelude::*;

use crate::laptop::{Program, Project, with_both_kinds_of_workers};
use crate::reuse::Reused;
use crate::support::run;

pub(crate) const PROGRAMS: &[Program] = &[
    ("folder-user", folder_user),
    ("folder-writer", folder_writer),
    ("intruder", intruder),
    ("homebody", homebody),
];

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap()
}

fn appender(path: &str) -> File {
    File::options().append(true).create(true).open(path).unwrap()
}

fn folder_user() {
    fs::create_dir_all("in/deep").unwrap();
    fs::write("in/deep/factor", "3").unwrap();
    let scale = |n: u32| {
        let number = |path: &str| read(path).parse::<u32>().unwrap();
        let scaled = number("in/deep/factor") * number(&format!("in/{n}"));
        fs::create_dir_all("out").unwrap();
        fs::write(format!("out/{n}"), scaled.to_string()).unwrap();
    };

    // Each input is written just before its call is made.
    let calls = (0..30).inspect(|n| fs::write(format!("in/{n}"), n.to_string()).unwrap());
    Parallel::new().run(calls.map(delayed(scale))).unwrap();
    assert!((0..30).all(|n| read(format!("out/{n}")) == (3 * n).to_string()));

    // A single call sees both the earlier outputs and a later change.
    fs::write("in/deep/factor", "5").unwrap();
    let both = || read("out/7") + &read("in/deep/factor");
    assert_eq!(delayed(both)().submit().unwrap().result().unwrap(), "215");
}

pub(crate) fn tasks_have_the_folder_with_no_setting() {
    with_both_kinds_of_workers(|dev, copies| {
        let (code, _, errors) = run(&mut Project::new(dev).command("folder-user"));
        // A worker that would have to copy the whole folder needs the setting.
        assert_eq!(
            (code == Some(0), errors.contains("ALLHANDS_SHARE=.")),
            (!copies, copies),
            "{errors}"
        );
    });
}

fn folder_writer() {
    let pool = || Parallel::new().batch_size(1);

    // Equal rows count once each, also in a file that stays open.
    static KEPT_OPEN: LazyLock<Mutex<File>> = LazyLock::new(|| Mutex::new(appender("open.log")));
    let log = |_: u8| {
        appender("rows.csv").write_all(b"row\n").unwrap();
        KEPT_OPEN.lock().unwrap().write_all(b"line\n").unwrap();
    };
    fs::write("rows.csv", "header\n").unwrap();
    for _ in 0..2 {
        pool().run((0..6).map(delayed(log))).unwrap();
    }
    assert_eq!(read("rows.csv"), format!("header\n{}", "row\n".repeat(12)));
    assert_eq!(read("open.log"), "line\n".repeat(12));

    // One of the tasks that write a file anew wins.
    let report = |n: u8| fs::write("report", n.to_string()).unwrap();
    pool().run((0..6).map(delayed(report))).unwrap();
    assert!(read("report").parse::<u8>().unwrap() < 6);

    // What an earlier task has read does not make an update of a later one's write.
    pool().run((0..6).map(delayed(|_: u8| read("rows.csv")))).unwrap();
    pool().run((0..6).map(delayed(log))).unwrap();

    // On one machine there would be one header, and one task would get the claim.
    let with_header = |n: u8| {
        let mut table = appender("table.csv");
        let header = if table.metadata().unwrap().len() == 0 { "n\n" } else { "" };
        writeln!(table, "{header}{n}").unwrap();
    };
    let claim = |_: u8| File::create_new("claim").is_ok();
    let error = pool().run((0..6).map(delayed(with_header))).unwrap_err().to_string();
    assert!(error.contains("table.csv"), "{error}");
    let error = pool().run((0..6).map(delayed(claim))).unwrap_err().to_string();
    assert!(error.contains("claim"), "{error}");

    // A task that panics still returns its files, and a link is among them.
    let crash = || {
        fs::write("crash.log", "why").unwrap();
        symlink("crash.log", "latest").unwrap();
        assert!(read("latest").is_empty(), "as planned");
    };
    assert!(pool().run([delayed(crash)()]).unwrap_err().to_string().contains("as planned"));
    assert_eq!(
        (read("latest"), fs::read_link("latest").unwrap()),
        ("why".into(), "crash.log".into())
    );
}

pub(crate) fn writing_works_as_on_one_machine() {
    with_both_kinds_of_workers(|dev, copies| {
        Project::new(dev)
            .run("folder-writer", if copies { &[("ALLHANDS_SHARE", ".")] } else { &[] });
    });
}

fn intruder() {
    let guarded = ["main.rs", "Cargo.toml", ".env"];
    for file in guarded {
        fs::write(file, "mine").unwrap();
    }
    let write = |path: String| _ = fs::write(path, "theirs");

    for file in guarded.into_iter().chain(["build.rs"]) {
        let error = Parallel::new().run([delayed(write)(file.into())]).unwrap_err().to_string();
        assert!(error.contains(file), "{error}");
    }
    assert!(guarded.iter().all(|file| read(file) == "mine") && !fs::exists("build.rs").unwrap());

    let error = Parallel::new().run([delayed(|| fs::read(".env").is_ok())()]).unwrap_err();
    assert!(error.to_string().contains(".env"), "{error}");

    Parallel::new().share(["."]).run([delayed(write)("main.rs".into())]).unwrap();
    assert_eq!(read("main.rs"), "theirs");
}

pub(crate) fn tasks_cannot_change_code_or_credentials_with_no_setting() {
    let Some(dev) = Reused::hidden(2, "") else { return };
    Project::new(&dev).run("intruder", &[]);
}

fn homebody() {
    fs::write("diary", "private").unwrap();
    let outcome = Parallel::new().run([delayed(|| fs::read_to_string("diary").ok())()]);
    assert!(outcome.unwrap_err().to_string().contains("diary"));
}

pub(crate) fn home_is_not_shared_with_no_setting() {
    let Some(dev) = Reused::hidden(2, "") else { return };
    let project = Project::new(&dev);
    project.run("homebody", &[("HOME", project.directory.to_str().unwrap())]);
}
