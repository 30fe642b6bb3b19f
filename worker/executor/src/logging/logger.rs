//! The logger of an executor, for the crate `log`.

use allhands_calls::event::{Callsite, Entry, Event, Value, shortened};
use allhands_common::log_level::Level;
use log::kv::{self, Key, VisitSource, VisitValue};
use log::{Log, Metadata, Record};

use super::filter;
use crate::tasks;

pub(super) struct ForwardingLogger;

impl Log for ForwardingLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
            && filter::is_target_wanted(metadata.target(), level_of(metadata.level()))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let callsite = Callsite {
            file: record.file().map(Into::into),
            line: record.line(),
            module_path: record.module_path().map(Into::into),
            ..Callsite::of_target(record.target(), level_of(record.metadata().level()))
        };
        let mut pairs = Pairs(Entry { callsite, values: Vec::new() });
        // A source that fails loses its further pairs, but the message is still worth sending.
        _ = record.key_values().visit(&mut pairs);
        super::send(Event::Log(pairs.0), &record.args().to_string());
    }

    fn flush(&self) {
        tasks::flush_lines();
    }
}

pub(super) const fn level_of(level: log::Level) -> Level {
    match level {
        log::Level::Error => Level::Error,
        log::Level::Warn => Level::Warn,
        log::Level::Info => Level::Info,
        log::Level::Debug => Level::Debug,
        log::Level::Trace => Level::Trace,
    }
}

/// Adds a record's keys and values to an entry, as its fields.
struct Pairs(Entry);

impl Pairs {
    fn push(&mut self, value: Value) -> Result<(), kv::Error> {
        self.0.values.push((self.0.values.len(), value));
        Ok(())
    }
}

impl<'kv> VisitSource<'kv> for Pairs {
    fn visit_pair(&mut self, key: Key<'kv>, value: kv::Value<'kv>) -> Result<(), kv::Error> {
        self.0.callsite.field_names.push(key.as_str().into());
        value.visit(self)
    }
}

impl VisitValue<'_> for Pairs {
    fn visit_any(&mut self, value: kv::Value<'_>) -> Result<(), kv::Error> {
        self.push(Value::Debug(shortened(&value.to_string())))
    }

    fn visit_str(&mut self, value: &str) -> Result<(), kv::Error> {
        self.push(Value::Str(shortened(value)))
    }

    fn visit_bool(&mut self, value: bool) -> Result<(), kv::Error> {
        self.push(Value::Bool(value))
    }

    fn visit_i64(&mut self, value: i64) -> Result<(), kv::Error> {
        self.push(Value::I64(value))
    }

    fn visit_u64(&mut self, value: u64) -> Result<(), kv::Error> {
        self.push(Value::U64(value))
    }

    fn visit_f64(&mut self, value: f64) -> Result<(), kv::Error> {
        self.push(Value::F64(value))
    }
}
