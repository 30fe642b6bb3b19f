//! Tests of shared arrays on the embedded cluster. The tasks run in executor processes, and map
//! this process's arrays.

use std::sync::Arc;

use allhands::Cause;
use allhands::prelude::*;

fn sum(part: Shared<[u64]>) -> u64 {
    part.iter().sum()
}

/// Waits for the file system's clock to advance, so that two writes have different times.
#[expect(clippy::disallowed_methods, reason = "waits for the file system's clock")]
fn tick() {
    std::thread::sleep(std::time::Duration::from_millis(30));
}

fn numbers(count: u64) -> Vec<u64> {
    (0..count).collect()
}

#[allhands::test]
fn error_shows_an_array_argument_by_its_shape() {
    fn last((_, part): (u8, Shared<[u64]>)) -> u64 {
        part[part.len()]
    }
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let shared = cluster.put(&numbers(8)).unwrap();
    let error = Parallel::new().on(&cluster).run([delayed(last)((1, shared))]).unwrap_err();
    assert!(error.to_string().contains("last((1, <array u64[8]>))"), "{error}");
}

#[allhands::test]
fn tasks_read_slices_of_a_stored_array() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let array = numbers(1 << 20);
    let shared = cluster.put(&array).unwrap();
    assert_eq!(&*shared, &array[..]);
    let parts = || (0..16).map(|part| shared.slice(part << 16..(part + 1) << 16));
    let expected: Vec<u64> = array.chunks(1 << 16).map(|part| part.iter().sum()).collect();
    for prefer in [Prefer::Processes, Prefer::Threads] {
        let parallel = Parallel::new().on(&cluster).prefer(prefer);
        assert_eq!(parallel.run(parts().map(delayed(sum))).unwrap(), expected);
    }
    assert_eq!(Parallel::new().n_jobs(1).run(parts().map(delayed(sum))).unwrap(), expected);
}

#[allhands::test]
fn task_can_read_an_array_argument_that_its_caller_has_dropped() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let calls = (0..50u64).map(|n| {
        // The program keeps no handle on this array, so the call alone must keep it alive.
        delayed(sum)(cluster.put(&[n, n + 1, n + 2]).unwrap())
    });
    let sums = Parallel::new().on(&cluster).run(calls).unwrap();
    assert_eq!(sums, (0..50).map(|n| 3 * n + 3).collect::<Vec<_>>());
}

#[allhands::test]
fn shared_array_can_be_created_from_an_io_reader() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let bytes: Vec<u8> = (0..3_000_001u32).map(|at| at as u8).collect();
    let shared = cluster.put_reader(&bytes[..]).unwrap();
    assert_eq!(&*shared, &bytes[..]);
    let tail = |part: Shared<[u8]>| part.to_vec();
    let call = delayed(tail)(shared.slice(2_999_990..3_000_001));
    assert_eq!(Parallel::new().on(&cluster).run([call]).unwrap(), [bytes[2_999_990..].to_vec()]);
}

#[allhands::test]
fn tasks_read_rows_of_a_memory_mapped_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let cube: Vec<u8> = (0..8 * 16 * 16u32).map(|at| (at % 251) as u8).collect();
    std::fs::write(file.path(), &cube).unwrap();
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let images = Shared::<[u8]>::open_part(file.path(), 0, &[8, 16, 16]).unwrap();
    let mean = |image: Shared<[u8]>| {
        assert_eq!(image.shape(), [1, 16, 16]);
        image.iter().map(|pixel| u64::from(*pixel)).sum::<u64>()
    };
    let rows = (0..8).map(|row| images.rows(row..row + 1));
    let sums = Parallel::new().on(&cluster).run(rows.into_iter().map(delayed(mean))).unwrap();
    let expected: Vec<u64> =
        cube.chunks(256).map(|image| image.iter().map(|pixel| u64::from(*pixel)).sum()).collect();
    assert_eq!(sums, expected);
}

#[allhands::test]
fn loop_may_capture_a_shared_array() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let table = cluster.put(&numbers(1000)).unwrap();
    let places = (0..100usize).into_dist_iter().with_options(Parallel::new().on(&cluster));
    let doubled = places.map(capture!([table] | at | table[at] * 2));
    let looked_up: Vec<u64> = doubled.collect().unwrap();
    assert_eq!(looked_up, (0..100).map(|at| 2 * at).collect::<Vec<u64>>());
}

#[allhands::test]
fn task_can_return_a_slice_of_its_argument() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let shared = cluster.put(&numbers(100)).unwrap();
    let first_half = |all: Shared<[u64]>| all.slice(0..all.len() / 2);
    let halves = Parallel::new().on(&cluster).run([delayed(first_half)(shared.clone())]).unwrap();
    assert_eq!(&*halves[0], &shared[..50]);
}

#[allhands::test]
fn change_to_an_array_file_after_opening_is_detected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [1u8; 64]).unwrap();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let shared = Shared::<[u8]>::open(file.path()).unwrap();
    std::fs::write(file.path(), [2u8; 63]).unwrap();
    let parallel = Parallel::new().on(&cluster);
    let path = file.path().display().to_string();
    // The client test-decodes the first call of each function, so here the client itself should
    // notice that the file has changed.
    let sum = |all: Shared<[u8]>| all.iter().map(|byte| u64::from(*byte)).sum::<u64>();
    let error = parallel.run([delayed(sum)(shared.clone())]).unwrap_err().to_string();
    assert!(error.contains(&format!("{path} was changed")), "{error}");
    // The client does not decode later calls, so now the task should notice the change.
    let anew = Shared::<[u8]>::open(file.path()).unwrap();
    assert_eq!(parallel.run([delayed(sum)(anew)]).unwrap(), [126]);
    let error = parallel.run([delayed(sum)(shared)]).unwrap_err();
    let cause = error.task().unwrap().cause();
    assert_eq!(cause, Some(&Cause::SourceChanged { path }), "{error}");
}

#[allhands::test]
fn change_to_an_array_file_while_a_task_reads_it_is_detected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [1u8; 64]).unwrap();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let shared = Shared::<[u8]>::open(file.path()).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    let spoil = |all: Shared<[u8]>, path: String| {
        tick();
        std::fs::write(path, [2u8; 64]).unwrap();
        all[0]
    };
    let error =
        Parallel::new().on(&cluster).run([delayed(spoil)(shared, path.clone())]).unwrap_err();
    let cause = error.task().unwrap().cause();
    assert_eq!(cause, Some(&Cause::SourceChanged { path }), "{error}");
}

#[allhands::test]
#[cfg_attr(allhands_threads, ignore = "needs processes")]
fn file_truncated_while_a_task_reads_it_is_detected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), vec![1u8; 1 << 20]).unwrap();
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let shared = Shared::<[u8]>::open(file.path()).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    // The kernel kills a process that reads beyond the end of a mapped file. That should be
    // reported as a changed file, and the task should not be retried.
    let cut = |all: Shared<[u8]>, path: String| {
        std::fs::File::options().write(true).open(path).unwrap().set_len(4096).unwrap();
        all.iter().map(|byte| u64::from(*byte)).sum::<u64>()
    };
    for prefer in [Prefer::Processes, Prefer::Threads] {
        std::fs::write(file.path(), vec![1u8; 1 << 20]).unwrap();
        let shared = Shared::<[u8]>::open(file.path()).unwrap();
        let parallel = Parallel::new().on(&cluster).prefer(prefer).retries(5);
        let error = parallel.run([delayed(cut)(shared, path.clone())]).unwrap_err();
        let task = error.task().unwrap();
        assert_eq!(task.cause(), Some(&Cause::SourceChanged { path: path.clone() }), "{error}");
        assert_eq!(task.tries(), 1, "{error}");
    }
    // A handle from before the change should be refused even if the task does not read the array.
    let length = |all: Shared<[u8]>| all.len();
    assert!(
        Parallel::new().on(&cluster).run([delayed(length)(shared)]).is_err(),
        "a handle on a file that has changed should be refused"
    );
}

#[allhands::test]
fn an_array_of_another_cluster_is_refused() {
    let one = Cluster::embedded().slots(1).start().unwrap();
    let other = Cluster::embedded().slots(1).start().unwrap();
    let shared = one.put(&numbers(10)).unwrap();
    let error = Parallel::new().on(&other).run([delayed(sum)(shared)]).unwrap_err().to_string();
    assert!(error.contains("another cluster") && error.contains("cluster.put"), "{error}");
}

fn total(array: Arc<Vec<u8>>, n: u64) -> u64 {
    array.len() as u64 + u64::from(array[0]) + n
}

#[allhands::test]
#[ignore = "slow"]
fn large_vector_in_an_arc_can_be_passed_to_thousands_of_calls() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let array = Arc::new(vec![3u8; 8 << 20]);
    let calls = (0..5_000u64).map(|n| delayed(total)(Arc::clone(&array), n));
    let totals = Parallel::new().on(&cluster).run(calls).unwrap();
    let expected = (8 << 20) + 3;
    assert_eq!(totals, (expected..expected + 5_000).collect::<Vec<u64>>());
}

#[allhands::test]
fn large_and_small_arguments_can_be_mixed_in_one_call() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    fn join(a: String, b: Vec<u32>, c: u8) -> (usize, u64, u8) {
        (a.len(), b.iter().map(|n| u64::from(*n)).sum(), c)
    }
    let calls = || {
        [(10, 10), (6 << 20, 10), (10, 2 << 20), (2 << 20, 1 << 20)].map(|(text, numbers)| {
            let numbers: Vec<u32> = (0..numbers).collect();
            delayed(join)("x".repeat(text), numbers, 7)
        })
    };
    let sum = |n: u64| n * (n - 1) / 2;
    let expected = vec![
        (10, sum(10), 7),
        (6 << 20, sum(10), 7),
        (10, sum(2 << 20), 7),
        (2 << 20, sum(1 << 20), 7),
    ];
    assert_eq!(Parallel::new().on(&cluster).run(calls()).unwrap(), expected);
    let low = Parallel::new().on(&cluster).max_nbytes(16);
    assert_eq!(low.run(calls()).unwrap(), expected);
    let error = Parallel::new().on(&cluster).max_nbytes(None).run(calls()).unwrap_err().to_string();
    assert!(error.contains("task 1") && error.contains("6291"), "{error}");
}

#[allhands::test]
fn error_shows_the_length_of_a_large_argument_instead_of_its_content() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let fail = |text: String| -> u8 { panic!("fails on purpose for {} bytes", text.len()) };
    let error = Parallel::new()
        .on(&cluster)
        .run([delayed(fail)("x".repeat(3 << 20))])
        .unwrap_err()
        .to_string();
    assert!(error.contains("(a value of 3145733 bytes)"), "{error}");
    assert!(error.contains("on purpose for 3145728 bytes"), "{error}");
}

#[allhands::test]
#[ignore = "slow"]
fn large_results_are_returned_whatever_their_number_and_size() {
    let cluster = Cluster::embedded().slots(2).start().unwrap();
    let make = |n: u64| vec![n; 1 << 20];
    // Each result has 8 MiB, and each value occurs twice.
    let calls = || (0..12).map(move |n| delayed(make)(n / 2));
    let expected: Vec<Vec<u64>> = (0..12).map(|n| vec![n / 2; 1 << 20]).collect();
    let parallel = Parallel::new().on(&cluster);
    assert!(parallel.run(calls()).unwrap() == expected);
    assert!(parallel.run_iter(calls()).map(Result::unwrap).eq(expected.clone()));
    let singles: Vec<_> = calls().map(|call| parallel.start([call]).unwrap()).collect();
    assert!(singles.into_iter().flat_map(|one| one.wait().unwrap()).eq(expected.clone()));
    let inline = Parallel::new().n_jobs(1).run(calls().take(2)).unwrap();
    assert!(inline == expected[..2]);
}

#[allhands::test]
fn error_of_a_failed_run_includes_large_results_finished_so_far() {
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let make = |n: u64| {
        assert!(n != 3, "task 3 fails on purpose");
        vec![n; 1 << 20]
    };
    let error =
        Parallel::new().on(&cluster).batch_size(1).run((0..4).map(delayed(make))).unwrap_err();
    let partial = error.partial::<Vec<u64>>();
    let done: Vec<u64> = partial.iter().flatten().map(|array| array[0]).collect();
    assert!(
        done.iter().all(|n| partial[*n as usize].as_ref().unwrap().len() == 1 << 20),
        "the finished results should be complete: {error}"
    );
    assert!(error.to_string().contains("task 3 fails on purpose"), "{error}");
}

#[allhands::test]
fn loop_fails_once_the_file_of_its_captured_array_is_modified() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [1u8; 64]).unwrap();
    let cluster = Cluster::embedded().slots(1).start().unwrap();
    let shared = Shared::<[u8]>::open(file.path()).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    // All tasks share one handle, which the executor decodes only once. Task 4 modifies the file,
    // so the loop should end there.
    let read = capture!([shared, path] |n: u32| {
        if n == 4 {
            tick();
            std::fs::write(path, [2u8; 64]).unwrap();
        }
        u32::from(shared[0]) * n
    });
    let options = Parallel::new().on(&cluster).pre_dispatch(1);
    let mut outcomes = (0..10).into_dist_iter().with_options(options).map(read).into_iter();
    assert!(outcomes.by_ref().take(4).map(Result::unwrap).eq(0..4));
    let error = outcomes.next().unwrap().unwrap_err();
    let cause = error.as_run().unwrap().task().unwrap().cause();
    assert!(matches!(cause, Some(Cause::SourceChanged { .. })), "{error}");
    assert!(outcomes.next().is_none());
}
