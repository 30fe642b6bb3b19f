//! Formats encoded arguments for a task's error message, on demand.

use std::cell::{Cell, RefCell};
use std::fmt::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use allhands_common::execution::StandIn;
use allhands_common::wire::history::without_middle;
use serde::Serialize;
use serde_fmt::to_debug;

use super::Arg;
use super::{Codec, decode, decode_to_show};
use crate::backend::task;
use crate::failure::Failure;

/// How many bytes of an undecodable value are shown in hex: enough to tell two calls apart.
const SHOWN_BYTES_MAX: usize = 16;

/// The maximum size of a formatted value: a line or two of a terminal.
const TEXT_BYTES_MAX: usize = 200;

/// The maximum size of a [`Failure`] with its causes, which the history keeps whole.
const FAILURE_BYTES_MAX: usize = 1000;

/// Formats an argument that cannot be decoded: its length and first bytes.
pub(crate) fn format_raw_bytes(bytes: &[u8]) -> String {
    let mut text = format!("<{} bytes", bytes.len());
    if !bytes.is_empty() {
        text.push(':');
    }
    for (place, byte) in bytes.iter().take(SHOWN_BYTES_MAX).enumerate() {
        let gap = if place.is_multiple_of(4) { " " } else { "" };
        // Writing to a string does not fail.
        let _ = write!(text, "{gap}{byte:02x}");
    }
    text.push_str(if bytes.len() > SHOWN_BYTES_MAX { " …>" } else { ">" });
    text
}

/// Decodes the argument at `position` as a `T`, and formats it through its `Serialize`.
pub(crate) fn value_text<T: Arg>(codec: Codec, args: &[&[u8]], position: usize) -> String {
    let bytes = args.get(position).copied().unwrap_or_default();
    format_or_fallback(bytes, &|| {
        Some(format_truncated(format_args!("{:?}", to_debug(&decode_to_show::<T>(codec, bytes)?))))
    })
}

/// Calls `format`, which decodes and formats `bytes`. Falls back to the array's shape if `bytes`
/// hold a shared array, or to hex if decoding fails.
fn format_or_fallback(bytes: &[u8], format: &dyn Fn() -> Option<String>) -> String {
    ARRAY_TEXT.set(task::is_running().then(String::new));
    let text = catch_unwind(AssertUnwindSafe(format)).ok().flatten();
    let array = ARRAY_TEXT.take().filter(|array| !array.is_empty());
    array.or(text).unwrap_or_else(|| format_raw_bytes(bytes))
}

/// Formats arguments in parentheses, with the names of their parameters if known.
pub(crate) fn arguments_text(texts: &mut [String], names: &[&str]) -> String {
    for (text, name) in texts.iter_mut().zip(names) {
        *text = format!("{name} = {text}");
    }
    format!("({})", texts.join(", "))
}

thread_local! {
    /// `Some` while an executor decodes an argument only to format it. Holds the text of the array
    /// in that argument, if any.
    static ARRAY_TEXT: RefCell<Option<String>> = const { RefCell::new(None) };
    static IS_FORMATTING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread decodes an argument only to format it, in which case arrays must not be
/// fetched. If so, records the element type and shape as the argument's text.
pub(crate) fn is_decoded_for_display(element: &str, shape: &[u64]) -> bool {
    ARRAY_TEXT.with_borrow_mut(|array| {
        for text in array.iter_mut() {
            *text = array_text(element, shape);
        }
        array.is_some()
    })
}

/// Describes an array by element type and shape, if this thread serialises it only for display. The
/// serialised handle would mean nothing to a user.
pub(crate) fn array_display_text(element: &str, shape: &[u64]) -> Option<String> {
    IS_FORMATTING.get().then(|| array_text(element, shape))
}

fn array_text(element: &str, shape: &[u64]) -> String {
    format!("<array {element}{shape:?}>")
}

/// Formats the error in an `Err` through its `Serialize`. `bytes` is the encoded `result`.
pub(crate) fn error_text<R: Serialize>(codec: Codec, result: &R, bytes: &[u8]) -> String {
    format_err_payload(codec, &to_debug(result), bytes)
}

fn format_err_payload(codec: Codec, result: &dyn fmt::Debug, bytes: &[u8]) -> String {
    let text = format_truncated(format_args!("{result:?}"));
    if text.starts_with("Err(Failure {")
        && let Ok(Err(failure)) = decode::<Result<(), Failure>>(codec, bytes)
    {
        // Its causes come last, and matter most.
        return without_middle(&format!("{failure:#}"), FAILURE_BYTES_MAX);
    }
    let inner = text.strip_prefix("Err(").map(|text| text.strip_suffix(')').unwrap_or(text));
    inner.unwrap_or(&text).to_owned()
}

fn format_truncated(text: fmt::Arguments<'_>) -> String {
    let mut short = TruncatingWriter { text: String::new(), is_full: false };
    // The flag must be reset even if the user's `Serialize` panics. Otherwise later arrays would be
    // encoded as text.
    IS_FORMATTING.set(true);
    // The only error is that the text is full. The formatter may go on writing after it.
    let written = catch_unwind(AssertUnwindSafe(|| _ = short.write_fmt(text)));
    IS_FORMATTING.set(false);
    written.unwrap_or_else(|panic| resume_unwind(panic));
    if short.is_full {
        short.text.push('…');
    }
    short.text
}

/// A string that stops taking text at [`TEXT_BYTES_MAX`].
struct TruncatingWriter {
    text: String,
    is_full: bool,
}

impl Write for TruncatingWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if !self.is_full {
            let end = text.floor_char_boundary(TEXT_BYTES_MAX - self.text.len());
            self.text.push_str(&text[..end]);
            self.is_full = end < text.len();
        }
        if self.is_full { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Formats arguments in parentheses. `stand_ins` has a bit for each argument that is a placeholder
/// for a blob or for executions.
pub(crate) fn format_with_stand_ins(strings: &[&[u8]], stand_ins: u8) -> String {
    let text = |(place, string): (usize, &&[u8])| match StandIn::from_bytes(string) {
        Some(StandIn::Blob(reference)) if stand_ins & 1 << place != 0 => {
            format!("a value of {} bytes", reference.bytes)
        }
        Some(StandIn::Outcomes(filling)) if stand_ins & 1 << place != 0 => match &filling.tasks[..]
        {
            [only] => format!("execution {only}"),
            all => format!("{} executions", all.len()),
        },
        _ => format_raw_bytes(string),
    };
    let texts: Vec<String> = strings.iter().enumerate().map(text).collect();
    format!("({})", texts.join(", "))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::{format_raw_bytes, value_text};
    use crate::payload::{Codec, encode};

    #[derive(Serialize, Deserialize)]
    struct Named {
        name: String,
    }

    fn encoded(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(Codec::Described, value, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn byte_string_is_displayed_as_its_length_and_first_sixteen_bytes() {
        assert_eq!(format_raw_bytes(&[]), "<0 bytes>");
        assert_eq!(format_raw_bytes(&[1, 2, 3, 4, 255]), "<5 bytes: 01020304 ff>");
        assert_eq!(format_raw_bytes(&[7; 40]), "<40 bytes: 07070707 07070707 07070707 07070707 …>");
    }

    #[test]
    fn values_are_formatted_through_serde() {
        let bytes = encoded(&Named { name: "hé".into() });
        let text = |bytes: &[u8]| value_text::<Named>(Codec::Described, &[bytes], 0);
        assert_eq!(text(&bytes), "Named { name: \"hé\" }");
        assert_eq!(text(&[1]), "<1 bytes: 01>");
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let bytes = encoded(&"é".repeat(5_000));
        let text = value_text::<String>(Codec::Described, &[&bytes], 0);
        assert!(text.len() <= 203 && text.ends_with("é…"), "{text}");
    }
}
