//! What a task logs with `log` reaches its program's logger as if it had run there.

use std::os::unix::process::CommandExt;
use std::process::{self, Command};
use std::sync::Mutex;

use allhands::prelude::*;
use log::kv::{self, Key, VisitSource};
use log::{Level, debug, error, info};

use crate::support::{Dev, run};

/// The argument that makes this executable run the story that the next argument names.
pub(crate) const AS_RECORDER: &str = "recorder";

/// More lines than are sent one by one.
const LINES: usize = 900;

/// Prints the records of one target.
struct Printer(Mutex<&'static str>);

static PRINTER: Printer = Printer(Mutex::new("pictures"));

impl log::Log for Printer {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == *self.0.lock().unwrap()
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            let mut line = Line(record.args().to_string());
            record.key_values().visit(&mut line).unwrap();
            println!("{}", line.0);
        }
    }

    fn flush(&self) {}
}

struct Line(String);

impl<'kv> VisitSource<'kv> for Line {
    fn visit_pair(&mut self, key: Key<'kv>, value: kv::Value<'kv>) -> Result<(), kv::Error> {
        self.0 += &format!(" {key}={value}/{:?}", value.to_u64());
        Ok(())
    }
}

fn say(text: &str) {
    info!(target: "pictures", "{text}");
}

fn flood() {
    (0..LINES).for_each(|n| say(&format!("picture {n} is done")));
}

/// The records that nobody wants are far more than the limit on lines.
fn among_unwanted() {
    for n in 0..LINES {
        (0..100).for_each(|_| debug!(target: "other", "is not wanted"));
        debug!(target: "pictures", "picture {n} is done");
    }
}

fn with_pairs() {
    info!(target: "pictures", width = 640, name = "sky", size:? = [1, 2], scale = 0.5; "is done");
}

fn on_a_thread() {
    std::thread::spawn(among_unwanted).join().unwrap();
}

fn inner() {
    say("inner");
}

fn around_a_call() {
    flood();
    Parallel::new().run([delayed(inner)()]).unwrap();
    say("after");
}

fn before_an_abort() {
    say("begins");
    say("cannot go on");
    process::abort();
}

fn error_after_a_flood() {
    flood();
    error!(target: "pictures", "cannot go on");
    process::abort();
}

fn flush_after_a_flood() {
    flood();
    log::logger().flush();
    process::abort();
}

#[expect(unsafe_code, reason = "runs code in a forked child")]
fn around_a_fork() {
    say("before");
    let in_child = || {
        say("in the child");
        Ok(())
    };
    let mut command = Command::new("true");
    // SAFETY: no other thread of this process logs, so none holds a lock that the child needs.
    unsafe { command.pre_exec(in_child) }.status().unwrap();
    say("after");
}

fn too_long() {
    say(&"é".repeat(5000));
}

fn enabled_targets() -> [bool; 2] {
    ["pictures", "other"].map(|target| log::log_enabled!(target: target, Level::Debug))
}

pub(crate) fn be_recorder(story: &str) {
    log::set_logger(&PRINTER).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    let call = match story {
        "unwanted" => delayed(among_unwanted)(),
        "pairs" => delayed(with_pairs)(),
        "thread" => delayed(on_a_thread)(),
        "call" => delayed(around_a_call)(),
        "abort" => delayed(before_an_abort)(),
        "error" => delayed(error_after_a_flood)(),
        "flush" => delayed(flush_after_a_flood)(),
        "fork" => delayed(around_a_fork)(),
        "long" => delayed(too_long)(),
        _ => return change_the_filter(),
    };
    if Parallel::new().run([call]).is_err() {
        println!("failed");
    }
}

fn change_the_filter() {
    for target in ["pictures", "other"] {
        *PRINTER.0.lock().unwrap() = target;
        println!("{:?}", Parallel::new().run([delayed(enabled_targets)()]).unwrap());
    }
}

pub(crate) fn records_of_tasks_arrive_as_they_were_written() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1"]);
    let flood: String = (0..LINES).map(|n| format!("picture {n} is done\n")).collect();
    let pairs = "is done width=640/Some(640) name=sky/None size=[1, 2]/None scale=0.5/None\n";
    for cluster in [None, Some(("ALLHANDS_CLUSTER", dev.dir()))] {
        let output_of = |story| {
            let mut program = Command::new(std::env::current_exe().unwrap());
            let (code, out, errors) = run(program.args([AS_RECORDER, story]).envs(cluster));
            assert_eq!(code, Some(0), "`{story}` should succeed: {errors}");
            assert!(!errors.contains("is not wanted"), "the filter should decide: {errors}");
            out
        };
        assert_eq!(output_of("unwanted"), flood);
        assert_eq!(output_of("thread"), flood);
        assert_eq!(output_of("pairs"), pairs);
        assert_eq!(output_of("call"), format!("{flood}inner\nafter\n"));
        assert_eq!(output_of("fork"), "before\nafter\n");
        assert_eq!(output_of("change"), "[[true, false]]\n[[false, true]]\n");
        assert!(output_of("long").ends_with("éé…\n"), "a cut should be marked");
        // A task whose process dies is tried three times.
        let thrice = |lines: &str| lines.repeat(3) + "failed\n";
        assert_eq!(output_of("abort"), thrice("begins\ncannot go on\n"));
        assert_eq!(output_of("error"), thrice(&format!("{flood}cannot go on\n")));
        assert_eq!(output_of("flush"), thrice(&flood));
    }
}
