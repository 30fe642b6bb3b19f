//! The worker's side of `allhands run`: an executor whose one task starts the program.
//!
//! The worker's own `allhands` is that executor, so nothing of ours travels. The job's executable is
//! only a *start script*. It refuses a worker that cannot run the program, and otherwise prints the
//! program's variables, each followed by a zero byte.

mod guard;
mod leftovers;
mod reporter;
mod surroundings;

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use allhands::interpreter::{self, Alias, Function, Hooks, Script};
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::net::identity::IdentityFiles;
use allhands_common::net::random;
use allhands_common::wire::driver::{CREDENTIAL_VARIABLE, Credential, Restart};
use allhands_os::hex;
use allhands_store::scratch::Directory;
use anyhow::Context;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

use guard::Guard;
use leftovers::Leftovers;
use reporter::Reporter;

/// A shell's status for a command that it cannot start.
const CANNOT_START: u8 = 127;

/// What the start script has printed.
static START_VARIABLES: OnceLock<Vec<u8>> = OnceLock::new();

static HOOKS: Hooks = Hooks { forget: |_| {}, locked: |tasks| tasks(), installation: Vec::new };

/// The argument of the call. Detached jobs store it, so this is a format on disk.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    pub(super) executable: Executable,
    pub(super) arguments: Vec<OsString>,
    /// Variables for the program alone.
    pub(super) settings: Vec<(String, OsString)>,
}

/// The result of the call, and so a format on disk too. Earlier releases refuse a further field.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ending {
    /// Whether the program has used the user's folder itself, so that no files come back.
    pub(super) is_in_place: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Executable {
    /// The start script names it. One of the arguments may be the path of a script.
    Python {
        script_argument: Option<usize>,
    },
    /// The file at `path` in the job's tree of libraries, and what the user has called it.
    Sent {
        path: OsString,
        typed: OsString,
    },
    /// A script among the job's files.
    Script(OsString),
    OfWorker(OsString),
}

/// Makes `script` the executable of this process's jobs, and returns the function of their call.
pub(super) fn register(script: Script) -> Function<Ending> {
    let function = list_function(script.name.clone());
    interpreter::describe(script, Vec::new());
    function
}

/// Makes [`run_program`] this process's only function. People see its call by that name alone.
fn list_function(name: String) -> Function<Ending> {
    let format_arguments = |_, _: &[&[u8]], _: &[&str]| String::new();
    let alias = Alias { name, waits: 0, cache: None, format_arguments };
    let function = Function::of(run_program).named(alias);
    interpreter::list_one(&function);
    function
}

/// Lets this process have a session that makes no call.
pub(super) fn register_reader() {
    let (name, text) = ("allhands".into(), "#!/bin/sh\n".into());
    let script = Script { name, text, interpreter: PathBuf::new(), is_portable: true };
    interpreter::describe(script, Vec::new());
}

/// Turns a worker's helper into the executor of a driver. Returns only if that fails.
pub(crate) fn drive(mut start_script: Command) -> String {
    match start_script.stdin(Stdio::null()).output() {
        Ok(ended) if ended.status.success() => START_VARIABLES.get_or_init(|| ended.stdout),
        Ok(ended) => return String::from_utf8_lossy(&ended.stderr).trim().into(),
        Err(error) => return format!("cannot execute the program's start script: {error}"),
    };
    list_function("program".into());
    match interpreter::enter(&HOOKS) {
        true => exit(0),
        false => "no worker has started this process".into(),
    }
}

/// Any failure of this task would be the end of the job. So the process exits instead, and the leader
/// starts the task again.
fn run_program(launch: Launch) -> Ending {
    if let Err(error) = supervise(&launch) {
        _ = writeln!(io::stderr(), "{}", chain(&*error));
        exit(1)
    }
    // Another attempt needs a process with another credential.
    interpreter::retire();
    Ending { is_in_place: leftovers::workspace_root().is_none() }
}

#[expect(clippy::exit, clippy::disallowed_methods, reason = "an executor has no main to return to")]
fn exit(code: i32) -> ! {
    std::process::exit(code)
}

fn supervise(launch: &Launch) -> anyhow::Result<()> {
    let encoded = std::env::var(CREDENTIAL_VARIABLE).ok().and_then(|text| hex::decode(&text));
    let credential: Credential = codec::decode(&encoded.context("the worker gave no credential")?)?;
    let scratch = Directory::temporary()?;
    let identity = IdentityFiles {
        directory: scratch.path().join("identity"),
        cert_pem: credential.chain_pem.clone().into(),
        key_pem: credential.key_pem.clone().into(),
        ca_pem: credential.authority_pem.clone(),
        reset_key: random::bytes()?,
    };
    identity.save().context("cannot save the program's credential")?;
    let variables = START_VARIABLES.get().map_or(&[][..], Vec::as_slice);
    let mut command =
        surroundings::command(launch, variables, &credential.coordinators, &identity.directory);

    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _entered = runtime.enter();
    let client = reporter::client(&identity.directory, &credential.coordinators)?;
    let mut reporter = Reporter::new(&runtime, &client);
    if let Some(restart) = credential.restart {
        let why = match restart {
            Restart::Interrupted => "its worker or its process was lost",
            Restart::FilesLost => "its worker was lost, or had no room for its files",
        };
        reporter.notice(&format!("the program starts again, because {why}"));
    }
    reporter.flush()?;
    let leftovers = Leftovers::find();
    let mut notices = Vec::new();
    let status = match Guard::spawn(&mut command) {
        Ok((child, guard)) => {
            let status = reporter.forward_output(child, &guard)?;
            notices.extend(status.signal().map(describe_death));
            status.code().or_else(|| Some(128 + status.signal()?)).map_or(1, |code| code as u8)
        }
        Err(error) => {
            let name = command.get_program().display();
            notices.push(format!("cannot start {name} on the worker: {error}"));
            CANNOT_START
        }
    };
    notices.extend(leftovers.clear_new());
    // These get the last chunk to themselves, where `collect` finds them.
    notices.iter().for_each(|notice| reporter.notice(notice));
    reporter.exit(status)
}

fn describe_death(signal: i32) -> String {
    let hint = match signal == Signal::KILL.as_raw() {
        true => ". Linux does that when memory runs out",
        false => "",
    };
    format!("the program was killed by signal {signal}{hint}")
}
