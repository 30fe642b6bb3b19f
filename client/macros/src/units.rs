//! Parses times and sizes in attributes. The command line accepts the same forms.

use std::time::Duration;

use bytesize::ByteSize;
use syn::LitStr;

/// Parses a duration such as `"30s"` into milliseconds, rounded up.
pub(crate) fn parse_millis(text: &LitStr) -> syn::Result<u64> {
    let time = humantime::parse_duration(&text.value()).ok().and_then(ceil_millis);
    time.ok_or_else(|| {
        let message =
            "a time is a number with a unit, as in \"250ms\", \"30s\", \"1.5h\" or \"2days\"";
        syn::Error::new(text.span(), message)
    })
}

/// Parses a size such as `"2GiB"` into bytes.
pub(crate) fn parse_bytes(text: &LitStr) -> syn::Result<u64> {
    // The parser saturates, so `u64::MAX` means overflow.
    let size = text.value().parse::<ByteSize>().ok().filter(|size| *size != ByteSize(u64::MAX));
    size.map(|size| size.0).ok_or_else(|| {
        let message =
            "a size is a number with a unit, as in \"2GiB\" (2^31 bytes) or \"2GB\" (2 * 10^9)";
        syn::Error::new(text.span(), message)
    })
}

fn ceil_millis(time: Duration) -> Option<u64> {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).ok()
}

#[cfg(test)]
mod tests {
    use proc_macro2::Span;

    use super::*;

    fn time(text: &str) -> Option<u64> {
        parse_millis(&LitStr::new(text, Span::call_site())).ok()
    }

    fn size(text: &str) -> Option<u64> {
        parse_bytes(&LitStr::new(text, Span::call_site())).ok()
    }

    #[test]
    fn number_with_a_unit_parses() {
        for (text, millis) in [
            ("250ms", 250),
            ("5 m", 300_000),
            ("30min", 1_800_000),
            ("1.5h", 5_400_000),
            ("1h 30m", 5_400_000),
            ("1w", 604_800_000),
            ("1us", 1),
        ] {
            assert_eq!(time(text), Some(millis), "{text}");
        }
        for (text, bytes) in [
            ("2GiB", 2 << 30),
            ("1.5 GiB", 3 << 29),
            ("2GB", 2_000_000_000),
            ("2G", 2_000_000_000),
            ("1kB", 1_000),
            ("7B", 7),
        ] {
            assert_eq!(size(text), Some(bytes), "{text}");
        }
    }

    #[test]
    fn malformed_quantities_are_rejected() {
        for text in ["", "5", "s", "-1s", "5 parsecs", "99999999999999999999s", "6000000000000000h"]
        {
            assert_eq!(time(text), None, "{text}");
        }
        for text in ["", "GiB", "-1GiB", "5 parsecs", "99999999999TiB"] {
            assert_eq!(size(text), None, "{text}");
        }
    }
}
