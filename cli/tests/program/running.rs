//! What people see of a task that does not end.

use std::hint::black_box;
use std::path::PathBuf;
use std::time::Duration;

use allhands::prelude::*;
use serde_json::Value;

use crate::batch::connect;
use crate::http::get;
use crate::support::{Dev, eventually, output};

/// Allocates all the time, so that signals also interrupt the allocator.
#[inline(never)]
fn churn_until(file: PathBuf) -> u8 {
    while !file.exists() {
        black_box(vec![1_u8; 50_000]);
    }
    7
}

#[inline(never)]
#[expect(clippy::disallowed_methods, reason = "the task is to take its time")]
fn oversleep(_: u8) {
    std::thread::sleep(Duration::from_secs(600));
}

pub(crate) fn running_task_shows_its_call_its_use_and_its_stack() {
    let dev = Dev::start(&["--coordinators", "1", "--workers", "1", "--slots", "1", "--http"]);
    let (cluster, file) = (connect(&dev), dev.dir().join("enough"));
    let execution = cluster.submit(delayed(churn_until)(file.clone())).unwrap();
    let first = |command| {
        let view: Value =
            serde_json::from_str(&output(&mut dev.ask([command, "0", "--json"]))).unwrap();
        view["running_now"].get(0).cloned()
    };
    eventually("a job", || {
        output(&mut dev.ask(["jobs", "--json"])).contains("\"job\":0").then_some(())
    });
    let task = eventually("a task", || first("job").filter(|task| task["cpu_percent"] != 0));
    assert!(
        task["call"].as_str().unwrap().contains("enough") && task["memory_bytes"] != 0,
        "{task}"
    );
    let stack = eventually("a stack", || Some(first("stack")?["stack"].as_str()?.to_owned()));
    assert!(stack.contains("churn_until") && !stack.contains("allhands_store"), "{stack}");
    for (path, part) in [
        ("/jobs/0", "Running now"),
        ("/jobs/0/stacks", "std::"),
        ("/metrics", "allhands_worker_memory_bytes{worker=\"worker-1\"}"),
        ("/metrics", "allhands_function_peak_memory_bytes{job=\"0\""),
    ] {
        eventually(part, || get(&dev, 1, path).1.contains(part).then_some(()));
    }
    std::fs::write(file, "").unwrap();
    assert_eq!(execution.result().unwrap(), 7);

    // A machine that stalls may miss the stack.
    eventually("a stack in the error", || {
        let call = delayed(oversleep)(0).timeout(Duration::from_millis(200));
        let error = cluster.submit(call).unwrap().result().unwrap_err();
        assert!(matches!(error.cause(), Some(allhands::Cause::TimedOut { .. })), "{error}");
        error.to_string().split_once('\n')?.1.contains("oversleep").then_some(())
    });
}
