//! Tests that a stored result is used only while all that its call has read is as it was.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::compiler::{Compiler, diagnostics};

const WAYS: [&str; 3] = ["cached", "single", "named"];

/// The program `reading`, with a folder and a cache of its own.
struct Project {
    compiler: Compiler,
    folder: PathBuf,
    mode: String,
    flag: String,
}

/// What a start of the program has done.
struct Start {
    printed: String,
    computed: Vec<String>,
    notices: String,
}

impl Project {
    fn new() -> Self {
        let compiler = Compiler::new();
        let folder = compiler.out.path().join("project");
        fs::create_dir_all(folder.join("folder")).unwrap();

        let project = Self { compiler, folder, mode: String::new(), flag: String::new() };
        project.compile(false);
        project
    }

    fn compile(&self, is_edited: bool) {
        let mut rustc = self.compiler.rustc(Path::new("tests/ui/cached/reading.rs"));
        let built = rustc.args(is_edited.then_some("--cfg=edited")).output().unwrap();
        assert!(built.status.success(), "{}", diagnostics(&built));
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.join(name), text).unwrap();
    }

    fn link(&self, target: &str) {
        _ = fs::remove_file(self.folder.join("current"));
        std::os::unix::fs::symlink(target, self.folder.join("current")).unwrap();
    }

    fn start(&self, way: &str, calls: &str) -> Start {
        let output = Command::new(self.compiler.out.path().join("reading"))
            .arg(&self.flag)
            .current_dir(&self.folder)
            .env_remove("ALLHANDS_CLUSTER")
            .env("ALLHANDS_CACHE", self.compiler.out.path().join(format!("cache-{way}")))
            .envs([("READING_WAY", way), ("READING_CALLS", calls)])
            .envs(Some(("READING_MODE", &self.mode)).filter(|_| !self.mode.is_empty()))
            .output()
            .unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{said}");

        let computed = said.lines().filter_map(|line| line.strip_prefix("computes "));
        Start {
            printed: String::from_utf8(output.stdout).unwrap(),
            computed: computed.map(Into::into).collect(),
            notices: said.lines().filter(|line| line.starts_with("allhands: ")).collect(),
        }
    }

    /// Expects that `calls` give what they do without the cache, and that `count` of them run.
    #[track_caller]
    fn expect(&self, calls: &str, count: usize, cause: &str) {
        let wanted = self.start("plain", calls).printed;
        for way in WAYS {
            let Start { printed, computed, notices } = self.start(way, calls);
            assert_eq!((&printed, computed.len()), (&wanted, count), "{way} {calls}: {notices}");
            assert!(notices.contains(cause), "{way} {calls}: {notices}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn result_is_computed_again_only_if_what_it_has_read_has_changed() {
    let mut project = Project::new();
    type Change = fn(&mut Project);
    let cases: [(&str, &str, Change); 8] = [
        ("file", "`file` has appeared", |it| it.write("file", "1")),
        ("lazy", "`settings` has appeared", |it| it.write("settings", "1")),
        ("listing", "the names in `folder` have changed", |it| it.write("folder/new", "")),
        ("size", "`sized` has appeared", |it| it.write("sized", "123")),
        ("inner", "`nested` has appeared", |it| it.write("nested", "1")),
        ("forward", "`forwarded` has appeared", |it| it.write("forwarded", "1")),
        ("variable", "the variable READING_MODE has changed", |it| it.mode = "fast".into()),
        ("flag", "the command line has changed", |it| it.flag = "--fast".into()),
    ];

    for (call, cause, change) in cases {
        project.expect(call, 1, "");
        change(&mut project);
        project.expect(call, 1, cause);
    }

    // No call has read what has changed after it.
    project.expect(&cases.map(|(call, ..)| call).join(" "), 0, "");

    for (name, text) in
        [("locked", "1"), ("first/file", "1"), ("second/file", "2"), ("ensured/a", "")]
    {
        fs::create_dir_all(project.folder.join(name).parent().unwrap()).unwrap();
        project.write(name, text);
    }
    project.link("first");
    let detours: [(&str, Change); 5] = [
        ("ensured", |it| it.write("ensured/b", "")),
        ("locked", |it| it.write("locked", "2")),
        ("resolved", |it| it.link("second")),
        ("command", |it| it.write("first/file", "3")),
        ("all", |it| it.mode = "slow".into()),
    ];
    for (call, change) in detours {
        project.expect(call, 1, "");
        change(&mut project);
        project.expect(call, 1, "computed again");
    }
    project.expect("ensured locked resolved command", 0, "");

    project.expect("chain", 1, "");
    project.write("forwarded", "2");
    project.expect("chain", 1, "");

    let names: Vec<_> = (0..100).map(|day| format!("folder/{day}.csv")).collect();
    names.iter().for_each(|name| project.write(name, "old"));
    project.expect(&names[..99].join(" "), 99, "");
    project.expect(&names.join(" "), 1, "");
    project.write("folder/1.csv", "new");
    project.expect(&names.join(" "), 1, "`folder/1.csv` has changed");
    project.write("folder/report", "");
    project.expect(&names.join(" "), 0, "");
}

#[test]
#[ignore = "slow"]
fn random_edits_give_the_results_of_the_uncached_function() {
    const CALLS: [&str; 9] =
        ["a", "b", "lazy", "lazy", "listing", "size", "inner", "variable", "flag"];
    const FILES: [&str; 7] = ["a", "b", "settings", "sized", "nested", "folder/x", "folder/y"];

    let mut project = Project::new();
    let mut seed = blake3::Hasher::new().update(b"1").finalize_xof();
    let mut draw = |count: usize| {
        let mut bytes = [0; 4];
        seed.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % count
    };

    let (mut calls_made, mut calls_computed) = (0, 0);
    for step in 0..1000 {
        // Few values, so that edits are often undone.
        let value = ["", "1", "2", "33"][draw(4)];
        match draw(60) {
            0 => project.compile(draw(2) == 0),
            1..8 => project.mode = value.into(),
            8..15 => project.flag = value.into(),
            _ if value.is_empty() => _ = fs::remove_file(project.folder.join(FILES[draw(7)])),
            _ => project.write(FILES[draw(7)], value),
        }

        let calls = [(); 4].map(|()| CALLS[draw(CALLS.len())]).join(" ");
        let start = project.start(WAYS[draw(3)], &calls);
        assert_eq!(start.printed, project.start("plain", &calls).printed, "step {step}: {calls}");

        calls_made += 4;
        calls_computed += start.computed.len();
    }
    assert!(4 * calls_computed < 3 * calls_made, "{calls_computed} of {calls_made} calls have run");
}
