//! Tests the wording of error messages.

use std::time::Duration;

use allhands_common::failure::Cause;
use allhands_common::id::{AttemptId, Term, WorkerId};
use allhands_session::NoLink;

use super::*;
use crate::payload::{Codec, encode};

fn task(kind: TaskErrorKind) -> TaskError {
    TaskError::new(17, "app::heavy".into(), "(5, \"x\")".into(), kind)
}

#[test]
fn error_message_shows_the_task_the_cause_the_location_and_the_number_of_attempts() {
    let cause = Cause::Panicked {
        message: "boom".into(),
        location: "src/main.rs:3:5".into(),
        backtrace: "app::heavy".into(),
    };
    let attempt = AttemptId { term: Term(2), number: 40 };
    let error = task(TaskErrorKind::Ended(cause)).with_attempt(Some(WorkerId(8)), Some(attempt), 3);
    let text = "task 17, app::heavy(5, \"x\"): panicked at src/main.rs:3:5: boom \
                (on worker 8, tried 3 times)";
    assert_eq!(error.to_string(), text);
    assert_eq!(format!("{error:?}"), format!("{text}\napp::heavy"));
    assert!(error.retry_can_help());

    let error = error.with_worker_name(Some("oak".into()));
    assert!(error.to_string().ends_with("(on worker oak, tried 3 times)"), "{error}");
    assert_eq!((error.worker(), error.worker_name()), (Some(WorkerId(8)), Some("oak")));
}

#[test]
fn backtrace_of_a_task_survives_each_conversion() {
    let panicked = || {
        task(TaskErrorKind::Ended(Cause::Panicked {
            message: "boom".into(),
            location: "src/main.rs:3:5".into(),
            backtrace: "app::price_at".into(),
        }))
    };
    let too_many = || {
        let reason = RunFailure::TooManyFailures { failures: 2, first: panicked() };
        RunError::new(reason, PartialOutcomes::default())
    };

    for text in [
        format!("{:?}", too_many()),
        format!("{:?}", anyhow::Error::from(panicked())),
        format!("{:?}", anyhow::Error::from(Error::from(too_many()))),
        format!("{:?}", anyhow::Error::from(TryError::<u8>::Run(panicked().into()))),
        format!("{:?}", anyhow::Error::from(task(TaskErrorKind::Call(too_many().into())))),
        format!("{:?}", eyre::Report::from(RunError::from(panicked()))),
        format!("{:?}", crate::Failure::from(panicked())),
    ] {
        assert_eq!(text.matches("app::price_at").count(), 1, "{text}");
    }
    assert!(!anyhow::Error::from(panicked()).to_string().contains("price_at"));
}

#[test]
fn task_error_message_omits_fields_that_are_not_set() {
    let cause = Cause::QueueTimedOut { limit_ms: 50 };
    let error = task(TaskErrorKind::Ended(cause));
    assert_eq!(
        error.to_string(),
        "task 17, app::heavy(5, \"x\"): waited for a slot longer than its queue_timeout of 50 ms"
    );
}

#[test]
fn long_arguments_are_truncated_at_a_character_boundary() {
    let message = String::new();
    let kind = TaskErrorKind::Undecodable { message };
    let error = TaskError::new(0, "f".into(), "ä".repeat(1000), kind);
    assert!(error.arguments().len() < 310 && error.arguments().ends_with("ä…"));
    assert!(!error.retry_can_help());
}

#[test]
fn error_returned_by_a_task_keeps_its_type() {
    for codec in [Codec::Described, Codec::Bincode] {
        let mut bytes = Vec::new();
        encode(codec, &Err::<u64, _>(("disk".to_owned(), 5u8)), &mut bytes).unwrap();
        let error = task(TaskErrorKind::failed(bytes.into(), codec));
        assert_eq!(error.downcast::<(String, u8)>(), Some(("disk".into(), 5)));
        assert!(error.to_string().ends_with("returned an error"));
    }
}

#[test]
fn cluster_error_says_what_failed_and_why_and_what_to_do() {
    let no_link = |cause: &str, retry_can_help| {
        let cause = cause.to_owned();
        Some(NoLink { cause, retry_can_help, fatal_error: None })
    };
    let refused = || ("10.0.0.3:7001".to_owned(), no_link("it is of another cluster", false));
    let error = Error::new(ErrorKind::NoCluster { causes: vec![refused()] });
    let text = error.to_string();
    assert!(text.contains("7001: it is of another cluster. Retrying will not help"), "{text}");
    assert!(text.contains("ALLHANDS_IDENTITY") && !error.retry_can_help(), "{text}");

    let causes = vec![
        ("10.0.0.1:7001".to_owned(), no_link("nothing answers", true)),
        ("10.0.0.2:7001".to_owned(), None),
        refused(),
    ];
    let error = Error::new(ErrorKind::NoCluster { causes });
    let text = error.to_string();
    assert!(
        text.starts_with(
            "no cluster: 10.0.0.1:7001: nothing answers; 10.0.0.2:7001: the coordinator is reachable"
        ),
        "{text}"
    );
    assert!(text.contains("ALLHANDS_CLUSTER") && error.retry_can_help(), "{text}");

    let error = Error::new(ErrorKind::Leaderless {
        waited: Duration::from_secs(30),
        reached: true,
        fatal_error: None,
    });
    assert!(error.to_string().starts_with("the cluster has had no leader for 30.0 s"), "{error}");

    let error = Error::new(ErrorKind::ProgramRefused { reason: "needs glibc 2.99".into() });
    assert!(error.to_string().ends_with("needs glibc 2.99") && !error.retry_can_help());
    let run: RunError = error.into();
    assert!(run.cluster().is_some() && run.task().is_none());
    // Rust prints an error that `main` returns with `Debug`, so `Debug` should give the plain
    // message too.
    assert_eq!(
        format!("{:?}", Error::from(run)),
        "the cluster refused this program: needs glibc 2.99"
    );
}

#[test]
fn debug_output_of_an_error_ends_with_its_cause() {
    let cause = std::io::Error::other("no such file");
    let error = ClusterError::caused(ErrorKind::Identity { directory: "/x".into() }, cause);
    let text = format!("{error:?}");
    assert!(
        text.starts_with("cannot use the identity in /x") && text.ends_with(": no such file"),
        "{text}"
    );
}

#[test]
fn size_limit_error_states_the_limit() {
    let what = "the arguments of task 3, app::heavy".to_owned();
    let error = RunError::new(
        RunFailure::TooLarge { what, bytes: 9, limit: 8 },
        PartialOutcomes::default(),
    );
    assert!(
        error.to_string().starts_with(
            "cannot send the arguments of task 3, app::heavy: 9 bytes, the limit is 8"
        )
    );
    assert!(error.to_string().contains("capture!"));
}
