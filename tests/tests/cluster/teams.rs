//! A namespace of the cache that an admin has opened to several identities.
//!
//! Each function takes the name of its caller, which is no part of the key. So a result shows whose
//! call has computed it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use allhands::prelude::*;
use allhands::{CacheSelection, Failure, Memory};
use serde_json::Value;

use crate::batch::{connect_to, wait_for};
use crate::built_libraries::library;
use crate::laptop::Project;
use crate::owners::{ask, join, respond};
use crate::support::{Dev, eventually, kill_9, output, run};
use crate::user::with_users;

#[allhands::task(cache(namespace = "features", ignore(caller)))]
fn feature(_day: u32, caller: &str) -> String {
    caller.into()
}

#[allhands::task(cache(namespace = "private", ignore(caller)))]
fn private(caller: &str) -> String {
    caller.into()
}

struct User {
    name: &'static str,
    directory: PathBuf,
    program: Cluster,
}

impl User {
    fn join(dev: &Dev, name: &'static str) -> Self {
        let directory = join(dev, name);
        Self { name, program: connect_to(&directory), directory }
    }

    fn call(&self, call: Delayed<String>) -> String {
        self.program.submit(call).unwrap().result().unwrap()
    }

    fn feature(&self, day: u32) -> String {
        self.call(feature::delayed(day, self.name))
    }

    fn private(&self) -> String {
        self.call(private::delayed(self.name))
    }
}

fn start(coordinators: &str) -> Dev {
    Dev::start(&["--coordinators", coordinators, "--workers=1", "--slots=2", "--mix-identities"])
}

/// The namespaces with results that `allhands cache ls` shows, each with its owner.
fn listed(user: &Path) -> String {
    let listing: Value = serde_json::from_str(&respond(user, "cache ls --json")).unwrap();
    let stored = listing["functions"].as_array().unwrap().iter().filter(|it| it["results"] != 0);
    let mut rows: Vec<_> =
        stored.map(|it| format!("{}:{}", it["owner"], it["namespace"])).collect();
    rows.sort_unstable();
    rows.join(" ").replace('"', "")
}

pub(crate) fn members_use_each_others_results_while_the_namespace_is_open() {
    let dev = start("1");
    let [ann, bob, eve] = ["ann", "bob", "eve"].map(|name| User::join(&dev, name));
    assert_eq!([ann.feature(0), bob.feature(0)], ["ann", "bob"]);
    assert_eq!([ann.feature(1), ann.private()], ["ann", "ann"]);

    // Results from before the opening count too.
    respond(dev.dir(), "cache open features ann bob");
    assert_eq!([bob.feature(1), bob.feature(2), ann.feature(2)], ["ann", "bob", "bob"]);
    assert_eq!([bob.private(), eve.feature(1), eve.feature(3)], ["bob", "eve", "eve"]);
    assert_eq!(ann.feature(3), "ann");
    let sweep =
        Parallel::new().on(&bob.program).run((1..4).map(|day| feature::delayed(day, "bob")));
    assert_eq!(sweep.unwrap(), ["ann", "bob", "ann"]);

    // A `Memory` chooses its namespace too.
    let through_memory = |user: &User| {
        let memory = Memory::new(&user.program).namespace("features");
        let now = memory.cache(|_: u8| format!("{:?}", std::time::Instant::now()));
        now(0).submit().unwrap().result().unwrap()
    };
    let [first, second, third] = [&ann, &bob, &eve].map(through_memory);
    assert!(first == second && first != third);

    // What one member refreshes or forgets changes for all.
    assert_eq!(bob.call(feature::delayed(3, "refreshed").refresh()), "refreshed");
    assert_eq!(ann.feature(3), "refreshed");
    let (memory, of_ann) = (Memory::new(&bob.program), ann.feature(4));
    assert!(memory.find(&feature::delayed(4, &of_ann)).unwrap().is_some());
    assert!(memory.forget(&feature::delayed(4, &of_ann)).unwrap());
    assert_eq!(bob.feature(4), "bob");

    // Each keeps what they have computed.
    respond(dev.dir(), "cache close features bob");
    assert_eq!([bob.feature(1), ann.feature(2)], ["bob", "ann"]);
    assert_eq!(ann.call(feature::delayed(1, "again")), "ann");
    assert_eq!(bob.call(feature::delayed(2, "again")), "bob");

    // The team stops using the results of a revoked member.
    respond(dev.dir(), "cache open features bob");
    assert_eq!([bob.feature(5), ann.feature(5), bob.feature(6)], ["bob"; 3]);
    drop((bob, memory));
    respond(dev.dir(), "identity revoke bob");
    assert_eq!(ann.feature(6), "ann");
}

pub(crate) fn only_admins_open_and_close_and_mistakes_are_explained() {
    let dev = Dev::start(&["--coordinators=1", "--workers=0"]);
    let admin = dev.dir();
    let [ann, eve] = ["ann", "eve"].map(|name| join(&dev, name));
    let teams = |user: &Path| {
        let listing: Value = serde_json::from_str(&respond(user, "cache teams --json")).unwrap();
        listing["teams"].to_string().replace('"', "")
    };

    let said = respond(admin, "cache open features ann bbo");
    assert!(said.contains("open to ann, bbo") && said.contains("spelling of bbo,"), "{said}");
    respond(admin, "cache open models cat");
    let before = teams(admin);
    assert!(before.contains("models") && before.contains("[ann,bbo]"), "{before}");
    assert!(teams(&ann).contains("[ann,bbo]") && !teams(&ann).contains("models"));
    assert_eq!(teams(&eve), "[]");

    respond(admin, "identity revoke dan");
    for (user, line, cause) in [
        (&*ann, "cache open features eve", "only an admin"),
        (&*ann, "cache close features", "only an admin"),
        (admin, "cache open  ann", "have chosen no namespace"),
        (admin, "cache open run:night ann", "named run"),
        (admin, "cache open features eve dan", "dan is revoked"),
        (admin, "cache close featurse", "is not open"),
        (admin, "cache close features ann bob", "not open to bob"),
    ] {
        let (code, _, error) = ask(user, line);
        assert!(code == Some(1) && error.contains(cause), "{line}: {error}");
    }
    assert_eq!(teams(admin), before);

    assert!(respond(admin, "cache close features").contains("is closed"));
    assert_eq!(teams(&ann), "[]");
}

pub(crate) fn members_list_clear_and_export_no_private_result_of_another() {
    let dev = start("1");
    let admin = dev.dir();
    let [ann, bob, eve] = ["ann", "bob", "eve"].map(|name| User::join(&dev, name));
    respond(admin, "cache open features ann bob");
    let compute = || {
        for (day, user) in (0..).zip([&ann, &bob, &eve]) {
            assert_eq!([user.feature(day), user.private()], [user.name; 2]);
        }
    };

    compute();
    assert_eq!(listed(&bob.directory), "ann:features bob:features bob:private");
    assert_eq!(listed(&eve.directory), "eve:features eve:private");

    let export = format!("cache export {}", dev.laptop().join("saved").display());
    let (code, out, notice) = ask(&bob.directory, &export);
    assert!(code == Some(0) && out.contains("exported 2 results"), "{out}{notice}");
    assert!(notice.contains("only the results that you have computed"), "{notice}");
    assert_eq!(ask(&bob.directory, &format!("{export}2 --owner ann")).0, Some(1));

    // These remove no result of anybody else.
    respond(&eve.directory, "cache clear --namespace features");
    respond(&bob.directory, "cache clear --namespace features --owner bob");
    let (_, _, notice) = ask(&bob.directory, "cache clear");
    assert!(notice.contains("the results of ann stay: --namespace"), "{notice}");
    assert_eq!(listed(admin), "ann:features ann:private eve:private");

    // An import is the importer's, and so the team's.
    respond(&bob.directory, &export.replace("export", "import"));
    assert_eq!(ann.feature(1), "bob");

    // These remove the team's, or the next call would get them.
    let remaining = "ann:private bob:private eve:features eve:private";
    compute();
    respond(&bob.directory, "cache clear --namespace features");
    assert_eq!(listed(admin), remaining);
    compute();
    let cleared = Memory::new(&bob.program).clear(CacheSelection::Namespace("features".into()));
    assert_eq!((cleared.unwrap(), &*listed(admin)), (2, remaining));

    // An admin stands for the programs that are started in the same place.
    compute();
    respond(admin, "cache open features client");
    respond(admin, "cache clear --namespace features");
    assert_eq!(listed(admin), remaining);
}

/// Waits for the file `gate`. It then fails for Ann on day 0.
#[allhands::task(cache(namespace = "features", ignore(caller, gate)))]
fn gated(day: u32, caller: &str, gate: &Path) -> String {
    wait_for(gate.into());
    assert!((day, caller) != (0, "ann"), "a secret of Ann's");
    caller.into()
}

pub(crate) fn member_waits_for_an_equal_call_and_learns_nothing_of_its_job() {
    let dev = start("1");
    let [ann, bob] = ["ann", "bob"].map(|name| User::join(&dev, name));
    respond(dev.dir(), "cache open features ann bob");

    for (day, expected) in [(0, "bob"), (1, "ann")] {
        let gate = dev.dir().join(format!("gate-{day}"));
        let submit = |user: &User, state: &str| {
            let call = user.program.submit(gated::delayed(day, user.name, &gate)).unwrap();
            let explanation = eventually(state, || {
                let (_, out, _) = ask(&user.directory, &format!("explain {}", call.id()));
                out.contains(state).then_some(out)
            });
            (call, explanation)
        };
        let (of_ann, _) = submit(&ann, "on worker");
        let (of_bob, explanation) = submit(&bob, "another member");
        assert!(!explanation.contains(&of_ann.id().to_string()[..8]), "{explanation}");

        fs::write(&gate, "").unwrap();
        assert_eq!(of_bob.result().unwrap(), expected);
        assert_eq!(of_ann.result().is_ok(), day == 1);
    }
}

pub(crate) fn open_namespace_survives_a_new_leader_and_a_restart() {
    let dev = start("3");
    let [ann, bob] = ["ann", "bob"].map(|name| User::join(&dev, name));
    respond(dev.dir(), "cache open features ann bob");
    assert_eq!(ann.feature(0), "ann");

    let leader = eventually("a leader is elected", || dev.leader());
    kill_9(dev.pid(&format!("coordinator-{leader}")));
    assert_eq!([bob.feature(0), bob.private()], ["ann", "bob"]);

    for id in (1..=3).filter(|id| *id != leader) {
        kill_9(dev.pid(&format!("coordinator-{id}")));
    }
    let _again = [1, 2, 3].map(|id| dev.start_again(&format!("coordinator-{id}")));
    assert_eq!([ann.feature(1), bob.feature(1)], ["ann", "ann"]);
}

/// Four mebibytes, which stay on a worker.
const LARGE_BYTES: usize = 4 << 20;

#[allhands::task(cache(namespace = "features", ignore(byte)))]
fn long(byte: u8) -> String {
    char::from(byte).to_string().repeat(LARGE_BYTES)
}

#[allhands::task(cache(namespace = "features", ignore(byte)))]
fn array(byte: u8) -> Result<Shared<[u8]>, Failure> {
    Ok(allhands::put(&vec![byte; LARGE_BYTES])?)
}

pub(crate) fn large_results_reach_a_member_with_another_unix_user() {
    with_users("--user-ids=60100-60199", |dev| {
        respond(dev.dir(), "cache open features ann bob");

        // Ann's program has ended when Bob's starts.
        for name in ["ann", "bob"] {
            let (user, own) = (User::join(dev, name), name.as_bytes()[0]);
            assert!(user.call(long::delayed(own)) == "a".repeat(LARGE_BYTES));

            let array = user.program.submit(array::delayed(own)).unwrap().ok().unwrap();
            assert_eq!(array[LARGE_BYTES - 1], b'a');
            let in_task = delayed(|array: Shared<[u8]>| array[LARGE_BYTES - 1])(array);
            assert_eq!(user.program.submit(in_task).unwrap().result().unwrap(), b'a');
        }
    });
}

/// A member's copy of the project in `teams/`, with a build of its own.
struct Checkout<'a> {
    project: Project<'a>,
    identity: PathBuf,
}

impl<'a> Checkout<'a> {
    fn build(dev: &'a Dev, name: &str) -> Self {
        let project = Project::new(dev);
        let directory = &project.directory;
        fs::write(directory.join("features.rs"), include_str!("teams/features.rs")).unwrap();
        fs::write(directory.join("program.rs"), include_str!("teams/program.rs")).unwrap();
        fs::create_dir(directory.join("ticks")).unwrap();
        fs::write(directory.join("ticks/monday"), "12").unwrap();

        // As with cargo, the path of the checkout gets into the names of symbols.
        let allhands = library("allhands");
        for (source, flag) in
            [("features.rs", "--crate-type=lib"), ("program.rs", "--extern=features")]
        {
            let mut rustc = Command::new("rustc");
            rustc.arg(directory.join(source)).args(flag.split('=')).env("CHECKOUT", name);
            rustc.args(["--edition=2024", "--out-dir"]).arg(directory).arg("-L").arg(directory);
            rustc.arg(format!("-Cmetadata={}", directory.display()));
            rustc.arg(format!("--extern=allhands={}", allhands.display()));
            rustc.arg(format!("-Ldependency={}", allhands.parent().unwrap().display()));
            output(&mut rustc);
        }
        Self { project, identity: join(dev, name) }
    }

    fn run(&self) -> (String, String) {
        self.run_in(&self.project)
    }

    /// Returns what the program has printed, and its notices.
    fn run_in(&self, folder: &Project<'_>) -> (String, String) {
        let mut program = folder.enter(Command::new(self.project.directory.join("program")));
        let (code, out, notices) = run(program.env("ALLHANDS_CLUSTER", &self.identity));
        assert_eq!(code, Some(0), "{notices}");
        (out.trim().into(), notices)
    }
}

pub(crate) fn checkouts_that_are_built_apart_share_the_results_of_a_version() {
    let dev = start("1");
    let [ann, bob] = ["ann", "bob"].map(|name| Checkout::build(&dev, name));
    respond(dev.dir(), "cache open features ann bob");
    assert_eq!(ann.run().0, "12@ann ann ann");

    let (printed, notices) = bob.run();
    assert_eq!(printed, "12@ann bob bob");
    assert!(notices.contains("unversioned") && notices.contains("`version`"), "{notices}");

    // Output files are stored with their whole paths, so they come back only in the same folder.
    let report = bob.project.directory.join("report");
    assert!(fs::read_to_string(&report).unwrap() == "bob".repeat(1 << 20));
    fs::remove_file(&report).unwrap();
    ann.run_in(&bob.project);
    assert!(fs::read_to_string(&report).unwrap() == "bob".repeat(1 << 20));

    // A result is checked against the files of whoever asks for it.
    fs::write(bob.project.directory.join("ticks/monday"), "34").unwrap();
    assert_eq!(bob.run().0, "34@bob bob bob");
}
