//! Tasks that are `async fn`, on an embedded cluster: real executor processes of this test binary.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use allhands::prelude::*;
use allhands::{
    Arg, Cause, Failure, Level, TaskId, TaskMessage, Until, as_completed, context, wait,
};
use allhands_test_support::eventually;

use crate::tally::{counted, file, tally};
use futures_util::StreamExt;
use futures_util::future::{join_all, select_all};

/// A timeout that is longer than anything in these tests takes.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The most threads that an executor may have, however many tasks wait in it.
const THREADS_MAX: u64 = 64;

fn one_slot() -> Cluster {
    Cluster::embedded().slots(1).start().unwrap()
}

/// The number of threads in this process.
fn threads() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("Threads:"));
    line.unwrap().trim().parse().unwrap()
}

/// A gate for other tasks to wait on: it runs again every 20 ms, and ends once `file` exists.
#[allhands::task(recurrent, delay = "20ms")]
fn opened(file: &Path) -> Option<u64> {
    file.exists().then_some(1)
}

#[allhands::task]
fn add(a: u64, b: u64) -> u64 {
    a + b
}

/// Awaits a child. Returns the pid, the number of threads, and the child's result.
#[allhands::task]
async fn waits(begun: &Path, gate: Execution<u64>, n: u64) -> Result<(u32, u64, u64), Failure> {
    let child = add::submit(&gate, n)?;
    tally(begun);
    let before = threads();
    let sum = child.await?;
    Ok((std::process::id(), before.max(threads()), sum))
}

#[allhands::test]
#[ignore = "slow"]
fn thousands_of_async_tasks_wait_without_threads() {
    const TASKS: u64 = 2_000;
    let cluster = one_slot();
    let (directory, begun) = file();
    let open = directory.path().join("open");
    let gate = cluster.submit(opened::delayed(&open)).unwrap();
    let call = |n| cluster.submit(waits::delayed(&begun, gate.clone(), n)).unwrap();
    let all: Vec<_> = (0..TASKS).map(call).collect();
    eventually("all tasks start", || counted(&begun) == TASKS);
    std::fs::write(&open, "").unwrap();
    let mut processes = Vec::new();
    for (n, execution) in (0..TASKS).zip(&all) {
        let (process, threads, sum) = execution.ok().unwrap();
        assert_eq!(sum, n + 1);
        assert!(
            threads < THREADS_MAX,
            "waiting tasks should hold no threads, but the executor has {threads}"
        );
        processes.push(process);
    }
    processes.dedup();
    assert_eq!(processes.len(), 1, "{processes:?}");
    assert_eq!(counted(&begun), TASKS, "each task should start exactly once");
}

/// Nests `depth` calls. Returns the depth, and the highest number of threads.
#[allhands::task]
async fn deep(depth: u64) -> Result<(u64, u64), Failure> {
    if depth == 0 {
        return Ok((0, threads()));
    }
    let (below, most) = deep::submit(depth - 1)?.await??;
    Ok((below + 1, most.max(threads())))
}

#[allhands::test]
#[ignore = "slow"]
fn async_tasks_can_nest_a_thousand_deep_on_one_core() {
    let (depth, most) = one_slot().submit(deep::delayed(1000)).unwrap().ok().unwrap();
    assert_eq!(depth, 1000);
    assert!(
        most < THREADS_MAX || cfg!(allhands_threads),
        "waiting tasks should hold no threads, but the executor has {most}"
    );
}

#[allhands::task]
fn sync_tree(depth: u64) -> Result<u64, Failure> {
    match depth {
        0 => Ok(1),
        _ => Ok(tree::submit(depth - 1)?.ok()? + tree::submit(depth - 1)?.ok()?),
    }
}

/// Waits for some of its children with `await`, and for others by blocking.
#[allhands::task]
async fn tree(depth: u64) -> Result<u64, Failure> {
    if depth == 0 {
        return Ok(1);
    }
    let one = sync_tree::submit(depth - 1)?;
    let other = tree::submit(depth - 1)?;
    let third = tree::submit(depth - 1)?;
    let sum = other.await?? + one.ok()?;
    wait(std::slice::from_ref(&third), Until::All);
    Ok(sum + third.await??)
}

#[allhands::test]
fn blocking_and_async_tasks_can_call_each_other() {
    for slots in [1, 2] {
        let cluster = Cluster::embedded().slots(slots).start().unwrap();
        let expected = |depth| (0..depth).fold((1, 1), |(a, s), _| (s + 2 * a, 2 * a)).0;
        let shallow = tree::delayed(1);
        let deep = tree::delayed(6);
        assert_eq!(cluster.submit(shallow).unwrap().ok().unwrap(), expected(1));
        assert_eq!(cluster.submit(deep).unwrap().ok().unwrap(), expected(6));
    }
}

#[allhands::test]
#[ignore = "slow"]
fn nested_async_tasks_work_with_prefer_threads() {
    let parallel = Parallel::new().prefer(Prefer::Threads).n_jobs(4);
    let sums = parallel.try_run((0..400).map(|n| tree::delayed(n % 4))).unwrap();
    assert_eq!(sums, [1, 3, 8, 22].repeat(100));
}

#[allhands::task]
async fn fails(n: u64) -> u64 {
    let sum = add::submit(n, 1).unwrap().await.unwrap();
    panic!("{sum} fails on purpose")
}

#[allhands::test]
fn panic_after_an_await_fails_its_own_task() {
    let cluster = one_slot();
    let all: Vec<_> = (0..20).map(|n| cluster.submit(fails::delayed(n)).unwrap()).collect();
    let fine = cluster.submit(deep::delayed(5)).unwrap();
    for (n, execution) in all.iter().enumerate() {
        let error = execution.result().unwrap_err();
        let Some(Cause::Panicked { message, location, .. }) = error.cause() else {
            panic!("{error}")
        };
        assert_eq!(*message, format!("{} fails on purpose", n + 1));
        assert!(location.contains("async_tasks.rs"), "{location}");
        assert!(error.to_string().contains(&format!("fails(n = {n})")), "{error}");
    }
    assert_eq!(fine.ok().unwrap().0, 5);
}

/// Returns its pid. If it is cancelled, it notes that in the file `told`.
#[allhands::task]
async fn cancellable(gate: Execution<u64>, begun: &Path, told: PathBuf) -> Result<u32, Failure> {
    tally(begun);
    let waits = async { gate.await };
    tokio::select! {
        biased;
        () = context().cancelled() => { tally(&told); }
        value = waits => { value?; }
    }
    Ok(std::process::id())
}

/// Awaits all gates, and ignores cancellation.
#[allhands::task]
async fn stubborn(gates: Vec<Execution<u64>>, begun: &Path) -> usize {
    tally(begun);
    let mut values = join_all(gates.iter().map(IntoFuture::into_future)).await;
    values.extend(join_all(gates.iter().map(IntoFuture::into_future)).await);
    values.iter().filter(|value| value.is_ok()).count()
}

#[allhands::test]
fn cancelled_task_is_notified_and_others_continue() {
    let cluster = one_slot();
    let (directory, begun) = file();
    let open = directory.path().join("open");
    let told = directory.path().join("told");
    let gate = cluster.submit(opened::delayed(&open)).unwrap();
    let call = || cluster.submit(cancellable::delayed(gate.clone(), &begun, &told)).unwrap();
    let all: Vec<_> = (0..10).map(|_| call()).collect();
    let gates = vec![gate.clone(); 100];
    let stubborn = cluster.submit(stubborn::delayed(gates, &begun)).unwrap();
    eventually("all tasks start", || counted(&begun) == 11);
    for execution in &all[..5] {
        assert!(execution.cancel());
    }
    assert!(stubborn.cancel());
    for error in all[..5].iter().map(|execution| execution.result().unwrap_err()) {
        assert!(matches!(error.cause(), Some(Cause::Cancelled { .. })), "{error}");
    }
    assert!(matches!(stubborn.result().unwrap_err().cause(), Some(Cause::Cancelled { .. })));
    eventually("five tasks see their cancellation", || counted(&told) == 5);
    std::fs::write(&open, "").unwrap();
    let mut processes: Vec<u32> = all[5..].iter().map(|left| left.ok().unwrap()).collect();
    processes.dedup();
    assert_eq!(processes.len(), 1);
    assert_eq!(counted(&begun), 11, "no task should have been restarted");
}

/// Awaits `gate`, and then hangs unless `ends` is set. Returns how far its deadline has moved, in
/// milliseconds.
#[allhands::task]
async fn timed(gate: Execution<u64>, begun: &Path, ends: bool) -> Result<u64, Failure> {
    let before = context().deadline().unwrap();
    tally(begun);
    gate.await?;
    let moved = context().deadline().unwrap() - before;
    if !ends {
        std::future::pending::<()>().await;
    }
    Ok(moved.as_millis() as u64)
}

#[allhands::test]
#[ignore = "slow"]
#[expect(clippy::disallowed_methods, reason = "the task is to wait for longer than it may run")]
fn time_awaiting_other_tasks_does_not_count_toward_timeout() {
    let cluster = one_slot();
    let run = |ends: bool, limit: Duration| {
        let (directory, begun) = file();
        let open = directory.path().join("open");
        let gate = cluster.submit(opened::delayed(&open)).unwrap();
        let timed = cluster.submit(timed::delayed(gate, &begun, ends).timeout(limit)).unwrap();
        eventually("the task starts", || counted(&begun) == 1 || timed.done());
        // This call can get the only slot only once the timed task has started to wait.
        assert_eq!(cluster.submit(add::delayed(1, 2)).unwrap().result().unwrap(), 3);
        std::thread::sleep(Duration::from_millis(100) + limit);
        std::fs::write(&open, "").unwrap();
        let is_timeout = |error: &TaskError| matches!(error.cause(), Some(Cause::TimedOut { .. }));
        timed.ok().inspect_err(|error| {
            assert!(is_timeout(error), "the only error should be a timeout: {error}")
        })
    };
    assert!(run(false, Duration::from_millis(400)).is_err());
    // Use a generous limit, which the task's own work fits into even on a loaded machine.
    let moved = run(true, Duration::from_secs(5)).unwrap();
    assert!(moved >= 5000, "the wait should move the deadline by at least 5000 ms, not {moved} ms");
}

/// Awaits an execution that a callback has already polled on another thread.
#[allhands::task]
async fn awaits_after_another(polled: PathBuf) -> Result<u64, Failure> {
    let first = add::submit(1, 2)?;
    let late = add::delayed(3, 4).delay(Duration::from_millis(500)).submit()?;
    let theirs = late.clone();
    let file = polled.clone();
    first.on_done(move |_| {
        theirs.done();
        tally(&file);
    });
    let sum = first.await?;
    while counted(&polled) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(sum + late.await?)
}

#[allhands::test]
fn task_awaits_a_call_that_another_thread_has_polled() {
    let (_directory, looked) = file();
    let sum = one_slot().submit(awaits_after_another::delayed(looked)).unwrap();
    assert_eq!(sum.result_timeout(TIMEOUT).unwrap().unwrap(), 10);
}

/// Awaits calls in three ways: as they complete, all together, and only the first.
#[allhands::task]
async fn several(count: u64) -> Result<(u64, u64, u64), Failure> {
    let calls = || (0..count).map(|n| add::submit(n, 1)).collect::<Result<Vec<_>, _>>();
    let all = calls()?;
    let mut sum = 0;
    let mut come = as_completed(&all);
    while let Some((_, result)) = StreamExt::next(&mut come).await {
        sum += result?;
    }
    let again = calls()?;
    let together = join_all(again.into_iter().map(IntoFuture::into_future))
        .await
        .into_iter()
        .sum::<Result<u64, _>>()?;
    let race = [add::delayed(0, 0).delay(TIMEOUT).submit()?, add::submit(0, 1)?];
    let (first, place, _) = select_all(race.iter().map(IntoFuture::into_future)).await;
    race[1 - place].cancel();
    Ok((sum, together, first?))
}

#[allhands::test]
fn async_task_can_await_several_tasks_at_once() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let all: Vec<_> =
        (1..5).map(|count| cluster.submit(several::delayed(count * 20)).unwrap()).collect();
    for (count, execution) in (1u64..5).map(|count| count * 20).zip(all) {
        let sum = count * (count + 1) / 2;
        assert_eq!(execution.ok().unwrap(), (sum, sum, 1));
    }
}

/// Returns its id and idempotency key as seen between waits, and the ids of its children.
#[allhands::task]
async fn looks(n: u64) -> Result<(Vec<Option<TaskId>>, Vec<Option<String>>, Vec<TaskId>), Failure> {
    let mut tasks = Vec::new();
    let mut keys = Vec::new();
    let mut children = Vec::new();
    for round in 0..4 {
        tasks.push(context().task());
        keys.push(context().idempotency_key());
        // Each round should create a distinct child, although the calls are identical.
        let child = add::submit(n, 1)?;
        children.push(child.id());
        assert_eq!(child.await?, n + 1);
        context().log(Level::Info, format!("round {round}"), &[]);
    }
    Ok((tasks, keys, children))
}

#[allhands::test]
fn async_task_and_its_log_lines_keep_the_same_task_id_across_threads() {
    let cluster = Cluster::from_env().unwrap();
    let (tell, told) = std::sync::mpsc::channel();
    cluster.listen(move |note| _ = tell.send(note)).unwrap();
    let all: Vec<_> = (0..10).map(|n| looks::submit(n).unwrap()).collect();
    let mut everybody = Vec::new();
    for execution in &all {
        let (tasks, keys, children) = execution.ok().unwrap();
        assert_eq!(tasks, [Some(execution.id()); 4]);
        assert!(
            keys.iter().all(|key| *key == keys[0] && key.is_some()),
            "a task's idempotency key should stay the same: {keys:?}"
        );
        everybody.extend(children);
    }
    let mut lines: BTreeMap<TaskId, Vec<String>> = BTreeMap::new();
    for _ in 0..40 {
        let note = told.recv_timeout(TIMEOUT).unwrap();
        let TaskMessage::Line(line) = note.said else { panic!("{note:?}") };
        lines.entry(note.task).or_default().push(line.text);
    }
    assert!(lines.values().all(|lines| lines[..] == ["round 0", "round 1", "round 2", "round 3"]));
    assert_eq!(lines.len(), 10, "{lines:?}");
    everybody.sort_unstable();
    everybody.dedup();
    assert_eq!(everybody.len(), 40, "all children should have distinct ids");
}

/// Uses tokio's timers, spawned tasks and sockets.
#[allhands::task]
async fn runtime(ms: u64) -> Result<(u64, bool, bool), Failure> {
    let nap = Duration::from_millis(ms);
    tokio::time::sleep(nap).await;
    let sum = tokio::spawn(async move {
        tokio::time::sleep(nap).await;
        ms + 1
    });
    let sum = sum.await.unwrap();
    let slow = add::delayed(0, 0).delay(TIMEOUT).submit()?;
    let late = tokio::time::timeout(nap, &slow).await.is_err();
    slow.cancel();
    // A future that is spawned on tokio runs outside the task, so awaiting an execution there
    // should fail instead of hanging. On threads it simply works.
    let other = add::submit(1, 2)?;
    let elsewhere = tokio::spawn(async move { other.await }).await.unwrap();
    let (listener, stream) = {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await;
        (listener, stream)
    };
    assert!(listener.accept().await.is_ok() && stream.is_ok());
    Ok((sum, late, elsewhere.is_err()))
}

#[allhands::test]
fn async_task_can_use_timers_and_sockets_and_spawn_futures() {
    let cluster = one_slot();
    let all: Vec<_> = (0..3).map(|_| cluster.submit(runtime::delayed(5)).unwrap()).collect();
    for execution in all {
        assert_eq!(execution.ok().unwrap(), (6, true, !cfg!(allhands_threads)));
    }
}

/// A task whose future is not `Send`, because it holds an `Rc` across an `await`.
#[allhands::task]
async fn stays(n: u64) -> Result<u64, Failure> {
    let kept = Rc::new(n);
    let sum = add::submit(n, 1)?.await?;
    let local = Rc::clone(&kept);
    let more = tokio::task::spawn_local(async move { *local }).await.unwrap();
    Ok(sum + *kept + more)
}

/// Awaits executions in futures that it has spawned, locally and on the runtime.
#[allhands::task]
async fn spawns(n: u64) -> Result<u64, Failure> {
    let kept = Rc::new(add::submit(n, 1)?);
    let local = Rc::clone(&kept);
    let one = tokio::task::spawn_local(async move { (&*local).await });
    let other = add::submit(n, 2)?;
    let other = tokio::spawn(async move { other.await });
    Ok(one.await.unwrap()? + other.await.unwrap()? + (&*kept).await?)
}

#[allhands::task]
fn has_a_runtime(n: u64) -> Result<u64, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let all = (0..n).map(|n| add::submit(n, 1)).collect::<Result<Vec<_>, _>>()?;
    runtime.block_on(async {
        let mut sum = add::submit(n, 1)?.await?;
        let mut come = as_completed(&all);
        while let Some((_, result)) = StreamExt::next(&mut come).await {
            sum += result?;
        }
        Ok(sum)
    })
}

#[allhands::test]
fn task_can_await_other_tasks_in_spawned_futures_or_its_own_runtime() {
    let cluster = one_slot();
    let spawns = spawns::delayed(5);
    let has = has_a_runtime::delayed(5);
    assert_eq!(cluster.submit(spawns).unwrap().ok().unwrap(), 6 + 7 + 6);
    assert_eq!(cluster.submit(has).unwrap().ok().unwrap(), 6 + 15);
}

#[allhands::task]
async fn shows<T: Display + Arg>(value: T) -> String {
    let sum = add::submit(1, 2).unwrap().await.unwrap();
    format!("{value} of {sum}")
}

/// Calls itself through `delayed`.
async fn counts(depth: u64) -> u64 {
    match depth {
        0 => 0,
        _ => delayed(counts)(depth - 1).submit().unwrap().await.unwrap() + 1,
    }
}

#[allhands::test]
fn futures_that_are_not_send_can_be_tasks() {
    let cluster = one_slot();
    let all: Vec<_> = (0..20).map(|n| cluster.submit(stays::delayed(n)).unwrap()).collect();
    for (n, execution) in (0..).zip(all) {
        assert_eq!(execution.ok().unwrap(), 3 * n + 1);
    }
    let shown = cluster.submit(shows::delayed::<u64>(5)).unwrap();
    assert_eq!(shown.result().unwrap(), "5 of 3");
    assert_eq!(cluster.submit(delayed(counts)(20)).unwrap().result().unwrap(), 20);
    let closure = delayed(async |n: u64| add::submit(n, 1).unwrap().await.unwrap());
    assert_eq!(cluster.submit(closure(4)).unwrap().result().unwrap(), 5);
}

/// Awaits `gate`, and then aborts its process if `n` is 7.
#[allhands::task]
async fn dies(gate: Execution<u64>, begun: &Path, n: u64) -> Result<u64, Failure> {
    tally(begun);
    let value = gate.await?;
    if n == 7 {
        std::process::abort();
    }
    Ok(n + value)
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn async_task_that_kills_its_process_does_not_make_other_tasks_fail() {
    let cluster = one_slot();
    let (directory, begun) = file();
    let open = directory.path().join("open");
    let gate = cluster.submit(opened::delayed(&open)).unwrap();
    let call = |n| cluster.submit(dies::delayed(gate.clone(), &begun, n)).unwrap();
    let all: Vec<_> = (0..20).map(call).collect();
    eventually("all tasks start", || counted(&begun) >= 20);
    std::fs::write(&open, "").unwrap();
    for (n, execution) in (0..).zip(all) {
        match execution.ok() {
            Ok(sum) => assert_eq!(sum, n + 1),
            Err(error) => {
                let died = matches!(error.cause(), Some(Cause::ExecutorDied { .. }));
                assert!(
                    died && n == 7,
                    "only task 7 should fail, by dying, but task {n} gave: {error}"
                );
            }
        }
    }
}

/// Times out waiting for `gate`, and then hangs.
#[allhands::task(timeout = "1s")]
async fn hangs(gate: Execution<u64>) -> u64 {
    let given = tokio::time::timeout(Duration::from_millis(50), &gate).await;
    assert!(given.is_err() && !gate.done());
    std::future::pending().await
}

#[allhands::test]
fn async_task_that_hangs_after_awaiting_another_task_still_times_out() {
    let cluster = one_slot();
    let (directory, _) = file();
    let gate = cluster.submit(opened::delayed(directory.path().join("never"))).unwrap();
    let error = cluster.submit(hangs::delayed(gate)).unwrap().result_timeout(TIMEOUT).unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::TimedOut { .. })), "{error}");
}
