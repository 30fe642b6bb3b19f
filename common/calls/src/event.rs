//! What a task logs with `tracing` or `log`, in a form from which its program logs it again.
//!
//! An event travels in the last field of an ordinary log line, so that workers and coordinators of
//! any release pass it on. The text of that line is for the job's history, and for `listen`.

pub mod filter;

use allhands_common::codec;
use allhands_common::log_level::Level;
use allhands_common::wire::note::{EVENT_FIELD, LINE_BYTES_MAX, Line};
use serde::{Deserialize, Serialize};

/// The most bytes of a line that an event may take. The text gets the rest.
const EVENT_BYTES_MAX: usize = 3 << 10;

/// A longer value of a field is cut off.
pub const VALUE_BYTES_MAX: usize = 1 << 10;

/// Cuts the text of a field to [`VALUE_BYTES_MAX`].
pub fn shortened(text: &str) -> String {
    cut(text, VALUE_BYTES_MAX)
}

/// Returns at most `bytes` of `text`, and marks a cut.
fn cut(text: &str, bytes: usize) -> String {
    const MARK: &str = "…";
    if text.len() <= bytes {
        return text.into();
    }
    let Some(end) = bytes.checked_sub(MARK.len()) else { return String::new() };
    format!("{}{MARK}", &text[..text.floor_char_boundary(end)])
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// The spans have their ids, and the outermost comes first.
    Tracing { event: Entry, spans: Vec<(u64, Entry)> },
    /// The message is the text of the line, and the fields are the record's keys and values.
    Log(Entry),
}

/// An event, a span or a record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    pub callsite: Callsite,
    /// Each with the index of its field.
    pub values: Vec<(usize, Value)>,
}

/// What `tracing` calls metadata.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Callsite {
    pub name: String,
    pub target: String,
    pub level: Level,
    pub file: Option<String>,
    pub line: Option<u32>,
    pub module_path: Option<String>,
    pub field_names: Vec<String>,
}

impl Callsite {
    /// This is all that a logger's filter sees of a record.
    pub fn of_target(target: &str, level: Level) -> Self {
        Self {
            name: String::new(),
            target: target.into(),
            level,
            file: None,
            line: None,
            module_path: None,
            field_names: Vec::new(),
        }
    }

    pub const fn log_level(&self) -> log::Level {
        log_level(self.level)
    }
}

pub const fn log_level(level: Level) -> log::Level {
    match level {
        Level::Error => log::Level::Error,
        Level::Warn => log::Level::Warn,
        Level::Info => log::Level::Info,
        Level::Debug => log::Level::Debug,
        Level::Trace => log::Level::Trace,
    }
}

pub const fn tracing_level(level: Level) -> tracing::Level {
    match level {
        Level::Error => tracing::Level::ERROR,
        Level::Warn => tracing::Level::WARN,
        Level::Info => tracing::Level::INFO,
        Level::Debug => tracing::Level::DEBUG,
        Level::Trace => tracing::Level::TRACE,
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    Bool(bool),
    I64(i64),
    U64(u64),
    I128(i128),
    U128(u128),
    F64(f64),
    Str(String),
    Bytes(Vec<u8>),
    /// What a `Debug` has written.
    Debug(String),
    /// The messages of an error and its sources.
    Error(Vec<String>),
    /// Like `Debug`, for this many bytes at the start of the line's text.
    Message(usize),
}

impl Event {
    /// Makes the line that carries this event. If the event is too large, it loses its spans or
    /// its keys and values, and after that only the text is sent.
    pub fn into_line(mut self, text: &str) -> Line {
        let mut encoded = self.encode();
        if encoded.is_none() {
            match &mut self {
                Self::Tracing { spans, .. } => spans.clear(),
                Self::Log(record) => {
                    (record.values, record.callsite.field_names) = (vec![], vec![])
                }
            }
            encoded = self.encode();
        }
        let (Self::Tracing { event: entry, .. } | Self::Log(entry)) = self;
        let callsite = entry.callsite;
        let mut line = Line::new(callsite.level, "", &[("target", &callsite.target)]);
        line.fields.extend(encoded.map(|event| (EVENT_FIELD.into(), event)));
        let room = LINE_BYTES_MAX.saturating_sub(line.bytes());
        line.text = cut(text, room);
        line
    }

    /// Each character stands for a byte. Most bytes are those of names, so this beats hexadecimal.
    fn encode(&self) -> Option<String> {
        let mut bytes = Vec::new();
        codec::encode(self, &mut bytes).ok()?;
        let text: String = bytes.into_iter().map(char::from).collect();
        (text.len() <= EVENT_BYTES_MAX).then_some(text)
    }

    /// Reads the value of a line's [`EVENT_FIELD`].
    pub fn decode(field: &str) -> Option<Self> {
        let bytes: Option<Vec<u8>> = field.chars().map(|it| u8::try_from(it).ok()).collect();
        codec::decode(&bytes?).ok()
    }
}
