//! Tests of tasks that wait with a timeout, wait for the first of several calls, or only poll.
//! There is one slot, which other tasks use meanwhile.

use std::path::Path;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{
    Failure, TaskError, TaskErrorKind, Until, as_completed, select, wait, wait_timeout,
};
use allhands_test_support::eventually;

use crate::tally::{counted, file, tally};

/// A timeout that is longer than anything in these tests takes.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A timeout for waits that are meant to expire.
const SHORT: Duration = Duration::from_millis(10);

fn one_slot() -> Cluster {
    Cluster::embedded().slots(1).start().unwrap()
}

#[allhands::task]
fn add(a: u64, b: u64) -> u64 {
    a + b
}

fn lines(n: u64) -> Vec<String> {
    (0..n * 100).map(|line| format!("line {line}")).collect()
}

/// Takes results one by one: in order, in reverse, and after dropping most of the handles.
#[allhands::task]
fn takes_one_by_one(calls: u64) -> Result<(), Failure> {
    let call = || (0..calls).map(|n| add::submit(n, 1)).collect::<Result<Vec<_>, _>>();
    for (n, one) in (0..).zip(call()?) {
        assert_eq!(one.result()?, n + 1);
    }
    for (n, one) in (0..).zip(call()?).collect::<Vec<_>>().into_iter().rev() {
        assert_eq!(one.result()?, n + 1);
    }
    let some: Vec<_> = (0..calls).zip(call()?).filter(|(n, _)| n % 3 == 1).collect();
    for (n, one) in &some {
        // Make another call between the reads, which should not disturb them.
        let long = delayed(lines)(n % 7).submit()?;
        assert_eq!(one.result()?, n + 1);
        assert_eq!(long.result()?, lines(n % 7));
        assert_eq!(one.result()?, n + 1, "a result should be readable twice");
    }
    Ok(())
}

/// Submits a call that stays pending, and then makes `calls` quick calls.
#[allhands::task]
fn calls_many(calls: u64) -> Result<(), Failure> {
    let late = add::delayed(0, 0).delay(Duration::from_secs(3600)).submit()?;
    for n in 0..calls {
        assert_eq!(add::submit(n, 1)?.result()?, n + 1);
    }
    let all = (0..calls).map(|n| add::submit(n, 2)).collect::<Result<Vec<_>, _>>()?;
    assert!(late.cancel());
    for (n, one) in (0..).zip(all) {
        assert_eq!(one.result()?, n + 2);
    }
    Ok(())
}

#[allhands::test]
#[ignore = "slow"]
fn task_can_make_many_calls_while_an_earlier_one_stays_pending() {
    let called = one_slot().submit(calls_many::delayed(1_200)).unwrap();
    called.result_timeout(TIMEOUT).unwrap().unwrap();
}

#[allhands::test]
fn task_can_wait_for_the_results_of_its_children_one_at_a_time() {
    let taken = one_slot().submit(takes_one_by_one::delayed(150)).unwrap();
    taken.result_timeout(TIMEOUT).unwrap().unwrap();
}

/// Occupies the slot until the file `open` exists.
#[allhands::task]
#[expect(clippy::disallowed_methods, reason = "the task is slow on purpose")]
fn holds(begun: &Path, open: &Path) -> u64 {
    tally(begun);
    while !open.exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    1
}

fn is_overdue<T>(result: Result<T, TaskError>) -> bool {
    result.is_err_and(|error| matches!(error.kind(), TaskErrorKind::Overdue { .. }))
}

/// Repeats each kind of timed wait, until another task has held the slot for a few rounds.
#[allhands::task]
fn waits_in_vain(never: Execution<u64>, waiting: &Path, begun: &Path) -> Result<u64, Failure> {
    tally(waiting);
    let never = [never];
    let mut left = 3;
    while left > 0 {
        left -= counted(begun);
        assert!(is_overdue(never[0].result_timeout(SHORT)));
        assert_eq!(wait_timeout(&never, Until::First, SHORT).open, [0]);
        assert!(never[0].poll().is_none() && !never[0].done());
    }
    Ok(counted(begun))
}

/// Like `waits_in_vain`, but async.
#[allhands::task]
async fn awaits_in_vain(
    never: Execution<u64>,
    waiting: &Path,
    begun: &Path,
) -> Result<u64, Failure> {
    tally(waiting);
    let mut left = 3;
    while left > 0 {
        left -= counted(begun);
        assert!(tokio::time::timeout(SHORT, &never).await.is_err());
    }
    Ok(counted(begun))
}

#[allhands::test]
fn task_resumes_when_its_wait_times_out_even_if_all_cores_are_busy() {
    const TASKS: u64 = 5;
    let cluster = one_slot();
    let (directory, begun) = file();
    let waiting = directory.path().join("waiting");
    let open = directory.path().join("open");
    let never = cluster.submit(add::delayed(0, 0).delay(TIMEOUT * 10)).unwrap();
    let all: Vec<_> = (0..TASKS)
        .map(|n| match n % 2 {
            0 => cluster.submit(waits_in_vain::delayed(never.clone(), &waiting, &begun)).unwrap(),
            _ => cluster.submit(awaits_in_vain::delayed(never.clone(), &waiting, &begun)).unwrap(),
        })
        .collect();
    // Start `holder` only once all tasks are waiting. A task that had not started by then could not
    // get the slot.
    eventually("all tasks are waiting", || counted(&waiting) == TASKS);
    let holder = cluster.submit(holds::delayed(&begun, &open)).unwrap();
    for execution in all {
        // `holder` keeps the only slot until all these tasks have ended, so they must resume
        // without it.
        assert_eq!(execution.result_timeout(TIMEOUT).unwrap().unwrap(), 1);
    }
    assert!(!holder.done());
    std::fs::write(&open, "").unwrap();
    assert_eq!(holder.result().unwrap(), 1);
    never.cancel();
}

/// Completes each kind of wait while its own child occupies the only slot.
#[allhands::task]
fn gets(begun: &Path, open: &Path) -> Result<u64, Failure> {
    let holder = holds::submit(begun, open)?;
    while counted(begun) == 0 {
        assert!(is_overdue(holder.result_timeout(SHORT)));
    }
    // `ends` submits a call that fails at its deadline before it starts, so it needs no slot.
    let ends = || add::delayed(0, 0).delay(TIMEOUT * 10).deadline(SHORT).submit();
    assert!(ends()?.error().is_some());
    let (first, ended) = select(&[holder.clone(), ends()?], false).unwrap();
    assert_eq!((first, ended.is_err()), (1, true));
    assert_eq!(wait(&[holder.clone(), ends()?], Until::FirstError).done, [1]);
    let (place, ended) = as_completed(&[ends()?, holder]).next().unwrap();
    assert_eq!((place, ended.is_err()), (0, true));
    Ok(counted(begun))
}

#[allhands::test]
fn task_resumes_when_the_awaited_result_arrives_even_if_all_cores_are_busy() {
    let cluster = one_slot();
    let (directory, begun) = file();
    let open = directory.path().join("open");
    let gets = cluster.submit(gets::delayed(&begun, &open)).unwrap();
    assert_eq!(gets.result_timeout(TIMEOUT).unwrap().unwrap(), 1);
    std::fs::write(&open, "").unwrap();
}

/// Polls executions that have already ended, without waiting.
#[allhands::task]
#[expect(clippy::disallowed_methods, reason = "the task must keep its slot a while")]
fn looks(ended: Vec<Execution<u64>>, waiting: &Path, begun: &Path) -> u64 {
    while !waiting.exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    for (n, execution) in ended.iter().enumerate() {
        match n % 2 {
            0 => assert!(execution.done()),
            _ => assert_eq!(execution.poll().unwrap().unwrap(), n as u64),
        }
    }
    counted(begun)
}

#[allhands::test]
fn task_that_polls_finished_tasks_does_not_give_up_its_core() {
    let cluster = one_slot();
    let (directory, begun) = file();
    let waiting = directory.path().join("waiting");
    let open = directory.path().join("open");
    std::fs::write(&open, "").unwrap();
    let ended: Vec<_> = (0..50).map(|n| cluster.submit(add::delayed(n, 0)).unwrap()).collect();
    wait(&ended, Until::All);
    let looks = cluster.submit(looks::delayed(ended, &waiting, &begun)).unwrap();
    let next = cluster.submit(holds::delayed(&begun, &open)).unwrap();
    // `done` asks the cluster. By the time it has its answer, `next` has been assigned to the
    // worker.
    assert!(!next.done());
    std::fs::write(&waiting, "").unwrap();
    assert_eq!(
        looks.result().unwrap(),
        0,
        "the next task should not start before the polling task has ended"
    );
    assert_eq!(next.result().unwrap(), 1);
}

/// Only polls, without ever waiting, until its own calls have ended.
#[allhands::task]
fn turns(depth: u64) -> Result<u64, Failure> {
    if depth == 0 {
        return Ok(1);
    }
    let below = [turns::submit(depth - 1)?, turns::submit(depth - 1)?];
    while !below.iter().all(Execution::done) {}
    Ok(below[0].ok()? + below[1].ok()?)
}

#[allhands::test]
#[ignore = "slow"]
fn task_that_polls_an_unfinished_task_lets_it_run_on_the_only_core() {
    assert_eq!(one_slot().submit(turns::delayed(4)).unwrap().ok().unwrap(), 16);
}

/// Uses callbacks instead of waiting. One of them runs only when this task ends.
#[allhands::task]
#[expect(clippy::disallowed_methods, reason = "the task must keep its slot meanwhile")]
fn hears(heard: &Path, left: &Path) -> Result<u64, Failure> {
    let file = heard.to_owned();
    let after = left.to_owned();
    add::submit(3, 4)?.on_done(move |sum| {
        assert_eq!(sum.poll().unwrap().unwrap(), 7);
        tally(&file);
    });
    let never = add::delayed(0, 0).delay(TIMEOUT * 10).submit()?;
    never.on_done(move |never| {
        assert!(!never.done() && never.result().is_err());
        tally(&after);
    });
    while counted(heard) == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(counted(left))
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn task_learns_that_its_children_finished_without_blocking_on_them() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let (directory, heard) = file();
    let left = directory.path().join("left");
    let hears = cluster.submit(hears::delayed(&heard, &left)).unwrap();
    assert_eq!(hears.result_timeout(TIMEOUT).unwrap().unwrap(), 0);
    eventually("the pending callback runs when the task ends", || counted(&left) == 1);
    cluster.cancel("enough");
}

/// Waits for more calls than one request can list, in three ways: for all of them, for each as it
/// ends, and for the first.
#[allhands::task]
fn for_many(calls: u64) -> Result<u64, Failure> {
    let all = || (0..calls).map(|n| add::submit(n, 1)).collect::<Result<Vec<_>, _>>();
    let first = all()?;
    let second = all()?;
    let mut third = all()?;
    let mut sum = 0;
    for (place, result) in as_completed(&first) {
        assert_eq!(result?, place as u64 + 1);
        sum += 1;
    }
    sum += wait(&second, Until::All).done.len() as u64;
    while let Some((place, result)) = select(&third, false) {
        assert!(result.is_ok());
        third.swap_remove(place);
        sum += 1;
    }
    Ok(sum)
}

/// Awaits many calls at once.
#[allhands::task]
async fn for_many_at_once(calls: u64) -> Result<u64, Failure> {
    let all = (0..calls).map(|n| add::submit(n, 1)).collect::<Result<Vec<_>, _>>()?;
    let all = all.into_iter().map(IntoFuture::into_future);
    Ok(futures_util::future::try_join_all(all).await?.len() as u64)
}

#[allhands::test]
fn task_can_wait_for_very_many_other_tasks() {
    let cluster = one_slot();
    let first = for_many::delayed(300);
    let second = for_many_at_once::delayed(300);
    let first = cluster.submit(first).unwrap();
    let second = cluster.submit(second).unwrap();
    assert_eq!(first.result_timeout(TIMEOUT).unwrap().unwrap(), 900);
    assert_eq!(second.result_timeout(TIMEOUT).unwrap().unwrap(), 300);
}

/// Nests `depth` calls, each of which blocks on the next.
#[allhands::task]
fn deep(depth: u64) -> Result<u64, Failure> {
    match depth {
        0 => Ok(0),
        _ => Ok(deep::submit(depth - 1)?.ok()? + 1),
    }
}

/// Makes `width` calls, each of which waits for a child of its own.
#[allhands::task]
fn wide(width: u64) -> Result<u64, Failure> {
    let all = (0..width).map(|_| deep::submit(1)).collect::<Result<Vec<_>, _>>()?;
    Ok(all.iter().map(Execution::ok).sum::<Result<u64, _>>()?)
}

#[allhands::test]
#[ignore = "slow"]
fn deeply_and_widely_nested_tasks_complete_on_one_core() {
    let cluster = one_slot();
    assert_eq!(cluster.submit(deep::delayed(1_000)).unwrap().ok().unwrap(), 1_000);
    assert_eq!(cluster.submit(wide::delayed(300)).unwrap().ok().unwrap(), 300);
}

/// Waits on a thread that has the context of a task that has ended.
#[allhands::task]
fn asks_elsewhere(never: Execution<u64>) -> Vec<String> {
    static FIRST: std::sync::OnceLock<allhands::Context> = std::sync::OnceLock::new();
    let context = FIRST.get_or_init(allhands::context);
    if context.task() == allhands::context().task() {
        return Vec::new();
    }
    let all = [never.clone(), never];
    let elsewhere = std::thread::spawn(move || {
        context.enter(|| {
            let waited = wait(&all, Until::First);
            assert_eq!((waited.done, waited.open), (vec![0, 1], vec![]));
            let (first, result) = select(&all, true).unwrap();
            assert_eq!(first, 0);
            let each = as_completed(&all).map(|(place, result)| (place, result.unwrap_err()));
            let each: Vec<String> =
                each.map(|(place, error)| format!("{place}: {error}")).collect();
            [each, vec![result.unwrap_err().to_string()]].concat()
        })
    });
    elsewhere.join().unwrap()
}

#[allhands::test]
fn thread_cannot_wait_in_the_name_of_a_task_that_has_ended() {
    let cluster = one_slot();
    let never = cluster.submit(add::delayed(0, 0).delay(TIMEOUT * 10)).unwrap();
    cluster.submit(asks_elsewhere::delayed(never.clone())).unwrap().result().unwrap();
    let errors = cluster.submit(asks_elsewhere::delayed(never.clone())).unwrap();
    let errors = errors.result_timeout(TIMEOUT).unwrap();
    assert!(errors.iter().all(|error| error.contains("worked for has ended")), "{errors:?}");
    assert!(errors[0].starts_with("0: ") && errors[1].starts_with("1: ") && errors.len() == 3);
    assert!(!never.done(), "the failed waits should not cancel the awaited task");
    never.cancel();
}

#[allhands::task]
fn hands_on(number: u64) -> Result<Execution<u64>, Failure> {
    Ok(allhands::call(|number: u8| u64::from(number), (u8::try_from(number)?,)).submit()?)
}

#[allhands::task]
fn takes_flattened(number: u64) -> [Option<u64>; 3] {
    let flat = || hands_on::submit(number).unwrap().flatten();
    let ended = [flat()];
    wait(&ended, Until::All);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    [flat().result(), ended[0].result(), runtime.block_on(flat().into_future())].map(Result::ok)
}

#[allhands::test]
fn task_can_wait_on_a_task_handle_that_another_task_returned() {
    let cluster = one_slot();
    let taken =
        |number| cluster.submit(takes_flattened::delayed(number)).unwrap().result().unwrap();
    assert_eq!([7, 700].map(taken), [[Some(7); 3], [None; 3]]);
}
