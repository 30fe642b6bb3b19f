//! A program that has functions of its own kind, as another language's would: everything that it says and hears is bytes.
//! The same code calls them from the program and from a task.

use std::sync::Arc;

use allhands_calls::caller::Caller;
use allhands_calls::inbox::{Inbox, Rules, Wanted};
use allhands_calls::outbox::Outbox;
use allhands_common::function::FunctionName;
use allhands_common::id::ClusterId;
use allhands_common::policy::{BatchSpec, Function, Policy};
use allhands_common::segment::argument_tag;
use allhands_executor::calls::children::Children;
use allhands_executor::enter_if_executor;
use allhands_executor::program::{Begin, CallFn, CallStatus, Callable, Codec, Program};
use allhands_session::EmbeddedConfig;
use allhands_session::thread::{Absence, Source, random_id, start};
use bytes::Bytes;

const CODEC: Codec = Codec::Cbor;

/// In capitals.
const LOUD: FunctionName = FunctionName { module: 0, offset: 1 };
/// Each word in capitals, by a task of its own.
const ALL_LOUD: FunctionName = FunctionName { module: 0, offset: 2 };

#[derive(Debug)]
struct Functions;

impl Program for Functions {
    fn find(&self, name: FunctionName) -> Result<&'static dyn Callable, String> {
        match name {
            LOUD => Ok(&Text(loud)),
            ALL_LOUD => Ok(&Text(all_loud)),
            _ => Err(format!("there is no function {}", name.offset)),
        }
    }

    fn forget_arguments(&self, _: allhands_common::id::BatchId) {}
}

/// A function of a text.
#[derive(Debug)]
struct Text(CallFn);

impl Callable for Text {
    fn call(&self) -> CallFn {
        self.0
    }

    fn begin(&'static self) -> Option<Begin> {
        None
    }

    fn text(&'static self, _: Codec, args: &[&[u8]], _: u8) -> String {
        format!("({})", String::from_utf8_lossy(args[0]))
    }
}

fn loud(_: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
    out.extend(args[0].to_ascii_uppercase());
    CallStatus::Done
}

fn all_loud(_: Codec, args: &[&[u8]], out: &mut Vec<u8>) -> CallStatus {
    let words: Vec<&[u8]> = args[0].split(|byte| *byte == b' ').collect();
    let inbox = inbox();
    out.extend(call(Arc::new(Children::new(&inbox)), &inbox, LOUD, &words).join(&b'+'));
    CallStatus::Done
}

fn inbox() -> Arc<Inbox> {
    let rules = Rules { hold: true, stop_after: None, errors_count: false, replicas: None };
    Arc::new(Inbox::new(rules, Default::default()))
}

/// What a function returns for each of these arguments.
fn call(
    caller: Arc<dyn Caller>,
    inbox: &Arc<Inbox>,
    name: FunctionName,
    arguments: &[&[u8]],
) -> Vec<Vec<u8>> {
    let (label, returns) = ("a text".into(), String::new());
    let spec = BatchSpec {
        name: "texts".into(),
        functions: vec![Function { name, label, returns, shape: 0 }],
        policy: Policy::default(),
        env: Vec::new(),
    };
    let outbox = Arc::new(Outbox::new(spec, Bytes::new(), Arc::clone(inbox), 0));
    inbox.mail().parts = 1;
    for argument in arguments {
        let strings = std::iter::once(*argument);
        let size = (argument.len(), 0);
        let note = outbox.push(CODEC.byte(), argument_tag(0, 0), size, (strings, &[]), false);
        caller.tell(note, &outbox);
    }
    inbox.mail().sealed = true;
    caller.tell(outbox.seal(), &outbox);
    while !inbox.mail().is_over() {
        drop(Arc::clone(&caller).wait(inbox, Wanted::End, None));
    }
    let mut arrived: Vec<_> = std::mem::take(&mut inbox.mail().arrived).into();
    arrived.sort_by_key(|arrived| arrived.range.start);
    let values = arrived.iter().flat_map(|arrived| {
        let rows = 0..arrived.range.len();
        rows.filter_map(|row| Some(arrived.outcomes.value(row)?.1.to_vec()))
    });
    values.collect()
}

#[test]
fn program_and_its_tasks_can_call_functions_that_take_and_return_raw_bytes() {
    enter_if_executor(&Functions);
    let name = "program_and_its_tasks_can_call_functions_that_take_and_return_raw_bytes";
    let flags = ["--include-ignored", "--nocapture", "--quiet", "--test-threads=1"];
    let cache = tempfile::tempdir().unwrap();
    let cluster = EmbeddedConfig {
        cluster: ClusterId(random_id().unwrap()),
        slots: 2,
        cache: cache.path().to_owned(),
        cache_bytes: 1 << 20,
        arguments: ["--exact", name].into_iter().chain(flags).map(str::to_owned).collect(),
    };
    let running = start(Source::Embedded(cluster), Absence::default()).unwrap();
    let session = || Arc::clone(&running.session);
    assert_eq!(call(session(), &inbox(), LOUD, &[b"all", b"hands"]), [&b"ALL"[..], b"HANDS"]);
    assert_eq!(call(session(), &inbox(), ALL_LOUD, &[b"many hands"]), [b"MANY+HANDS"]);
}
