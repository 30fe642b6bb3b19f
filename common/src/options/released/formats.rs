//! How releases up to 0.1.5 spell each kind of value in a variable.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::str::FromStr;

use bytes::Bytes;

use crate::blob::BlobRef;
use crate::credential::Credential;
use crate::function::FunctionName;
use crate::log_level::Level;
use crate::options::surroundings::{
    CommandLine, FolderEpoch, HomePath, Initializer, InitializerArguments, LogLevels, SessionTag,
};
use crate::options::{CacheStep, Isolation};
use crate::path::PathBytes;
use crate::{codec, hex};

/// Converts between a field and the value of its variable.
pub(super) struct Format<T> {
    /// Returns `None` if the text is invalid.
    pub(super) read: fn(&[u8]) -> Option<T>,
    /// Returns `None` if the field is not set, or this format cannot spell it.
    pub(super) write: fn(&T) -> Option<Vec<u8>>,
}

/// Text, or a number in decimal.
pub(super) const fn plain<T: FromStr + ToString>() -> Format<Option<T>> {
    Format {
        read: |text| utf8(text)?.parse().ok().map(Some),
        write: |value| Some(value.as_ref()?.to_string().into()),
    }
}

/// Text, where an empty one stands for none.
pub(super) const FILLED_TEXT: Format<Option<String>> = Format {
    read: |text| Some(Some(utf8(text)?).filter(|text| !text.is_empty()).map(Into::into)),
    write: plain().write,
};

pub(super) const OCTAL: Format<Option<u32>> = Format {
    read: |text| u32::from_str_radix(utf8(text)?, 8).ok().map(Some),
    write: |number| Some(format!("{:o}", (*number)?).into()),
};

pub(super) const AFFINITY: Format<Option<u64>> = Format {
    read: |text| u64::from_str_radix(utf8(text)?, 16).ok().map(Some),
    write: |number| Some(format!("{:016x}", (*number)?).into()),
};

/// Numbers with spaces between them.
pub(super) const NUMBERS: Format<Vec<i32>> = Format {
    read: |text| utf8(text)?.split_whitespace().map(|word| word.parse().ok()).collect(),
    write: |numbers| {
        Some(filled(numbers)?.iter().map(i32::to_string).collect::<Vec<_>>().join(" ").into())
    },
};

pub(super) const HEX: Format<Option<Bytes>> = Format {
    read: |text| Some(Some(unhex(text)?.into())),
    write: |bytes| Some(hex::encode(bytes.as_ref()?).into()),
};

pub(super) const DIGEST: Format<Option<[u8; 32]>> = Format {
    read: |text| unhex(text)?.try_into().ok().map(Some),
    write: |digest| Some(hex::encode(digest.as_ref()?).into()),
};

/// A path that may be empty.
pub(super) const PREFIX_PATH: Format<Option<PathBytes>> = Format {
    read: |text| Some(Some(PathBytes::from_bytes(text))),
    write: |path| Some(path.as_ref()?.as_bytes().into()),
};

/// A path, where an empty one stands for none.
pub(super) const PATH: Format<Option<PathBytes>> =
    Format { read: |text| Some(filled(text).map(PathBytes::from_bytes)), write: PREFIX_PATH.write };

pub(super) const UTF8_PATH: Format<Option<PathBytes>> =
    Format { read: PATH.read, write: |path| Some(utf8(path.as_ref()?.as_bytes())?.into()) };

pub(super) const HEX_PATH: Format<Option<PathBytes>> = Format {
    read: |text| Some(Some(PathBytes::from_bytes(&unhex(text)?))),
    write: |path| Some(hex::encode(path.as_ref()?.as_bytes()).into()),
};

/// Paths with `:` between them.
pub(super) const PATH_LIST: Format<Vec<PathBytes>> = Format {
    read: |text| {
        let paths = text.split(|byte| *byte == b':').filter_map(filled);
        Some(paths.map(PathBytes::from_bytes).collect())
    },
    write: |paths| {
        Some(filled(paths)?.iter().map(PathBytes::as_bytes).collect::<Vec<_>>().join(&b':'))
    },
};

pub(super) const HEX_PATHS: Format<Vec<PathBytes>> = Format {
    read: |text| Some(hex::decode_paths(utf8(text)?)),
    write: |paths| Some(hex::encode_paths(filled(paths)?).into()),
};

/// A list with two paths for each entry.
pub(super) const HOME_PATHS: Format<Vec<HomePath>> = Format {
    read: |text| {
        let paths = (HEX_PATHS.read)(text)?;
        let pairs = paths.as_chunks().0.iter().cloned();
        Some(pairs.map(|[relative, real]| HomePath { relative, real }).collect())
    },
    write: |entries| {
        let pairs = entries.iter().cloned().map(|HomePath { relative, real }| [relative, real]);
        (HEX_PATHS.write)(&pairs.flatten().collect())
    },
};

pub(super) const ISOLATION: Format<Option<Isolation>> = Format {
    read: |text| match text {
        b"job" => Some(Some(Isolation::Job)),
        b"task" => Some(Some(Isolation::Task)),
        _ => None,
    },
    write: |isolation| match (*isolation)? {
        Isolation::Job => Some("job".into()),
        Isolation::Task => Some("task".into()),
    },
};

pub(super) const CACHE_STEP: Format<Option<CacheStep>> = Format {
    read: |text| {
        let text = utf8(text)?;
        let step = match text.split_once(' ').unwrap_or((text, "")) {
            ("find", _) => CacheStep::Find,
            ("reserve", _) => CacheStep::Reserve,
            ("release", _) => CacheStep::Release,
            ("store", us) => CacheStep::Store { task_us: us.parse().ok()? },
            ("upload", us) => CacheStep::Upload { task_us: us.parse().ok()? },
            _ => return None,
        };
        Some(Some(step))
    },
    write: |step| {
        Some(match (*step)? {
            CacheStep::Find => "find".into(),
            CacheStep::Reserve => "reserve".into(),
            CacheStep::Release => "release".into(),
            CacheStep::Store { task_us } => format!("store {task_us}").into(),
            CacheStep::Upload { task_us } => format!("upload {task_us}").into(),
        })
    },
};

/// `ID BYTES`
pub(super) const LISTING: Format<Option<BlobRef>> = Format {
    read: |text| {
        let [id, bytes] = words(text)?;
        Some(Some(BlobRef { id: id.parse().ok()?, bytes: bytes.parse().ok()? }))
    },
    write: |blob| blob.map(|BlobRef { id, bytes }| format!("{id} {bytes}").into()),
};

/// `FOLDER NUMBER`
pub(super) const EPOCH: Format<Option<FolderEpoch>> = Format {
    read: |text| {
        let [folder, number] = words(text)?;
        let folder = hex::decode(folder)?.try_into().ok()?;
        Some(Some(FolderEpoch { folder, number: number.parse().ok()? }))
    },
    write: |epoch| {
        let FolderEpoch { folder, number } = epoch.as_ref()?;
        Some(format!("{} {number}", hex::encode(folder)).into())
    },
};

/// The line in hexadecimal, or `@` and its length.
pub(super) const COMMAND_LINE: Format<Option<CommandLine>> = Format {
    read: |text| {
        Some(Some(match utf8(text)?.strip_prefix('@') {
            Some(bytes) => CommandLine::Appended { bytes: bytes.parse().ok()? },
            None => CommandLine::Inline(unhex(text)?.into()),
        }))
    },
    write: |line| match line.as_ref()? {
        CommandLine::Inline(line) => Some(hex::encode(line).into()),
        CommandLine::Appended { bytes } => Some(format!("@{bytes}").into()),
    },
};

/// `ID`, or `ID detached`
pub(super) const SESSION: Format<Option<SessionTag>> = Format {
    read: |text| {
        let text = utf8(text)?;
        let of_detached = text.strip_suffix(" detached");
        let id = of_detached.unwrap_or(text).parse().ok()?;
        Some(Some(SessionTag { id, is_detached: of_detached.is_some() }))
    },
    write: |session| {
        let SessionTag { id, is_detached } = (*session)?;
        Some(format!("{id}{}", if is_detached { " detached" } else { "" }).into())
    },
};

/// `LEVEL LEVEL CHANGES`, where the second level may be `off`.
pub(super) const LOG_LEVELS: Format<Option<LogLevels>> = Format {
    read: |text| {
        let [of_log, of_tracing, changes] = words(text)?;
        Some(Some(LogLevels {
            of_log: Level::from_name(of_log)?,
            of_tracing: Level::from_name(of_tracing),
            filter_changes: changes.parse().ok()?,
        }))
    },
    write: |levels| {
        let LogLevels { of_log, of_tracing, filter_changes } = (*levels)?;
        let of_tracing = of_tracing.map_or("off", Level::name);
        Some(format!("{} {of_tracing} {filter_changes}", of_log.name()).into())
    },
};

/// `SCOPE MODULE OFFSET ARGUMENTS LABEL`. The arguments are in hexadecimal, and a reference to a
/// blob begins with `@`.
pub(super) const INITIALIZER: Format<Option<Initializer>> = Format {
    read: |text| {
        let [scope, module, offset, arguments, label] = words(text)?;
        let function = FunctionName { module: module.parse().ok()?, offset: offset.parse().ok()? };
        let arguments = match arguments.strip_prefix('@') {
            Some(blob) => InitializerArguments::Stored(BlobRef::from_bytes(&hex::decode(blob)?)?),
            None => InitializerArguments::Inline(hex::decode(arguments)?.into()),
        };
        Some(Some(Initializer { scope: scope.into(), function, arguments, label: label.into() }))
    },
    write: |initializer| {
        let Initializer { scope, function, arguments, label } = initializer.as_ref()?;
        let arguments = match arguments {
            InitializerArguments::Inline(segment) => hex::encode(segment),
            InitializerArguments::Stored(blob) => format!("@{}", hex::encode(&blob.to_bytes())),
        };
        Some(format!("{scope} {} {} {arguments} {label}", function.module, function.offset).into())
    },
};

/// The encoded credential, in hexadecimal.
pub(super) const CREDENTIAL: Format<Option<Credential>> = Format {
    read: |text| codec::decode(&unhex(text)?).ok().map(Some),
    write: |credential| {
        let mut bytes = Vec::new();
        codec::encode(credential.as_ref()?, &mut bytes).ok()?;
        Some(hex::encode(&bytes).into())
    },
};

fn utf8(text: &[u8]) -> Option<&str> {
    str::from_utf8(text).ok()
}

fn unhex(text: &[u8]) -> Option<Vec<u8>> {
    hex::decode(utf8(text)?)
}

fn filled<T>(items: &[T]) -> Option<&[T]> {
    (!items.is_empty()).then_some(items)
}

/// Splits `text` at spaces. The last word takes all that remains.
fn words<const N: usize>(text: &[u8]) -> Option<[&str; N]> {
    utf8(text)?.splitn(N, ' ').collect::<Vec<_>>().try_into().ok()
}
