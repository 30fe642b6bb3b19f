//! The subscriber of an executor. It keeps the open spans, and sends each event with those that it
//! is in.

use std::cell::RefCell;
use std::error::Error;
use std::fmt::{self, Write};
use std::iter;
use std::sync::atomic::{AtomicU64, Ordering};

use allhands_calls::event::{Callsite, Entry, Event, VALUE_BYTES_MAX, Value, shortened};
use allhands_common::hash_map::HashMap;
use allhands_common::log_level::Level;
use allhands_os::sync::{Mutex, MutexGuard};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_core::span::Current;

use super::filter;

thread_local! {
    /// The spans that this thread has entered, the innermost last.
    static ENTERED: RefCell<Vec<Id>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct ForwardingSubscriber {
    level: LevelFilter,
    spans: Mutex<HashMap<Id, OpenSpan>>,
    last_id: AtomicU64,
}

struct OpenSpan {
    metadata: &'static Metadata<'static>,
    values: Vec<(usize, Value)>,
    parent: Option<Id>,
    /// The handles on the span, and its children.
    references: usize,
}

impl ForwardingSubscriber {
    pub(super) fn new(level: LevelFilter) -> Self {
        Self { level, spans: Mutex::default(), last_id: AtomicU64::new(0) }
    }

    fn spans(&self) -> MutexGuard<'_, HashMap<Id, OpenSpan>> {
        self.spans.lock()
    }
}

fn innermost() -> Option<Id> {
    ENTERED.try_with(|entered| entered.borrow().last().cloned()).ok()?
}

impl Subscriber for ForwardingSubscriber {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if *metadata.level() <= self.level { filter::register(metadata) } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level && filter::is_wanted(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut values = Values::default();
        span.record(&mut values);
        let parent = if span.is_contextual() { innermost() } else { span.parent().cloned() };
        let parent = parent.map(|id| self.clone_span(&id));
        let id = Id::from_u64(self.last_id.fetch_add(1, Ordering::Relaxed) + 1);
        let open =
            OpenSpan { metadata: span.metadata(), values: values.all, parent, references: 1 };
        self.spans().insert(id.clone(), open);
        id
    }

    fn record(&self, span: &Id, record: &Record<'_>) {
        let mut values = Values::default();
        record.record(&mut values);
        if let Some(span) = self.spans().get_mut(span) {
            span.values.retain(|(field, _)| values.all.iter().all(|(other, _)| other != field));
            span.values.append(&mut values.all);
        }
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &tracing::Event<'_>) {
        let mut values = Values { text: Some(String::new()), all: Vec::new() };
        event.record(&mut values);
        let mut next = if event.is_contextual() { innermost() } else { event.parent().cloned() };
        let mut spans = Vec::new();
        let open = self.spans();
        while let Some((id, span)) = next.and_then(|id| open.get_key_value(&id)) {
            spans.push((id.into_u64(), entry(span.metadata, span.values.clone())));
            next = span.parent.clone();
        }
        drop(open);
        spans.reverse();
        let event = entry(event.metadata(), values.all);
        super::send(Event::Tracing { event, spans }, &values.text.unwrap_or_default());
    }

    fn enter(&self, span: &Id) {
        _ = ENTERED.try_with(|entered| entered.borrow_mut().push(span.clone()));
    }

    fn exit(&self, span: &Id) {
        _ = ENTERED.try_with(|entered| {
            let mut entered = entered.borrow_mut();
            entered.iter().rposition(|id| id == span).map(|at| entered.remove(at))
        });
    }

    fn current_span(&self) -> Current {
        let current = |id: Id| Some(Current::new(id.clone(), self.spans().get(&id)?.metadata));
        innermost().and_then(current).unwrap_or_else(Current::none)
    }

    fn clone_span(&self, id: &Id) -> Id {
        if let Some(span) = self.spans().get_mut(id) {
            span.references += 1;
        }
        id.clone()
    }

    fn try_close(&self, id: Id) -> bool {
        let mut spans = self.spans();
        let mut next = Some(id.clone());
        while let Some(id) = next
            && let Some(span) = spans.get_mut(&id)
        {
            span.references -= 1;
            next = if span.references == 0 {
                spans.remove(&id).and_then(|it| it.parent)
            } else {
                None
            };
        }
        !spans.contains_key(&id)
    }
}

fn entry(metadata: &Metadata<'_>, values: Vec<(usize, Value)>) -> Entry {
    Entry { callsite: describe(metadata), values }
}

pub(super) fn describe(metadata: &Metadata<'_>) -> Callsite {
    Callsite {
        name: metadata.name().into(),
        target: metadata.target().into(),
        level: level_of(*metadata.level()),
        file: metadata.file().map(Into::into),
        line: metadata.line(),
        module_path: metadata.module_path().map(Into::into),
        field_names: metadata.fields().iter().map(|field| field.name().into()).collect(),
    }
}

pub(super) const fn level_of(level: tracing::Level) -> Level {
    match level {
        tracing::Level::ERROR => Level::Error,
        tracing::Level::WARN => Level::Warn,
        tracing::Level::INFO => Level::Info,
        tracing::Level::DEBUG => Level::Debug,
        tracing::Level::TRACE => Level::Trace,
    }
}

#[derive(Default)]
struct Values {
    all: Vec<(usize, Value)>,
    /// For an event: its message and fields, as `read rows=3`.
    text: Option<String>,
}

impl Values {
    fn push(&mut self, field: &Field, value: Value, shown: impl fmt::Display) {
        if let Some(text) = &mut self.text {
            let space = if text.is_empty() { "" } else { " " };
            _ = write!(text, "{space}{field}={shown}");
        }
        self.all.push((field.index(), value));
    }
}

impl Visit for Values {
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Value::Bool(value), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Value::I64(value), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Value::U64(value), value);
    }

    fn record_i128(&mut self, field: &Field, value: i128) {
        self.push(field, Value::I128(value), value);
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.push(field, Value::U128(value), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, Value::F64(value), format_args!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::Str(shortened(value)), format_args!("{value:?}"));
    }

    fn record_bytes(&mut self, field: &Field, value: &[u8]) {
        let value = &value[..value.len().min(VALUE_BYTES_MAX)];
        self.push(field, Value::Bytes(value.into()), format_args!("{value:02x?}"));
    }

    fn record_error(&mut self, field: &Field, error: &(dyn Error + 'static)) {
        let chain = iter::successors(Some(error), |error| (*error).source());
        self.push(field, Value::Error(chain.map(|it| shortened(&it.to_string())).collect()), error);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let shown = format!("{value:?}");
        match &mut self.text {
            Some(text) if text.is_empty() && field.name() == "message" => {
                self.all.push((field.index(), Value::Message(shown.len())));
                *text = shown;
            }
            _ => self.push(field, Value::Debug(shortened(&shown)), shown),
        }
    }
}
