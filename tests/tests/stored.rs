//! Tests how a worker daemon starts a stored program through its helper. This one executable is the
//! helper, the program and the test, so it has no harness.
#![expect(clippy::unwrap_used, reason = "a test ends where things are not as they should be")]

use allhands::__private::parts;
use allhands::delayed;
use allhands_agent::{ExecutorEvent, Load, SpawnParams};
use allhands_common::bulk::Bulk;
use allhands_common::id::{AttemptId, BatchId, ClusterId, ExecutorId, JobId, WorkerId};
use allhands_common::policy::{BatchSpec, Function, Policy};
use allhands_common::program::{Platform, Program, ProgramId};
use allhands_common::range::TaskRange;
use allhands_common::segment::{DONE, Segment, SegmentBuilder};
use allhands_common::wire::history::Observation;
use allhands_common::wire::worker::WorkerBatch;
use allhands_store::scratch::Directory;
use allhands_worker::blobs::{Blobs, StoreConfig};
use allhands_worker::helper;
use allhands_worker::pool::{DaemonLaunch, Launch, Pool, PoolConfig};

/// The unprivileged user that tasks run as if the test runs as root.
const NOBODY: (u32, u32) = (65534, 65534);

fn niceness() -> i32 {
    rustix::process::getpriority_process(None).unwrap()
}

/// Reports the task's user, program name, variables, access to the scratch directory, and limits.
fn look(_: ()) -> String {
    let user = rustix::process::getuid().as_raw();
    let name = std::env::args().next().unwrap();
    let home = std::env::var("HOME").unwrap();
    let job = std::env::var("JOB").unwrap();
    let scratch = std::fs::write(std::env::temp_dir().join("x"), "x").is_ok();
    let core = rustix::process::getrlimit(rustix::process::Resource::Core).current;
    format!("{user} {name} {home} {job} {scratch} {core:?} {}", niceness())
}

fn main() {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|first| first == helper::SUBCOMMAND) {
        let unused = |_| unreachable!("these tests start only programs");
        helper::executor_helper(args, helper::OwnExecutors { driver: unused, commands: unused });
    }
    allhands::executor::enter_if_executor();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, stored_programs_run_as_they_should());
}

async fn stored_programs_run_as_they_should() {
    let directory = Directory::for_sockets().unwrap();
    directory.allow_traversal().unwrap();
    let helper = directory.path().join("helper");
    std::fs::copy("/proc/self/exe", &helper).unwrap();
    let id = ProgramId([7; 32]);
    std::fs::copy("/proc/self/exe", directory.path().join(id.to_string())).unwrap();
    let root = rustix::process::getuid().is_root();
    let user = root.then_some(NOBODY);
    let launch = Launch::Daemon(DaemonLaunch {
        executable: None,
        programs_dir: directory.path().to_owned(),
        helper,
        users: allhands_worker::users::Users::Single(user),
        path_mode: allhands_common::wire::measurement::PathMode::Same,
        mounter: Err("it is a test".into()),
        home: Some("/home/of-tasks".into()),
        variables: Vec::new(),
    });
    let (output, _printed) = tokio::sync::mpsc::channel(4);
    let blobs = Blobs::embedded(StoreConfig {
        dir: directory.path().join("blobs"),
        cluster: ClusterId::default(),
        quota_bytes: 1 << 20,
    });
    let worker = WorkerId(1);
    let pool = PoolConfig { worker, launch, directory: directory.path().to_owned(), output, blobs };
    let (mut pool, mut events) = Pool::new(pool).unwrap();
    let platform = Platform { arch: "any".into(), os: "linux".into(), glibc: None };
    let program = Program { id, bytes: 1, platform, name: "my-program".into() };
    let executor = ExecutorId(1);
    let env = vec![("JOB".to_owned(), "mine".to_owned())];
    let owner = String::new();
    let threads = 1;
    let cpus = 1;
    pool.spawn(SpawnParams {
        first_job: Default::default(),
        executor,
        program: program.clone(),
        owner: owner.clone(),
        threads,
        cpus,
        options: env.into(),
        gpus: Vec::new(),
        job: None,
    });
    let (_, event) = events.recv().await.unwrap();
    assert_eq!(event, ExecutorEvent::Ready);

    let call = delayed(look)(());
    let call = parts(&call);
    let mut builder = SegmentBuilder::new(call.codec.byte());
    builder.push(0, call.args.iter().copied());
    let function = Function {
        name: call.entry.name().unwrap(),
        label: "look".into(),
        return_type_name: "u64".into(),
        return_type_hash: 0,
    };
    let spec = BatchSpec {
        name: "look".into(),
        functions: vec![function],
        policy: Policy::default(),
        options: Default::default(),
    };
    let batch = BatchId([1; 16]);
    let job = JobId(1);
    let context = Bulk::default();
    let load = Load {
        attempt: AttemptId::default(),
        range: TaskRange::new(0, 1),
        batch_data: WorkerBatch {
            batch,
            job,
            owner,
            program,
            spec: spec.into(),
            context,
            keeps_outcomes: false,
        }
        .into(),
        segments: vec![builder.finish()],
        chained: false,
        inputs: Vec::new(),
        earlier_tries: Vec::new(),
        deadlines: Vec::new(),
    };
    pool.send_load(executor, load);
    pool.flush();
    let (_, event) = events.recv().await.unwrap();
    let ExecutorEvent::Observed(_, Observation::Call { text, .. }) = event else {
        panic!("expected `ExecutorEvent::Observed`, but got {event:?}")
    };
    assert_eq!(text, "look(())");
    let (_, event) = events.recv().await.unwrap();
    let ExecutorEvent::Outcomes { segment, .. } = event else {
        panic!("expected `ExecutorEvent::Outcomes`, but got {event:?}")
    };
    let segment = Segment::parse(segment).unwrap();
    let (tag, bytes) = segment.tag_and_value(0).unwrap();
    let user = user.map_or_else(|| rustix::process::getuid().as_raw(), |(user, _)| user);
    let starts_low = root && !allhands_os::priority::can_lower_other_users();
    let niceness = (niceness() + if starts_low { 10 } else { 0 }).min(19);
    let expected = format!("{user} my-program /home/of-tasks mine true Some(0) {niceness}");
    assert_eq!((tag, (call.decode)(call.codec, bytes).unwrap()), (DONE, expected));

    let unfinished = directory.path().join("x1");
    assert!(unfinished.exists());
    pool.stop(executor);
    pool.flush();
    while !matches!(events.recv().await, Some((_, ExecutorEvent::Died { .. }))) {}
    pool.remove_dead(executor);
    assert!(pool.is_empty());
    while unfinished.exists() {
        tokio::task::yield_now().await;
    }
}
