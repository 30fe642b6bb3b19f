//! Tests of equal calls that are merged, and of groups of calls, on an embedded cluster. Tasks
//! count their runs in files, because each may run in another process.

use std::path::Path;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{Cause, TaskErrorKind};

use crate::tally::{counted, file, tally};

const NOW: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(600);

#[allhands::task(memo)]
fn once(file: &Path, n: u64) -> u64 {
    n * 100 + tally(file)
}

#[allhands::task(memo)]
fn fails_once(file: &Path) -> Result<u64, String> {
    match tally(file) {
        1 => Err("no".into()),
        times => Ok(times),
    }
}

#[allhands::task(memo)]
fn leads(file: &Path) -> Execution<u64> {
    once::submit(file, 7).unwrap()
}

#[allhands::task]
fn asks(file: &Path, _who: u32) -> u64 {
    once::submit(file, 3).unwrap().result().unwrap()
}

#[allhands::task(defer, delay = "1ms")]
fn indexes(file: &Path) -> u64 {
    tally(file)
}

#[allhands::task]
fn count(file: &Path, n: u64) -> u64 {
    n * 100 + tally(file)
}

#[allhands::task]
fn add(a: u64, b: u64) -> u64 {
    a + b
}

/// Waits for a long-delayed call of the group `late`, and returns whether it was cancelled.
#[allhands::task]
fn waits(file: &Path) -> bool {
    let late = count::delayed(file, 0).delay(LONG).group("late").submit().unwrap();
    // Wait for a second call. Once it has run, the cluster also knows of the delayed call.
    count::submit(file, 0).unwrap().result().unwrap();
    is_cancelled(&late)
}

fn is_cancelled(execution: &Execution<u64>) -> bool {
    let error = execution.result().unwrap_err();
    matches!(error.kind(), TaskErrorKind::Ended(Cause::Cancelled { .. }))
}

#[allhands::test]
fn identical_memoized_calls_run_once() {
    let (_directory, file) = file();
    let calls: Vec<_> = (0..4).map(|_| once::submit(&*file, 1).unwrap()).collect();
    let sum = add::submit(&calls[2], 1000).unwrap();
    let other = once::submit(&*file, 2).unwrap();
    let values: Vec<_> = calls.iter().map(|call| call.result().unwrap()).collect();
    assert!(
        values.iter().all(|value| *value == values[0]),
        "identical calls should get the same result: {values:?}"
    );
    assert_eq!(sum.result().unwrap(), values[0] + 1000);
    assert_eq!(
        other.result().unwrap() / 100,
        2,
        "a call with other arguments should not be merged"
    );
    let late = once::submit(&*file, 1).unwrap();
    assert_eq!((late.result().unwrap(), counted(&file)), (values[0], 2));
    let apart = count::delayed(&*file, 1).memo().submit().unwrap();
    assert_eq!(apart.result().unwrap(), 103, "a call of another function should not be merged");
}

#[allhands::test]
fn identical_memoized_calls_from_different_tasks_run_once() {
    let (_directory, file) = file();
    // Submit the call here first and keep its handle. A memoized result lasts only while somebody
    // holds a handle, so it would otherwise vanish with the first task that asks.
    let own = once::submit(&*file, 3).unwrap();
    let calls: Vec<_> = (0..8).map(|who| asks::submit(&*file, who).unwrap()).collect();
    assert!(calls.iter().all(|call| call.result().unwrap() == 301));
    assert_eq!((own.result().unwrap(), counted(&file)), (301, 1));
}

#[allhands::test]
fn memoized_call_that_failed_runs_again_on_the_next_submit() {
    let (_directory, file) = file();
    let first = fails_once::submit(&*file).unwrap();
    assert_eq!(first.result().unwrap(), Err("no".into()));
    let [second, third] = [(); 2].map(|()| fails_once::submit(&*file).unwrap());
    assert_eq!((second.result().unwrap(), third.result().unwrap()), (Ok(2), Ok(2)));
}

#[allhands::test]
fn identical_memoized_calls_that_return_a_task_handle_run_once() {
    let (_directory, file) = file();
    let [first, second] = [(); 2].map(|()| leads::submit(&*file).unwrap());
    assert_eq!(second.result().unwrap().result().unwrap(), 701);
    assert_eq!(first.flatten().result().unwrap(), second.flatten().result().unwrap());
    assert_eq!(counted(&file), 1);
}

#[allhands::test]
fn memoized_task_is_cancelled_only_when_all_its_callers_cancel() {
    let (_directory, file) = file();
    let call = || count::delayed(&*file, 1).memo().delay(Duration::from_millis(300)).submit();
    let [first, second, third] = [(); 3].map(|()| call().unwrap());
    first.cancel();
    third.cancel();
    assert_eq!(second.result().unwrap(), 101);
    let call = || count::delayed(&*file, 2).memo().delay(LONG).submit().unwrap();
    let calls = [(); 3].map(|()| call());
    for call in &calls {
        _ = call.cancel();
    }
    assert!(calls.iter().all(is_cancelled));
}

#[allhands::test]
fn only_the_last_of_several_calls_debounced_under_one_key_runs() {
    let (_directory, file) = file();
    let call = |n, pause| count::delayed(&*file, n).delay(pause).defer("index").submit().unwrap();
    let mut calls: Vec<_> = (1..5).map(|n| call(n, LONG)).collect();
    let index = |pause| indexes::delayed(&*file).delay(pause).submit().unwrap();
    let mut deferred = vec![index(LONG), index(LONG)];
    // Wait for an unrelated call. Once it has run, the cluster knows of all earlier calls.
    let other = count::delayed(&*file, 9).defer("other").submit().unwrap();
    assert_eq!(other.result().unwrap(), 901);
    calls.push(call(5, NOW));
    assert!(
        calls.iter().all(|call| call.result().unwrap() == 502),
        "all five calls should get 502: the fifth call's result, from the second run"
    );
    assert_eq!(counted(&file), 2);
    deferred.push(index(NOW));
    assert!(deferred.iter().all(|call| call.result().unwrap() == 3));
}

#[allhands::test]
fn cancelling_a_named_group_also_cancels_members_submitted_by_tasks() {
    let (_directory, file) = file();
    let cluster = Cluster::from_env().unwrap();
    let parent = waits::submit(&*file).unwrap();
    while counted(&file) == 0 {
        std::thread::yield_now();
    }
    let call = |n| count::delayed(&*file, n).delay(LONG).group("late");
    let late: Vec<_> = (0..3).map(|n| call(n).submit().unwrap()).collect();
    let more = delayed(|n: u64| n)(1).delay(LONG).group("late").submit().unwrap();
    let other = count::delayed(&*file, 5).group("other").submit().unwrap();
    cluster.cancel_group("late");
    assert!(late.iter().all(is_cancelled) && is_cancelled(&more));
    assert!(parent.result().unwrap());
    assert_eq!(other.result().unwrap(), 502);
    let again = count::delayed(&*file, 6).group("late").submit().unwrap();
    assert_eq!(again.result().unwrap(), 603, "a cancelled group's name should be usable again");
}

#[allhands::test]
fn parallel_run_rejects_the_memo_and_defer_options_and_invalid_group_names() {
    let refused =
        |call: Delayed<u64>| Parallel::new().run([call]).map(drop).unwrap_err().to_string();
    for call in [add::delayed(1, 2).memo(), add::delayed(1, 2).defer("key")] {
        let error = refused(call);
        assert!(error.contains("cannot be used in a `Parallel`"), "{error}");
    }
    let inline = Parallel::new().n_jobs(1).run([add::delayed(1, 2).memo()]);
    assert!(inline.unwrap_err().to_string().contains("one by one"));
    assert_eq!(
        Parallel::new().run([once::delayed("/dev/null", 1)]).unwrap().len(),
        1,
        "a function declared with `memo` should still run in a `Parallel`"
    );
    let error = refused(add::delayed(1, 2).group(""));
    assert!(error.contains("a group name must be 1 to"), "{error}");
    let error = add::delayed(1, 2).group("x".repeat(129)).submit().unwrap_err().to_string();
    assert!(error.contains("128 bytes"), "{error}");
    let error = Parallel::new().group("").run([add::delayed(1, 2)]).unwrap_err().to_string();
    assert!(error.contains("a group name"), "{error}");
}

#[allhands::test]
fn memoized_calls_with_other_settings_are_not_equal() {
    static NUMBER: std::sync::OnceLock<u8> = std::sync::OnceLock::new();
    fn ask() -> Execution<(Option<String>, Option<u8>)> {
        delayed(|| (std::env::var("WORD").ok(), NUMBER.get().copied()))().memo().submit().unwrap()
    }
    // Keep this handle, so that the result stays memoized. The calls below have another variable or
    // initializer, so they should not reuse it.
    let own = ask();
    assert_eq!(own.result().unwrap(), (None, None));
    let in_task =
        |parallel: Parallel| parallel.run([delayed(|| ask().result().unwrap())()]).unwrap();
    assert_eq!(in_task(Parallel::new().env("WORD", "a")), [(Some("a".into()), None)]);
    let prepared = Parallel::new().initializer(|n: u8| NUMBER.set(n), (7,));
    assert_eq!(in_task(prepared), [(None, Some(7))]);
}
