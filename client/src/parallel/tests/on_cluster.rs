//! Tests of the whole client: the caller's thread, the session's thread and the protocol.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use allhands_calls::writer::CALL_BYTES_MAX;
use allhands_common::limit::SEGMENT_BYTES_MAX;
use allhands_common::policy::BatchSpec;
use allhands_common::range::TaskRange;
use allhands_os::sync::Mutex;
use futures_util::StreamExt;
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};

use super::super::run::PART_TASKS_MAX;
use super::fake::{Manner, Told, cluster, watched};
use super::{Odd, even, fails_at_three, square};
use crate::prelude::*;
use crate::{Cause, TryError};

fn cube(n: u64) -> u64 {
    n * n * n
}

#[test]
fn results_are_in_input_order_even_if_they_arrive_out_of_order() {
    for backwards in [false, true] {
        let cluster = cluster(Manner { backwards, ..Manner::default() });
        let parallel = Parallel::new().on(&cluster);
        for n in [0u64, 1, 2, 1000, 100_000] {
            let expected: Vec<u64> = (0..n).map(square).collect();
            assert_eq!(parallel.run((0..n).map(delayed(square))).unwrap(), expected);
        }
        let iterated: Vec<u64> =
            parallel.run_iter((0..5000).map(delayed(square))).map(Result::unwrap).collect();
        assert_eq!(iterated, (0..5000).map(square).collect::<Vec<_>>());
        let mut unordered: Vec<_> =
            parallel.run_unordered((0..5000).map(delayed(square))).collect();
        unordered.sort_by_key(|(place, _)| *place);
        assert!(
            unordered
                .into_iter()
                .enumerate()
                .all(|(at, (place, value))| { at == place && value.unwrap() == square(at as u64) })
        );
    }
}

#[test]
fn results_can_be_streamed_on_a_single_threaded_async_runtime() {
    let parallel = Parallel::new().on(&cluster(Manner { backwards: true, ..Manner::default() }));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let endless = parallel.run_iter_async((0..).map(delayed(square)));
        let results: Vec<u64> = endless.take(5000).map(Result::unwrap).collect().await;
        assert_eq!(results, (0..5000).map(square).collect::<Vec<_>>());
        let unordered = parallel.run_unordered_async((0..5000).map(delayed(square)));
        let mut places: Vec<usize> = unordered.map(|(place, _)| place).collect().await;
        places.sort_unstable();
        assert_eq!(places, (0..5000).collect::<Vec<_>>());
    });
}

/// A number that cannot be serialised if it is odd.
#[derive(Debug, Serialize, Deserialize)]
struct Even(#[serde(serialize_with = "write_even")] u64);

fn write_even<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    if number.is_multiple_of(2) {
        serializer.serialize_u64(*number)
    } else {
        Err(S::Error::custom("it is odd"))
    }
}

#[test]
fn result_iterator_ends_with_an_error_at_an_unserializable_argument() {
    let parallel = Parallel::new().on(&cluster(Manner::default()));
    let calls =
        (0..200u64).map(|n| delayed(|even: Even| even.0)(Even(2 * n + u64::from(n == 100))));
    let results: Vec<_> = parallel.run_iter(calls).collect();
    assert_eq!(results.len(), 101);
    assert!(results[..100].iter().zip(0..).all(|(result, n)| *result.as_ref().unwrap() == 2 * n));
    assert_eq!(results[100].as_ref().unwrap_err().index(), 100);
}

#[test]
fn one_parallel_run_can_mix_functions_and_retry_settings() {
    let cluster = cluster(Manner::default());
    let parallel = Parallel::new().on(&cluster);
    let calls = || {
        (0..900u64).map(|n| match n % 4 {
            0 => delayed(square)(n),
            1 => delayed(cube)(n),
            2 => delayed(square)(n).retries(2),
            _ => delayed(|n: u64| n + 1)(n),
        })
    };
    let expected: Vec<u64> = (0..900)
        .map(|n| match n % 4 {
            0 | 2 => square(n),
            1 => cube(n),
            _ => n + 1,
        })
        .collect();
    assert_eq!(parallel.run(calls()).unwrap(), expected);
    let iterated: Result<Vec<u64>, _> = parallel.run_iter(calls()).collect();
    assert_eq!(iterated.unwrap(), expected);
    assert_eq!(parallel.start(calls()).unwrap().wait().unwrap(), expected);
}

#[test]
fn timeout_of_one_call_does_not_apply_to_others_in_the_same_run() {
    let (cluster, told) = watched(Manner::default());
    let timeout = Duration::from_millis(10);
    let plain = |n| delayed(square)(n);
    let calls =
        [plain(1).timeout(timeout), plain(2), plain(3).timeout(timeout), plain(4), plain(5)];
    assert_eq!(Parallel::new().on(&cluster).run(calls).unwrap(), [1, 4, 9, 16, 25]);
    let opened = told.lock().opened.clone();
    let parts: Vec<_> =
        opened.iter().map(|(spec, tasks)| (spec.policy.timeout_ms, *tasks)).collect();
    assert_eq!(parts, [(Some(10), 2), (None, 3)]);
}

#[test]
fn speculate_on_a_call_overrides_its_parallel() {
    for default in [false, true] {
        let (cluster, told) = watched(Manner::default());
        let plain = |n| delayed(square)(n);
        let calls = [plain(1), plain(2).speculate(!default), plain(3).speculate(default)];
        let parallel = Parallel::new().on(&cluster).speculate(default);
        assert_eq!(parallel.run(calls).unwrap(), [1, 4, 9]);
        let opened = told.lock().opened.clone();
        let mut parts: Vec<_> =
            opened.iter().map(|(spec, tasks)| (*tasks, spec.options.speculates)).collect();
        parts.sort_unstable();
        assert_eq!(parts, [(1, !default), (2, default)]);
    }
}

#[test]
fn call_cannot_speculate_in_a_parallel_that_is_not_idempotent() {
    let parallel = Parallel::new().on(&cluster(Manner::default())).idempotent(false);
    let error = parallel.run([delayed(square)(1).speculate(true)]).unwrap_err();
    assert!(error.to_string().contains("`speculate` starts a slow call"), "{error}");
}

#[test]
fn parallel_calls_with_one_task_each_are_combined_into_shared_batches() {
    let (cluster, told) = watched(Manner::default());
    let parallel = Parallel::new().on(&cluster);
    let started: Vec<_> =
        (0..5000).map(|n| parallel.start([delayed(square)(n)]).unwrap()).collect();
    let patient = parallel.start([delayed(cube)(3)]).unwrap();
    for (n, batch) in (0..).zip(started) {
        assert_eq!(batch.wait().unwrap(), [square(n)]);
    }
    assert_eq!(patient.wait().unwrap(), [27]);
    // `n_jobs` and `fail_after` concern only the run, so this call should need no new batch. A
    // failed call should not affect the other calls in its batch.
    let other = parallel.clone().n_jobs(7).fail_after(3);
    assert!(matches!(other.run([delayed(square)(9)]).unwrap()[..], [Ok(81)]));
    let begun = Instant::now();
    assert!(parallel.run([delayed(fails_at_three)(3)]).is_err());
    assert_eq!(parallel.run([delayed(fails_at_three)(4)]).unwrap(), [4]);
    // A batch is closed after an idle second, so each second that passes may add one more batch.
    let pauses = begun.elapsed().as_secs() as usize;
    let opened = told.lock().opened.clone();
    let tasks: u32 = opened.iter().map(|(_, tasks)| tasks).sum();
    assert_eq!(tasks, 5004);
    let ends_with = |spec: &BatchSpec, what: &str| spec.functions[0].label.ends_with(what);
    let of = |what: &str| opened.iter().filter(|(spec, _)| ends_with(spec, what)).count();
    // A batch holds a limited number of tasks, so the calls of `square` need several.
    assert!(
        of("square") < 50,
        "5001 calls should share fewer than 50 batches, but used {}",
        of("square")
    );
    assert!(of("cube") == 1 && of("fails_at_three") <= 1 + pauses);
}

#[test]
fn parallel_call_with_a_deadline_or_a_preference_for_threads_gets_its_own_batch() {
    let (cluster, told) = watched(Manner::default());
    let parallel = || Parallel::new().on(&cluster);
    let begun = Instant::now();
    for _ in 0..2 {
        let hour = Duration::from_secs(3600);
        assert_eq!(parallel().deadline(hour).run([delayed(square)(2)]).unwrap(), [4]);
        assert_eq!(parallel().prefer(Prefer::Threads).run([delayed(square)(2)]).unwrap(), [4]);
        assert_eq!(parallel().run([delayed(square)(2), delayed(square)(3)]).unwrap(), [4, 9]);
        assert_eq!(parallel().timeout(hour).run([delayed(square)(2)]).unwrap(), [4]);
    }
    let opened = told.lock().opened.clone();
    let (timed, others): (Vec<_>, Vec<_>) =
        opened.iter().partition(|(spec, _)| spec.policy.timeout_ms.is_some());
    let tasks = |of: Vec<&(BatchSpec, u32)>| of.iter().map(|(_, tasks)| *tasks).collect::<Vec<_>>();
    assert_eq!(tasks(others), [1, 1, 2, 1, 1, 2]);
    // A batch is closed after an idle second, so on a slow machine the two calls may get a batch
    // each.
    let timed = tasks(timed);
    let is_late = begun.elapsed() >= Duration::from_secs(1);
    assert!(
        timed == [2] || is_late && timed == [1, 1],
        "calls with a timeout should share a batch: {timed:?}"
    );
}

#[test]
fn large_arguments_of_separate_runs_are_never_batched_beyond_the_size_limit() {
    let (cluster, told) = watched(Manner::default());
    let parallel = Parallel::new().on(&cluster).max_nbytes(None);
    let length = |bytes: Vec<u8>| bytes.len();
    // Which calls share a segment depends on timing. The last two calls together exceed the size
    // limit, so they must never share one.
    let sizes = [1, 200 << 10, 3 << 20, 5, 250 << 10, CALL_BYTES_MAX - 64];
    let calls = sizes.map(|size| parallel.start([delayed(length)(vec![0; size])]).unwrap());
    for (call, size) in calls.into_iter().zip(sizes) {
        assert_eq!(call.wait().unwrap(), [size]);
    }
    let longest = told.lock().longest;
    assert!(
        longest <= SEGMENT_BYTES_MAX,
        "no segment should exceed the size limit, but one has {longest} bytes"
    );
}

#[test]
fn n_jobs_option_is_copied_to_every_batch_of_a_run() {
    let (cluster, told) = watched(Manner::default());
    let calls = (1..=4).map(|n| delayed(square)(n).timeout(Duration::from_secs(n)));
    assert_eq!(Parallel::new().on(&cluster).n_jobs(2).run(calls).unwrap(), [1, 4, 9, 16]);
    let caps: Vec<i32> = told.lock().opened.iter().map(|(spec, _)| spec.policy.n_jobs).collect();
    assert_eq!(caps, [2, 2, 2, 2]);
}

#[test]
fn run_reads_enough_input_to_fill_its_batch_size_even_beyond_the_read_ahead_limit() {
    let cluster = cluster(Manner { whole: true, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster).batch_size(1000);
    let results = parallel.run_iter((0..10_500).map(delayed(square)));
    assert!(results.enumerate().all(|(n, result)| result.unwrap() == square(n as u64)));
    // These 100 arguments have twice as many bytes as a run normally reads ahead.
    let length = |text: String| text.len();
    let large = (0..100).map(|_| delayed(length)("x".repeat(350 << 10)));
    let parallel = Parallel::new().on(&cluster).batch_size(100);
    assert_eq!(parallel.run(large).unwrap(), [350 << 10; 100]);
    let error = parallel.pre_dispatch(99).run([delayed(square)(1)]).unwrap_err();
    assert!(error.to_string().contains("batch_size"), "{error}");
}

/// Calls with a timeout go into a separate batch, and are too rare to fill a group of `batch_size`.
/// The run must not wait for that group to fill.
#[test]
fn fixed_batch_size_does_not_stall_a_run_whose_tasks_have_different_options() {
    let cluster = cluster(Manner { whole: true, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster).batch_size(10);
    let calls = || {
        (0..).map(|n| match n % 200 {
            0 => delayed(square)(n).timeout(Duration::from_secs(60)),
            _ => delayed(square)(n),
        })
    };
    let results = parallel.run_iter(calls()).take(1000).map(Result::unwrap);
    assert!(results.eq((0..1000).map(square)));
    let mut results = parallel.run_unordered(calls());
    for _ in 0..1000 {
        let (n, result) = results.next().unwrap();
        assert_eq!(result.unwrap(), square(n as u64));
    }
    drop(results);
    let ahead = parallel.pre_dispatch(25);
    let results = ahead.run(calls().take(1000)).unwrap();
    assert!(results.into_iter().zip(0..).all(|(result, n)| result == square(n)));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "nothing tells when the cluster has heard")]
fn dropped_parallel_run_cancels_only_its_own_task() {
    let (cluster, told) = watched(Manner { stuck: true, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    let calls = [1, 2, 3].map(|n| parallel.start([delayed(square)(n)]).unwrap());
    let until = |is_so: &dyn Fn(&Told) -> bool| {
        let begun = Instant::now();
        while !is_so(&told.lock()) {
            assert!(
                begun.elapsed() < Duration::from_secs(30),
                "the cluster should get the awaited message within 30 s: {:?}",
                told.lock()
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    until(&|told| told.opened.iter().map(|(_, tasks)| tasks).sum::<u32>() == 3);
    let [_first, unwanted, _last] = calls;
    drop(unwanted);
    until(&|told| !told.cancelled.is_empty());
    assert_eq!(told.lock().cancelled, [TaskRange::new(1, 2)]);
}

#[test]
fn run_with_too_many_tasks_for_one_batch_is_split_into_several() {
    let (cluster, told) = watched(Manner { chunk: 1000, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    let most = u64::from(PART_TASKS_MAX);
    let calls = || (0..2 * most + 10).map(delayed(square));
    assert_eq!(parallel.run(calls()).unwrap()[most as usize + 5], square(most + 5));
    let results = parallel.run_iter((0..).map(delayed(square)));
    assert!((0..2 * most).zip(results).all(|(n, result)| result.unwrap() == square(n)));
    let tasks: Vec<_> = told.lock().opened.iter().map(|(_, tasks)| *tasks).collect();
    assert_eq!(tasks[..5], [PART_TASKS_MAX, PART_TASKS_MAX, 10, PART_TASKS_MAX, PART_TASKS_MAX]);
}

#[test]
fn error_of_a_failed_run_includes_the_results_finished_so_far() {
    let cluster = cluster(Manner { chunk: 1, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    let error = parallel.run((0..50_000).map(delayed(fails_at_three))).unwrap_err();
    let task = error.task().unwrap();
    assert_eq!(task.index(), 3, "{error}");
    assert!(matches!(task.cause(), Some(Cause::Panicked { .. })), "{task}");
    assert_eq!(task.arguments(), "(3)");
    assert_eq!(error.partial::<u64>()[..4], [Some(0), Some(1), Some(2), None]);

    let outcomes = parallel.run_collect((0..10).map(delayed(fails_at_three))).unwrap();
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_err()).count(), 1);
    let error = parallel.try_run((0..10).map(delayed(even))).unwrap_err();
    assert!(matches!(error, TryError::Failed { error: Odd(1), .. }), "{error}");
    let error = parallel.fail_after(2).run([3, 3, 4].into_iter().map(delayed(fails_at_three)));
    assert!(error.unwrap_err().to_string().starts_with("2 tasks failed"));
}

#[test]
fn endless_iterator_is_consumed_only_up_to_the_read_ahead_limit() {
    let cluster = cluster(Manner::default());
    let pulled = Mutex::new(0usize);
    let calls = (0u64..).inspect(|_| *pulled.lock() += 1).map(delayed(square));
    let parallel = Parallel::new().on(&cluster).pre_dispatch(10);
    let mut results = parallel.run_iter(calls);
    for n in 0..100 {
        assert_eq!(results.next().unwrap().unwrap(), square(n));
        assert!(*pulled.lock() <= n as usize + 1 + 10);
    }
    drop(results);
    let adaptive = Parallel::new().on(&cluster);
    let many: u64 =
        adaptive.run_iter((0u64..).map(delayed(square))).take(200_000).map(Result::unwrap).sum();
    assert_eq!(many, (0..200_000).map(square).sum::<u64>());
}

#[test]
fn earlier_calls_run_while_the_input_iterator_is_blocked() {
    let cluster = cluster(Manner::default());
    let parallel = Parallel::new().on(&cluster);
    // The iterator yields the third call only after another thread has seen the first two end.
    let (tell, told) = std::sync::mpsc::channel();
    fn note(path: String) -> u64 {
        std::fs::write(path, "done").unwrap();
        0
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("done").to_str().unwrap().to_owned();
    let watched = path.clone();
    std::thread::spawn(move || {
        while !std::path::Path::new(&watched).exists() {
            std::thread::yield_now();
        }
        tell.send(()).unwrap();
    });
    let calls = [path.clone(), path.clone(), String::new()].into_iter().map(|path| {
        if path.is_empty() {
            told.recv_timeout(Duration::from_secs(60)).unwrap();
            return delayed(note)("/dev/null".into());
        }
        delayed(note)(path)
    });
    assert_eq!(parallel.run(calls).unwrap(), [0, 0, 0]);
}

#[test]
fn started_run_can_be_awaited_or_streamed_or_cancelled() {
    let cluster = cluster(Manner { delay: Duration::from_millis(1), ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    let batches: Vec<_> =
        (0..200u64).map(|n| parallel.start([delayed(square)(n)]).unwrap()).collect();
    for (n, batch) in (0..).zip(batches) {
        assert_eq!(batch.wait().unwrap(), [square(n)]);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let awaited = parallel.run_async((0..5000).map(delayed(square))).await.unwrap();
        assert_eq!(awaited.len(), 5000);
        // A blocking call should also work inside an async runtime.
        assert_eq!(parallel.run([delayed(square)(9)]).unwrap(), [81]);
        let batch = parallel.start((0..500).map(delayed(square))).unwrap();
        assert_eq!(batch.collect::<Vec<_>>().await.len(), 500);
    });
    drop(parallel.start((0..500).map(delayed(square))).unwrap());
    assert_eq!(parallel.run([delayed(square)(9)]).unwrap(), [81]);
}

#[test]
fn progress_has_a_total_once_an_iterator_of_unknown_length_has_ended() {
    let cluster = cluster(Manner::default());
    let total = Arc::new(Mutex::new(None));
    let shown = Arc::clone(&total);
    let parallel = Parallel::new().on(&cluster).progress(move |now| *shown.lock() = now.total);
    let calls = || (0..10u64).filter(|n| *n != 3).map(delayed(square));
    parallel.run(calls()).unwrap();
    assert_eq!(total.lock().take(), Some(9));
    assert_eq!(parallel.run_iter(calls()).count(), 9);
    assert_eq!(total.lock().take(), Some(9));
}

#[test]
fn every_way_of_running_parallel_reports_progress() {
    let cluster = cluster(Manner { delay: Duration::from_millis(5), ..Manner::default() });
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for n_jobs in [1, -1] {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let own = Arc::clone(&seen);
        let parallel = Parallel::new()
            .on(&cluster)
            .n_jobs(n_jobs)
            .on_error(Collect)
            .progress(move |progress| own.lock().push(progress.clone()));
        let calls = || (0..10).map(delayed(fails_at_three));
        let last = |what: &str| {
            let seen = std::mem::take(&mut *seen.lock());
            let last =
                seen.last().unwrap_or_else(|| panic!("{what} should have reported progress"));
            assert_eq!((last.done, last.failed, last.total), (10, 1, Some(10)), "{what}");
        };
        assert_eq!(parallel.run(calls()).unwrap().len(), 10);
        last("run");
        assert_eq!(parallel.run_iter(calls()).count(), 10);
        last("run_iter");
        assert_eq!(parallel.run_unordered(calls()).count(), 10);
        last("run_unordered");
        assert_eq!(parallel.start(calls()).unwrap().wait().unwrap().len(), 10);
        last("wait");
        runtime.block_on(async {
            assert_eq!(parallel.run_async(calls()).await.unwrap().len(), 10);
            last("run_async");
            assert_eq!(parallel.start(calls()).unwrap().await.unwrap().len(), 10);
            last("await");
            assert_eq!(parallel.start(calls()).unwrap().count().await, 10);
            last("stream");
        });
    }
}

#[test]
fn async_run_lets_other_futures_proceed_while_it_waits_to_submit_more_calls() {
    let cluster = cluster(Manner { delay: Duration::from_millis(1), ..Manner::default() });
    let pulled = Cell::new(0);
    let calls = (0..100).inspect(|_| pulled.set(pulled.get() + 1)).map(delayed(square));
    let parallel = Parallel::new().on(&cluster).pre_dispatch(10);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let (results, meanwhile) =
        runtime.block_on(async { tokio::join!(parallel.run_async(calls), async { pulled.get() }) });
    assert_eq!(results.unwrap(), (0..100).map(square).collect::<Vec<_>>());
    assert!(meanwhile <= 10, "the run should yield after at most 10 calls, but read {meanwhile}");
}

#[test]
fn oversized_call_is_reported_with_its_size() {
    let cluster = cluster(Manner::default());
    let parallel = Parallel::new().on(&cluster).max_nbytes(None);
    let length = |text: String| text.len();
    let sizes = [1usize, 3 << 20, 3 << 20, 1];
    let texts = sizes.into_iter().map(|size| "x".repeat(size));
    assert_eq!(parallel.run(texts.into_iter().map(delayed(length))).unwrap(), sizes);
    let error = parallel.run([delayed(length)("x".repeat(5 << 20))]).unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("cannot send the arguments of task 0, ")
            && text.contains(": 5242885 bytes, the limit is"),
        "{text}"
    );
    let text = "x".repeat(2 << 20);
    for parallel in [parallel.clone().env("X", &text), parallel.clone().name(&text)] {
        let error = parallel.run([delayed(square)(1)]).unwrap_err();
        let message = error.to_string();
        assert!(message.contains("environment variables and names take 209"), "{message}");
        assert!(
            message.contains("bytes, the limit is 2000000") && !error.retry_can_help(),
            "{message}"
        );
    }
    let refusing = super::fake::cluster(Manner { refuses: true, ..Manner::default() });
    let parallel = parallel.on(&refusing);
    let error = parallel.run([delayed(square)(1)]).unwrap_err();
    assert!(error.to_string().contains("refused the call: no such thing"), "{error}");
    let error = parallel.run_iter([delayed(square)(1)]).next().unwrap().unwrap_err();
    assert!(error.to_string().contains("no such thing"), "{error}");
}

#[test]
fn calls_fail_promptly_when_the_local_cluster_shuts_down() {
    let cluster = cluster(Manner { ends: true, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    let begun = Instant::now();
    for _ in 0..2 {
        let error = parallel.run([delayed(square)(1)]).unwrap_err();
        let text = error.to_string();
        assert!(
            text.starts_with("the embedded cluster has ended") && error.retry_can_help(),
            "{text}"
        );
    }
    // The calls should fail at once, instead of waiting for a leader until they time out.
    assert!(
        begun.elapsed() < Duration::from_secs(30),
        "the calls should fail promptly, but took {:?}",
        begun.elapsed()
    );
    assert!(cluster.link().session().has_ended());
}

#[test]
fn several_threads_can_use_one_cluster_at_once() {
    let cluster = cluster(Manner::default());
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let parallel = Parallel::new().on(&cluster);
            scope.spawn(move || {
                for round in 0..20 {
                    let from = thread * 1000 + round;
                    let results = parallel.run((from..from + 300).map(delayed(square))).unwrap();
                    assert_eq!(results[7], square(from + 7));
                }
            });
        }
    });
}

#[test]
fn run_is_not_reported_complete_before_its_last_results_are_delivered() {
    let cluster = cluster(Manner { chunk: 3, ..Manner::default() });
    let parallel = Parallel::new().on(&cluster);
    for n in 0..400u64 {
        let calls = (0..n % 23).map(|n| match n % 2 {
            0 => delayed(square)(n),
            _ => delayed(cube)(n).retries(1),
        });
        let results: Result<Vec<u64>, _> = parallel.run_iter(calls).collect();
        assert_eq!(results.unwrap().len() as u64, n % 23);
    }
}

#[test]
fn task_handle_from_another_cluster_is_refused() {
    let cluster = cluster(Manner::default());
    let task = crate::TaskId { batch: crate::BatchId([7; 16]), index: 0 };
    let foreign = crate::execution::tests::unknown::<u64>(task);
    let calls = [crate::call(square, (foreign,))];
    let message = Parallel::new().on(&cluster).run(calls).unwrap_err().to_string();
    let single =
        cluster.submit(crate::call(square, (crate::execution::tests::unknown::<u64>(task),)));
    assert!(message.contains(&single.unwrap_err().to_string()), "{message}");
}
