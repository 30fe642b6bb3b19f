//! Tests how calls encode their arguments, keep encoding errors, and set their policy.

use std::cell::Cell;
use std::time::Duration;

use allhands_common::execution::DependencyKind;
use allhands_common::resources::Resources;
use serde::{Deserialize, Serialize, Serializer};

use super::*;
use crate::function::call::apply_wait_mask;
use crate::function::entry::CallStatus;

fn run<R>(call: &Delayed<R>) -> R {
    let name = call.call.entry.name().unwrap();
    let entry = Entry::resolve(name).unwrap();
    let mut out = Vec::new();
    let args: Vec<&[u8]> = call.call.arguments.iter().collect();
    let status = entry.call()(call.call.codec(), &args, &mut out);
    assert!(matches!(status, CallStatus::Done | CallStatus::Failed), "{status:?}");
    (call.decoder.0)(call.call.codec(), &out).unwrap()
}

fn add(a: u64, b: u64) -> u64 {
    a + b
}

#[derive(Debug, Deserialize)]
struct Stubborn;

impl Serialize for Stubborn {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("will not"))
    }
}

fn stubborn(_: u8, _: Stubborn) {}

#[test]
fn call_is_run_from_its_bytes() {
    assert_eq!(run(&delayed(add)(2, 3)), 5);
}

#[test]
fn delayed_call_saves_the_error_of_an_unserializable_argument_to_report_it_later() {
    for _ in 0..2 {
        let mut call = delayed(stubborn)(1, Stubborn);
        let error = call.call.take_error().unwrap();
        assert_eq!(error.position, 1);
        let text = error.to_string();
        assert!(
            text.starts_with("cannot send argument 2 of `") && text.ends_with("will not"),
            "{text}"
        );
        assert!(text.contains("::stubborn`: cannot encode `"), "{text}");
        assert_eq!(call.call.take_error(), None);
    }
}

#[test]
fn result_that_cannot_be_encoded_is_an_error_on_the_worker() {
    let call = delayed(|id: u8| (id, Stubborn))(1);
    let args: Vec<&[u8]> = call.call.arguments.iter().collect();
    let mut out = vec![7];
    let status = call.call.entry.call()(call.call.codec(), &args, &mut out);
    let CallStatus::BadResult { message } = status else { panic!("{status:?}") };
    assert!(message.contains("will not"), "{message}");
    assert_eq!(out, [7], "the partly encoded result should be removed from the buffer");
}

#[test]
fn closures_are_named_after_their_source_location() {
    let (call, line) = (delayed(|n: u8| n)(1), line!());
    let label = call.call.entry.label();
    assert!(
        label.contains("{{closure}} (") && label.contains(&format!("tests.rs:{line}")),
        "{label}"
    );
    assert!(delayed(add)(1, 2).call.entry.label().ends_with("::add"));
}

#[test]
fn arguments_are_displayed_for_functions_without_the_task_attribute() {
    assert_eq!(delayed(add)(1, 2).call.arguments_text(), "(1, 2)");
}

#[test]
fn options_set_on_a_call_override_those_of_the_task_attribute() {
    let plain = delayed(add)(1, 2);
    assert_eq!(plain.call.overrides(), None);
    let call = plain
        .retries(3)
        .backoff(Duration::from_millis(5), Duration::from_secs(1))
        .timeout(Duration::from_secs(2))
        .queue_timeout(Duration::MAX)
        .priority(-4)
        .resources(Resources::cpus(2).with("gpu", 1));
    let defaults = CallOptions { n_jobs: Some(7), retries: Some(1), ..CallOptions::UNSET };
    let policy = call.call.policy(&defaults);
    let backoff = allhands_common::policy::Backoff { first_ms: 5, max_ms: 1000 };
    let expected = Policy {
        n_jobs: 7,
        retries: 3,
        backoff,
        timeout_ms: Some(2000),
        queue_timeout_ms: Some(u64::MAX),
        priority: -4,
        resources: Resources::cpus(2).with("gpu", 1),
        ..Policy::default()
    };
    assert_eq!(policy, expected);
}

#[test]
fn call_without_options_has_the_default_policy() {
    assert_eq!(CallOptions::UNSET, CallOptions::default());
    assert_eq!(delayed(add)(1, 2).call.policy(&CallOptions::UNSET), Policy::default());
}

#[test]
fn speculate_reaches_the_batch_of_a_submitted_call() {
    for speculate in [false, true] {
        let call = delayed(add)(1, 2).speculate(speculate).call;
        let spec = call.batch_spec(call.function_name().unwrap(), Default::default());
        assert_eq!(spec.options.speculates, speculate);
        assert_eq!(spec.policy, Policy::default());
    }
}

#[test]
fn zero_timeout_is_rounded_up_to_one_millisecond() {
    let policy = delayed(add)(1, 2).timeout(Duration::ZERO).call.policy(&CallOptions::UNSET);
    assert_eq!(policy.timeout_ms, Some(1));
}

#[test]
fn creating_a_delayed_call_does_not_run_its_function() {
    thread_local! { static CALLS: Cell<u8> = const { Cell::new(0) } }
    fn count() -> u8 {
        CALLS.set(CALLS.get() + 1);
        CALLS.get()
    }
    let call = delayed(count)();
    assert_eq!(CALLS.get(), 0);
    assert_eq!((run(&call), run(&call)), (1, 2));
}

#[test]
fn wait_option_makes_a_call_wait_for_the_tasks_whose_handles_are_its_arguments() {
    use allhands_common::id::{BatchId, TaskId};

    let [a, b] = [1, 2].map(|index| {
        crate::execution::tests::unknown::<u8>(TaskId { batch: BatchId([7; 16]), index })
    });
    let take = |a: crate::Execution<u8>, b: Vec<crate::Execution<u8>>, c: u8| {
        _ = (a, b, c);
    };
    let call = call(take, (&a, vec![b.clone()], &b));
    let needs = |waits: u8| -> Vec<DependencyKind> {
        let needs = apply_wait_mask(call.call.dependencies().to_vec(), waits);
        (0..3)
            .map(|place| {
                needs.iter().find(|one| one.argument_index == place).unwrap().dependency_kind
            })
            .collect()
    };
    assert_eq!(
        needs(0),
        [DependencyKind::Handle, DependencyKind::Handle, DependencyKind::ValueOrErr]
    );
    assert_eq!(
        needs(0b10),
        [DependencyKind::Handle, DependencyKind::Completion, DependencyKind::ValueOrErr]
    );
    assert_eq!(
        needs(u8::MAX),
        [DependencyKind::Completion, DependencyKind::Completion, DependencyKind::ValueOrErr]
    );
}
