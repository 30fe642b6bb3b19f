//! Each function below the marker has one fault: a type with `Job` in its name cannot travel.

use std::collections::HashMap;

use allhands::prelude::*;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Job(u32);

struct BigJob(Vec<u8>);

/// It can travel, but not in every container.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
struct JobId(u8);

trait AnyKindOfJob {}

/// Like `memmap2::Mmap`.
struct MappedJobs;

impl std::ops::Deref for MappedJobs {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &[]
    }
}

impl std::iter::Sum for Job {
    fn sum<I: Iterator<Item = Job>>(_: I) -> Job {
        Job(0)
    }
}

fn takes(job: Job) -> u32 {
    job.0
}

fn gives(n: u32) -> Job {
    Job(n)
}

type Done = anyhow::Result<()>;

fn main() {}

// The faults.

fn vector(v: Vec<Job>) -> Done {
    v.into_dist_iter().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn slice(v: Vec<Job>) -> Done {
    v.dist_iter().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn mutable_slice(mut v: Vec<Job>) -> Done {
    v.dist_iter_mut().for_each(|j| j.0 += 1)?;
    Ok(())
}

fn chunks(v: Vec<Job>) -> Done {
    v.dist_chunks(2).enumerate().map(|(_, j)| j.len()).collect::<Vec<_>>()?;
    Ok(())
}

fn mutable_chunks(mut v: Vec<Job>) -> Done {
    v.dist_chunks_mut(2).for_each(|j| j.reverse())?;
    Ok(())
}

fn iterator(v: Vec<Job>) -> Done {
    v.into_iter().dist_bridge().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn borrowed_items(v: Vec<Job>) -> Done {
    borrowed(&v).dist_bridge().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn array(v: [Job; 2]) -> Done {
    v.into_dist_iter().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn reference_to_slice(v: &[Job]) -> Done {
    v.into_dist_iter().map(|j| j.0).sum::<u32>()?;
    Ok(())
}

fn zipped_vector(v: Vec<Job>) -> Done {
    (0..9).into_dist_iter().zip(v).map(|(_, j)| j.0).sum::<u32>()?;
    Ok(())
}

fn zipped_slice(v: Vec<Job>) -> Done {
    (0..9).into_dist_iter().zip(&v).map(|(_, j)| j.0).sum::<u32>()?;
    Ok(())
}

fn cloned_items(v: Vec<Job>) -> Done {
    v.dist_iter().cloned().collect::<Vec<_>>()?;
    Ok(())
}

fn for_over_slice(v: Vec<Job>) -> Done {
    for x in v.dist_iter().map(|j| j.0) {
        x?;
    }
    Ok(())
}

fn captured_copy(j: Job) -> Done {
    (0..9).into_dist_iter().map(capture!([j] | n | j.0 + n)).sum::<u32>()?;
    Ok(())
}

fn captured_value(j: BigJob) -> Done {
    (0..9).into_dist_iter().map(capture!([j] |n: usize| j.0[n])).collect::<Vec<_>>()?;
    Ok(())
}

fn captured_reference(j: &BigJob, k: u8) -> Done {
    (0..9).into_dist_iter().map(capture!([k, j] |n: usize| j.0[n] + k)).collect::<Vec<_>>()?;
    Ok(())
}

fn captured_slice(j: &[BigJob]) -> Done {
    (0..9).into_dist_iter().for_each(capture!([j] |n: usize| _ = j[n].0.len()))?;
    Ok(())
}

fn collected() -> Done {
    (0..9).into_dist_iter().map(Job).collect::<Vec<_>>()?;
    Ok(())
}

fn summed() -> Done {
    (0..9).into_dist_iter().map(Job).sum::<Job>()?;
    Ok(())
}

fn reduced() -> Done {
    (0..9).into_dist_iter().map(Job).reduce(Job::default, |a, b| a)?;
    Ok(())
}

fn folded() -> Done {
    (0..9)
        .into_dist_iter()
        .fold(Job::default, |a, n| Job(a.0 + n))
        .reduce(Job::default, |a, b| a)?;
    Ok(())
}

fn greatest() -> Done {
    (0..9).into_dist_iter().map(Job).max()?;
    Ok(())
}

fn greatest_by_key() -> Done {
    (0..9).into_dist_iter().map(Job).max_by_key(|j| j.0)?;
    Ok(())
}

fn key() -> Done {
    (0..9).into_dist_iter().max_by_key(|j| Job(*j))?;
    Ok(())
}

fn for_over_results() -> Done {
    for j in (0..9).into_dist_iter().map(Job) {
        j?.0;
    }
    Ok(())
}

fn unordered() -> Done {
    for j in (0..9).into_dist_iter().map(Job).into_unordered() {
        j?.0;
    }
    Ok(())
}

fn in_order() -> Done {
    (0..9).into_dist_iter().map(Job).into_iter().count();
    Ok(())
}

fn tried() -> Done {
    (0..9).into_dist_iter().map(|n| anyhow::Ok(Job(n))).try_collect()??;
    Ok(())
}

fn tried_and_reduced() -> Done {
    (0..9)
        .into_dist_iter()
        .map(|n| anyhow::Ok(Job(n)))
        .try_reduce(Job::default, |a, b| Ok(a))??;
    Ok(())
}

fn error() -> Done {
    (0..9).into_dist_iter().try_for_each(|n| Err::<(), _>(Job(n)))?;
    Ok(())
}

fn found_and_mapped() -> Done {
    (0..9).into_dist_iter().find_map_any(|n| Some(Job(n)))?;
    Ok(())
}

fn found() -> Done {
    (0..9).into_dist_iter().map(Job).find_any(|j| j.0 > 1)?;
    Ok(())
}

fn streamed() -> Done {
    let s = (0..9).into_dist_iter().map(Job).into_stream();
    Ok(())
}

fn argument(v: Vec<Job>) -> Done {
    Parallel::new().run(v.into_iter().map(delayed(takes)))?;
    Ok(())
}

fn result() -> Done {
    Parallel::new().run((0..9).map(delayed(gives)))?;
    Ok(())
}

fn submitted_argument() -> Done {
    delayed(takes)(Job(1)).submit()?.result()?;
    Ok(())
}

fn submitted_result() -> Done {
    delayed(gives)(1).submit()?.result()?.0;
    Ok(())
}

fn argument_of_call() -> Done {
    allhands::call(takes, (Job(1),)).submit()?;
    Ok(())
}

fn result_of_call() -> Done {
    allhands::call(gives, (1,)).submit()?;
    Ok(())
}

fn borrowed_argument(v: Vec<Job>) -> Done {
    Parallel::new().run(borrowed(&v).delayed(|j| j.0))?;
    Ok(())
}

fn result_in_anyhow() -> Done {
    Parallel::new().run((0..9).map(delayed(|n| anyhow::Ok(Job(n)))))?;
    Ok(())
}

fn argument_of_per_process() -> Done {
    let p = allhands::PerProcess::new(Job(1), takes);
    (0..9).into_dist_iter().map(capture!([p] | n | n + **p)).sum::<u32>()?;
    Ok(())
}

fn result_for_borrowed(v: Vec<u32>) -> Done {
    Parallel::new().run(borrowed(&v).delayed(|j| Job(*j)))?;
    Ok(())
}

fn map(v: HashMap<u8, Job>) -> Done {
    v.into_dist_iter().map(|(key, _)| key).sum::<u8>()?;
    Ok(())
}

fn type_parameter<AnyJob>(v: Vec<AnyJob>) -> Done {
    v.dist_iter().map(|_| 1).sum::<u8>()?;
    Ok(())
}

fn task_parameter() -> Done {
    #[allhands::task]
    fn task(job: Job) -> u32 {
        job.0
    }
    task::call(Job(1))?;
    Ok(())
}

fn task_result() -> Done {
    #[allhands::task]
    fn task(n: u32) -> Job {
        Job(n)
    }
    task::submit(1)?.result()?;
    Ok(())
}

fn task_reference() -> Done {
    #[allhands::task]
    fn task(job: &Job) -> u32 {
        job.0
    }
    Parallel::new().run([task::delayed(Job(1))])?;
    Ok(())
}

fn async_task() -> Done {
    #[allhands::task]
    async fn task(jobs: &[Job]) -> anyhow::Result<u32> {
        Ok(jobs[0].0)
    }
    task::call(vec![Job(1)])?;
    Ok(())
}

fn generic_task() -> Done {
    #[allhands::task]
    fn task<AnyJob>(_: AnyJob) {}
    task::call::<u8>(1)?;
    Ok(())
}

fn cached_task() -> Done {
    #[allhands::task(cache)]
    fn task() -> anyhow::Result<Job> {
        Ok(Job(1))
    }
    task::call()?;
    Ok(())
}

fn mapped_iterator() -> Done {
    (0..9).map(|n| vec![Job(n)]).dist_bridge().map(|jobs| jobs.len()).sum::<usize>()?;
    Ok(())
}

fn vector_of_references(v: Vec<(usize, &mut [Job])>) -> Done {
    v.into_dist_iter().for_each(|(_, jobs)| jobs.reverse())?;
    Ok(())
}

fn mapped_file(file: MappedJobs) -> Done {
    let first = |bytes: &[u8]| bytes[0];
    (0..9).into_dist_iter().map(capture!([file] |n: u8| first(&file) + n)).sum::<u8>()?;
    Ok(())
}

fn result_of_generic_task() {
    #[allhands::task]
    fn task<AnyJob: Default>() -> AnyJob {
        AnyJob::default()
    }
}

fn long_array_as_item(v: Vec<[JobId; 64]>) -> Done {
    v.dist_iter().map(|ids| ids[0].0).sum::<u8>()?;
    Ok(())
}

fn long_array_captured(ids: [JobId; 64]) -> Done {
    (0..9).into_dist_iter().map(capture!([ids] |n: usize| ids[n].0)).sum::<u8>()?;
    Ok(())
}

fn long_array_as_result() -> Done {
    (0..9).into_dist_iter().map(|n| [JobId(n); 64]).collect::<Vec<_>>()?;
    Ok(())
}

fn fallible_items(v: Vec<std::io::Result<JobId>>) -> Done {
    v.into_iter().dist_bridge().map(|id| id.unwrap().0).sum::<u8>()?;
    Ok(())
}

fn trait_objects(v: Vec<Box<dyn AnyKindOfJob>>) -> Done {
    v.dist_iter().map(|_| 1).sum::<u8>()?;
    Ok(())
}
