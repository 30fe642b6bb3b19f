//! Gives the program's subscriber or logger what a task has logged, as if it had run here.

use std::sync::{LazyLock, OnceLock};
use std::{array, error, fmt};

use allhands_calls::event::filter::{self, Inquiry};
use allhands_calls::event::{Callsite, Entry, Event, Value, tracing_level};
use allhands_common::hash_map::HashMap;
use allhands_common::id::TaskId;
use allhands_common::wire::note::Line;
use allhands_os::sync::Mutex;
use tracing::field::{self, Field, FieldSet, ValueSet};
use tracing::level_filters::LevelFilter;
use tracing::metadata::Kind;
use tracing::span::EnteredSpan;
use tracing::{Metadata, Span, dispatcher};
use tracing_core::{Callsite as _, Interest, callsite};

use super::{TASK_TARGET, emit_log_line};

/// `tracing` takes values only as an array. Further fields are left out.
const FIELDS_MAX: usize = 64;

/// The spans of a task that its last event was in. The next events mostly share them.
#[derive(Default)]
pub(super) struct OpenSpans {
    /// The outermost comes first.
    spans: Vec<((u64, Entry), EnteredSpan)>,
    task: Option<EnteredSpan>,
}

impl OpenSpans {
    /// Logs `event`, which has come in `line`.
    pub(super) fn replay(&mut self, task: TaskId, event: Event, line: &Line) {
        let text = &line.text;
        if dispatcher::has_been_set() && self.task.is_none() {
            let span = tracing::error_span!(target: TASK_TARGET, "task", id = %task);
            self.task = Some(span.entered());
        }
        match event {
            Event::Tracing { event, spans } => {
                self.enter(spans);
                with_values(&event, Kind::EVENT, text, |at, values| {
                    tracing::Event::dispatch(at, values)
                });
            }
            // A program without a logger gets the line in its subscriber.
            Event::Log(_) if log::max_level() == log::LevelFilter::Off => {
                emit_log_line(line, &format_args!("{text}"));
            }
            Event::Log(record) => log(&record, format_args!("{text}")),
        }
    }

    fn enter(&mut self, wanted: Vec<(u64, Entry)>) {
        let kept =
            self.spans.iter().zip(&wanted).take_while(|((it, _), other)| it == *other).count();
        self.close_from(kept);
        for (id, entry) in wanted.into_iter().skip(kept) {
            let span = with_values(&entry, Kind::SPAN, "", Span::new).unwrap_or_else(Span::none);
            self.spans.push(((id, entry), span.entered()));
        }
    }

    fn close_from(&mut self, depth: usize) {
        self.spans.drain(depth..).rev().for_each(drop);
    }

    pub(super) fn close_all(&mut self) {
        self.close_from(0);
        self.task = None;
    }
}

impl Drop for OpenSpans {
    fn drop(&mut self) {
        self.close_all();
    }
}

fn log(Entry { callsite, values }: &Entry, message: fmt::Arguments<'_>) {
    let level = callsite.log_level();
    if level > log::max_level() {
        return;
    }
    let pairs = values.iter().filter_map(|(index, value)| {
        Some((callsite.field_names.get(*index)?.as_str(), to_log_value(value)))
    });
    let pairs = Vec::from_iter(pairs);
    let mut record = log::Record::builder();
    record.level(level).target(&callsite.target).module_path(callsite.module_path.as_deref());
    record.file(callsite.file.as_deref()).line(callsite.line);
    log::logger().log(&record.key_values(&pairs).args(message).build());
}

fn to_log_value(value: &Value) -> log::kv::Value<'_> {
    match value {
        Value::Bool(value) => (*value).into(),
        Value::I64(value) => (*value).into(),
        Value::U64(value) => (*value).into(),
        Value::F64(value) => (*value).into(),
        Value::Str(value) => value.as_str().into(),
        Value::Debug(value) => log::kv::Value::from_display(value),
        // Only `tracing` makes these.
        Value::I128(_) | Value::U128(_) | Value::Bytes(_) | Value::Error(_) | Value::Message(_) => {
            log::kv::Value::from_debug(value)
        }
    }
}

/// Whether the program may ever want the callsite that an executor asks about.
pub(crate) fn is_wanted(inquiry: &[u8]) -> bool {
    let Some(Inquiry { mut callsite, kind }) = Inquiry::decode(inquiry) else { return true };
    match kind {
        filter::Kind::Event => subscriber_wants(&callsite, Kind::EVENT),
        filter::Kind::Span => subscriber_wants(&callsite, Kind::SPAN),
        filter::Kind::Record if filter::logger_wants(&callsite) => true,
        // A logger may hand its records to a subscriber, whose answer depends on the open spans.
        filter::Kind::Record => {
            if log::max_level() == log::LevelFilter::Off {
                callsite.target = TASK_TARGET.into();
            }
            dispatcher::has_been_set() && subscriber_wants(&callsite, Kind::EVENT)
        }
    }
}

fn subscriber_wants(callsite: &Callsite, kind: Kind) -> bool {
    rebuild(callsite, kind).is_wanted.lock().unwrap_or(true)
}

/// Calls `emit` with the metadata and values of `entry`, if the subscriber wants it.
fn with_values<R>(
    entry: &Entry,
    kind: Kind,
    text: &str,
    emit: impl FnOnce(&'static Metadata<'static>, &ValueSet<'_>) -> R,
) -> Option<R> {
    let metadata = rebuild(&entry.callsite, kind).metadata();
    if *metadata.level() > LevelFilter::current()
        || !dispatcher::get_default(|it| it.enabled(metadata))
    {
        return None;
    }
    let fields = metadata.fields();
    let given: Vec<(Field, Box<dyn field::Value>)> = (entry.values.iter())
        .filter_map(|(index, value)| Some((fields.iter().nth(*index)?, to_field(value, text))))
        .collect();
    let Some((filler, _)) = given.first() else {
        return Some(emit(metadata, &fields.value_set(&[])));
    };
    let values: [_; FIELDS_MAX] = array::from_fn(|at| match given.get(at) {
        Some((field, value)) => (field, Some(&**value)),
        None => (filler, None),
    });
    Some(emit(metadata, &fields.value_set(&values)))
}

fn to_field<'a>(value: &'a Value, text: &'a str) -> Box<dyn field::Value + 'a> {
    match value {
        Value::Bool(value) => Box::new(value),
        Value::I64(value) => Box::new(value),
        Value::U64(value) => Box::new(value),
        Value::I128(value) => Box::new(value),
        Value::U128(value) => Box::new(value),
        Value::F64(value) => Box::new(value),
        Value::Str(value) => Box::new(value),
        Value::Bytes(value) => Box::new(value.as_slice()),
        Value::Debug(value) => Box::new(field::display(value)),
        Value::Message(len) => Box::new(field::display(&text[..text.floor_char_boundary(*len)])),
        Value::Error(messages) => {
            let link =
                |source, message: &String| Some(Box::new(TaskError(message.clone(), source)));
            let error = messages.iter().rfold(None, link);
            Box::new(error.map(|error| error as Box<dyn error::Error>))
        }
    }
}

/// The message of an error, and its source.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct TaskError(String, #[source] Option<Box<Self>>);

/// Subscribers need static metadata. It is leaked once for each place in the code that logs.
fn rebuild(callsite: &Callsite, kind: Kind) -> &'static RebuiltCallsite {
    static KNOWN: LazyLock<Mutex<HashMap<&Callsite, &RebuiltCallsite>>> =
        LazyLock::new(Mutex::default);
    let mut known = KNOWN.lock();
    if let Some(rebuilt) = known.get(callsite) {
        return rebuilt;
    }
    let callsite: &Callsite = Box::leak(Box::new(callsite.clone()));
    let rebuilt: &RebuiltCallsite = Box::leak(Box::default());
    let names = Vec::from_iter(callsite.field_names.iter().map(String::as_str)).leak();
    let level = tracing_level(callsite.level);
    rebuilt.metadata.get_or_init(|| {
        let Callsite { name, target, file, line, module_path, .. } = callsite;
        let fields = FieldSet::new(names, tracing_core::identify_callsite!(rebuilt));
        let (file, module_path) = (file.as_deref(), module_path.as_deref());
        Metadata::new(name, target, level, file, *line, module_path, fields, kind)
    });
    callsite::register(rebuilt);
    known.insert(callsite, rebuilt);
    rebuilt
}

#[derive(Default)]
struct RebuiltCallsite {
    metadata: OnceLock<Metadata<'static>>,
    is_wanted: Mutex<Option<bool>>,
}

impl callsite::Callsite for RebuiltCallsite {
    fn set_interest(&self, interest: Interest) {
        let is_wanted = !interest.is_never();
        if self.is_wanted.lock().replace(is_wanted) == Some(!is_wanted) {
            filter::note_change();
        }
    }

    fn metadata(&self) -> &Metadata<'_> {
        self.metadata.get().expect("it is set before the callsite is registered")
    }
}
