//! Tests the untyped `Caller` interface, whose arguments and results are bytes. The same code makes
//! calls from a program and from a task.

use std::sync::Arc;

use allhands_calls::caller::Caller;
use allhands_calls::inbox::{Inbox, OutcomeRules, WaitCondition};
use allhands_calls::outbox::Outbox;
use allhands_calls::promise::signal::Signal;
use allhands_calls::promise::{Outcome, Promise, Settled};
use allhands_calls::running::program::{
    CallFn, CallStatus, Callable, Codec, FutureConstructor, Program,
};
use allhands_calls::submission::Submission;
use allhands_common::codec;
use allhands_common::failure::{Cause, Failed};
use allhands_common::function::FunctionName;
use allhands_common::id::ClusterId;
use allhands_common::policy::{BatchSpec, Function, Policy};
use allhands_common::segment::argument_tag;
use allhands_executor::calls::{caller, park};
use allhands_executor::{enter_if_executor, is_executor};
use allhands_session::EmbeddedConfig;
use allhands_session::thread::{ClusterLocation, SessionTimeouts, random_id, start};
use bytes::Bytes;

const CODEC: Codec = Codec::Described;

/// Converts its argument to upper case.
const LOUD: FunctionName = FunctionName { module: 0, offset: 1 };
/// Creates the file that its argument names.
const TOUCH: FunctionName = FunctionName { module: 0, offset: 2 };
/// Runs [`exercise`] in a task.
const EXERCISE: FunctionName = FunctionName { module: 0, offset: 3 };

#[derive(Debug)]
struct Functions;

impl Program for Functions {
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String> {
        match name {
            LOUD => Ok(&Text(loud)),
            TOUCH => Ok(&Text(touch)),
            EXERCISE => Ok(&Text(exercise_in_task)),
            _ => Err(format!("there is no function {}", name.offset)),
        }
    }

    fn forget_arguments(&self, _: allhands_common::id::BatchId) {}
}

/// A task function whose only argument is a text.
#[derive(Debug)]
struct Text(CallFn);

impl Callable for Text {
    fn entry_point(&self) -> CallFn {
        self.0
    }

    fn future_constructor(&'static self) -> Option<FutureConstructor> {
        None
    }

    fn collect_texts(&self, _: Codec, _: &[u8], _: &mut Vec<Vec<u8>>) {}

    fn format_arguments(&'static self, _: Codec, args: &[&[u8]], _: u8) -> String {
        format!("({})", String::from_utf8_lossy(args[0]))
    }
}

fn loud(_: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
    out.extend(args[0].to_ascii_uppercase());
    CallStatus::Done
}

fn touch(_: Codec, args: &[&[u8]], _: &mut Vec<u8>) -> CallStatus {
    std::fs::write(str::from_utf8(args[0]).unwrap(), "").unwrap();
    CallStatus::Done
}

fn exercise_in_task(_: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
    exercise(&caller(), args[0]);
    out.extend(b"passed");
    CallStatus::Done
}

/// Makes each kind of call. The last one is detached, and creates `file`.
fn exercise(caller: &Arc<dyn Caller>, file: &[u8]) {
    assert_eq!(run(caller, spec(LOUD, None), &[b"all", b"hands"]), [&b"ALL"[..], b"HANDS"]);
    assert_eq!(outcome(&submit(caller, &spec(LOUD, None), b"one")).bytes, "ONE");

    let late = submit(caller, &spec(LOUD, Some(3_600_000)), b"never");
    assert!(caller.cancel(&late));
    let Failed { cause, .. } = codec::decode(&outcome(&late).bytes).unwrap();
    assert!(matches!(cause, Cause::Cancelled { .. }), "{cause}");

    drop(submit(caller, &spec(TOUCH, Some(20)), file));
}

fn spec(name: FunctionName, delay_ms: Option<u64>) -> BatchSpec {
    let label = "a text".into();
    let return_type_name = String::new();
    BatchSpec {
        name: "texts".into(),
        functions: vec![Function { name, label, return_type_name, return_type_hash: 0 }],
        policy: Policy { delay_ms, ..Policy::default() },
        options: Default::default(),
    }
}

fn submit(caller: &Arc<dyn Caller>, spec: &BatchSpec, argument: &[u8]) -> Arc<Promise> {
    let strings = [argument];
    let call = Submission::new(spec, CODEC.byte(), argument_tag(0, 0), &strings);
    Arc::clone(caller).submit(call, &|| spec.clone()).unwrap()
}

fn outcome(promise: &Arc<Promise>) -> Outcome {
    Signal::with_current(|signal, waker| {
        loop {
            match promise.poll(waker) {
                Some(Settled::Outcome(outcome)) => return outcome.clone(),
                Some(other) => unreachable!("{other:?}"),
                None if is_executor() => park(signal, vec![promise.awaited()], None).unwrap(),
                None => signal.wait(None),
            };
        }
    })
}

/// Calls the function of `spec` once for each of `arguments`, and returns the results.
fn run(caller: &Arc<dyn Caller>, spec: BatchSpec, arguments: &[&[u8]]) -> Vec<Vec<u8>> {
    let rules =
        OutcomeRules { holds_all_outcomes: true, failure_limit: None, err_is_failure: false };
    let inbox = &Arc::new(Inbox::new(rules, Default::default()));
    let carrier = Arc::clone(caller).open(inbox);
    let outbox = Arc::new(Outbox::new(spec, Bytes::new(), Arc::clone(inbox), 0));
    inbox.lock_state().part_count = 1;
    for argument in arguments {
        let strings = std::iter::once(*argument);
        let size = (argument.len(), 0);
        let note = outbox.push(CODEC.byte(), argument_tag(0, 0), size, (strings, &[]), false);
        carrier.notify(note, &outbox);
    }
    inbox.lock_state().sealed = true;
    carrier.notify(outbox.seal(), &outbox);
    while !inbox.lock_state().is_over() {
        drop(Arc::clone(&carrier).wait(inbox, WaitCondition::End, None));
    }
    let mut arrived: Vec<_> = std::mem::take(&mut inbox.lock_state().unread_segments).into();
    arrived.sort_by_key(|arrived| arrived.range.start);
    let values = arrived.iter().flat_map(|arrived| {
        let rows = 0..arrived.range.len();
        rows.filter_map(|row| Some(arrived.outcomes.tag_and_value(row)?.1.to_vec()))
    });
    values.collect()
}

#[test]
fn program_and_task_run_submit_cancel_and_detach_calls_in_bytes() {
    enter_if_executor(&Functions);
    let name = "caller::program_and_task_run_submit_cancel_and_detach_calls_in_bytes";
    let flags = ["--include-ignored", "--nocapture", "--quiet", "--test-threads=1"];
    let directory = tempfile::tempdir().unwrap();
    let cluster = EmbeddedConfig {
        cluster: ClusterId(random_id().unwrap()),
        slots: 2,
        cache_dir: None,
        cache_bytes: 1 << 20,
        executor_arguments: ["--exact", name].into_iter().chain(flags).map(Into::into).collect(),
    };
    let running = start(ClusterLocation::Embedded(cluster), SessionTimeouts::default()).unwrap();
    let session: Arc<dyn Caller> = Arc::clone(&running.session) as _;
    let files = ["program", "task"].map(|name| directory.path().join(name));
    let [of_program, of_task] = files.each_ref().map(|file| file.as_os_str().as_encoded_bytes());
    exercise(&session, of_program);
    assert_eq!(outcome(&submit(&session, &spec(EXERCISE, None), of_task)).bytes, "passed");
    running.session.wait_all().unwrap();
    assert_eq!(files.map(|file| file.exists()), [true, true]);
}
