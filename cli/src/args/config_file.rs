//! `--config FILE`: flags in a TOML file. `slots = 4` means `--slots 4`, and a list repeats a flag.
//!
//! The file's flags are appended to the command line, so they are parsed and checked like any other
//! flags. Flags on the command line and environment variables take precedence.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, CommandFactory, Error, FromArgMatches, Parser};
use toml::{Table, Value};

use super::Arguments;

/// The subcommands that accept `--config`.
const DAEMON_COMMANDS: [&str; 2] = ["coordinator", "worker"];

#[derive(Debug, Clone, Args)]
pub(crate) struct ConfigFile {
    /// Also read flags from this TOML file: `slots = 4` means `--slots 4`; the command line takes
    /// precedence
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// An entry of the file, as a command-line argument.
struct Flag {
    name: String,
    argument: OsString,
    /// A switch set to `false`, such as `apart = false`. It is checked, but not passed on.
    is_off: bool,
}

impl Arguments {
    /// Parses the command line, together with the file that `--config` names.
    pub(crate) fn parse_with_config(mut words: Vec<OsString>) -> Result<Self, Error> {
        words.extend(flags_from_file(&words)?);
        Self::try_parse_from(words)
    }
}

/// Returns the flags of the `--config` file that the command line and the environment do not
/// override.
fn flags_from_file(typed: &[OsString]) -> Result<Vec<OsString>, Error> {
    let mut command = lenient_command();
    // Errors are reported by the final, full parse.
    let matches = command.try_get_matches_from_mut(typed).ok();
    let Some((daemon, typed)) = matches.and_then(|mut matches| matches.remove_subcommand()) else {
        return Ok(Vec::new());
    };
    if !DAEMON_COMMANDS.contains(&daemon.as_str()) {
        return Ok(Vec::new());
    }
    let Some(path) = ConfigFile::from_arg_matches(&typed)?.config else {
        return Ok(Vec::new());
    };
    let flags = read_flags(&path).map_err(|why| file_error(&path, ErrorKind::Io, &why))?;
    let words = [OsString::from("allhands"), daemon.clone().into(), "--config=-".into()];
    let words = words.into_iter().chain(flags.iter().map(|flag| flag.argument.clone()));
    command.try_get_matches_from_mut(words).map_err(|mut error| {
        error.insert(ContextKind::Usage, ContextValue::None);
        let text = error.to_string();
        let why = text.trim_start_matches("error: ").trim_end();
        let keys = format!("{why}\n\nThe file's keys are the flags of `allhands {daemon} --help`");
        file_error(&path, error.kind(), &keys)
    })?;
    let overridden = explicit_flags(command.find_subcommand(&daemon), &typed);
    let left = flags.into_iter().filter(|flag| !flag.is_off && !overridden.contains(&flag.name));
    Ok(left.map(|flag| flag.argument).collect())
}

/// The command's definition without required flags: neither the command line nor the file needs to
/// be complete alone.
fn lenient_command() -> Command {
    let lenient =
        |daemon: Command| daemon.disable_help_flag(true).mut_args(|flag| flag.required(false));
    let all = Arguments::command();
    let mut command =
        DAEMON_COMMANDS.iter().fold(all, |all, daemon| all.mut_subcommand(daemon, lenient));
    command.build();
    command
}

/// Returns the names of the flags that are set on the command line or by environment variables.
fn explicit_flags(daemon: Option<&Command>, typed: &ArgMatches) -> BTreeSet<String> {
    let is_given =
        |id: &str| typed.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
    let flags = daemon.into_iter().flat_map(Command::get_arguments);
    let flags = flags.filter(|flag| is_given(flag.get_id().as_str()));
    flags.filter_map(|flag| flag.get_long().map(str::to_owned)).collect()
}

fn read_flags(path: &Path) -> Result<Vec<Flag>, String> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read the configuration file: {error}"))?;
    let table: Table = text.parse().map_err(|error| format!("invalid TOML: {error}"))?;
    let values = table.into_iter().flat_map(|(name, value)| {
        let values = match value {
            Value::Array(values) => values,
            value => vec![value],
        };
        values.into_iter().map(move |value| (name.clone(), value))
    });
    values.map(|(name, value)| flag_from_toml(name, &value)).collect()
}

fn flag_from_toml(name: String, value: &Value) -> Result<Flag, String> {
    let text = match value {
        Value::Boolean(is_on) => {
            return Ok(Flag { argument: format!("--{name}").into(), is_off: !is_on, name });
        }
        Value::String(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Datetime(_) | Value::Array(_) | Value::Table(_) => {
            return Err(format!(
                "`{name}` must be a string, a number, true, false, or a list of strings"
            ));
        }
    };
    Ok(Flag { argument: format!("--{name}={text}").into(), is_off: false, name })
}

fn file_error(path: &Path, kind: ErrorKind, why: &str) -> Error {
    Error::raw(kind, format!("{}: {why}\n", path.display()))
}

#[cfg(test)]
mod tests {
    use super::super::{Command, Resource, WorkerArgs};
    use super::*;

    const NEEDED: &str = "coordinators = ['a:1', 'b:1']\nidentity = '/id'\ndir = '/data'\n";

    fn read(file: &str, typed: &[&str]) -> Result<Arguments, String> {
        let there = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(there.path(), file).unwrap();
        let path = there.path().to_str().unwrap();
        let words = [&["allhands", "worker", "--config", path], typed].concat();
        let read = Arguments::parse_with_config(words.iter().map(OsString::from).collect());
        read.map_err(|error| error.to_string().replace(path, "FILE"))
    }

    fn worker(file: &str, typed: &[&str]) -> WorkerArgs {
        match read(&format!("{NEEDED}{file}"), typed).unwrap().command {
            Command::Worker(worker) => worker,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn config_file_is_equivalent_to_flags() {
        let file = "slots = 4\napart = true\nresource = ['gpu=2', 'disk=1']\nstore-bytes = '1GiB'";
        let worker = worker(file, &[]);
        assert_eq!((worker.coordinators.len(), worker.slots, worker.apart), (2, Some(4), true));
        assert_eq!((worker.resources.len(), worker.store_bytes), (2, Some(1 << 30)));
        assert_eq!(read(&format!("{NEEDED}log = 'debug'"), &[]).unwrap().log.unwrap(), "debug");
    }

    #[test]
    fn flags_override_the_config_file() {
        let file = "slots = 4\napart = false\nresource = ['gpu=2', 'disk=1']";
        let worker = worker(file, &["--slots=5", "--resource", "gpu=1", "--coordinators", "c:1"]);
        assert_eq!((worker.slots, worker.apart), (Some(5), false));
        assert_eq!(worker.coordinators, ["c:1"]);
        assert_eq!(worker.resources, [Resource::Counted("gpu".into(), 1)]);
        let log = read(&format!("{NEEDED}log = 'debug'"), &["--log", "warn"]).unwrap().log;
        assert_eq!(log.unwrap(), "warn");
    }

    #[test]
    fn config_error_names_the_file() {
        for (file, says) in [
            ("slot = 4", "--slots"),
            ("apar = false", "--apart"),
            ("slots = 0", "'0' for '--slots <N>'"),
            ("slots = true", "--slots <N>"),
            ("slots = [1, 2]", "--slots <N>"),
            ("config = 'x'", "--config"),
            ("help = true", "--help"),
            ("[worker]\nslots = 4", "`worker` must be"),
            ("slots 4", "invalid TOML"),
        ] {
            let error = read(file, &[]).unwrap_err();
            assert!(error.starts_with("error: FILE: ") && error.contains(says), "{file}: {error}");
        }
        let error = read("slots = 4", &[]).unwrap_err();
        assert!(error.contains("--dir <DIR>") && error.contains("required"), "{error}");
    }
}
