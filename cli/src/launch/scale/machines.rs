//! `allhands scale` without a command: creates machines like the workers of `allhands up --cloud`.

use std::io::{self, stdin};
use std::path::Path;

use allhands_common::net::random;
use allhands_variables::ALLHANDS_WORKER_NAME;
use anyhow::{Context, ensure};
use clap::error::ErrorKind;

use crate::args::ScaleArgs;
use crate::invocation::Invocation;
use crate::launch::cloud::boot::BootScripts;
use crate::launch::cloud::fleet::{Fleet, take_flag};
use crate::launch::cloud::{Order, console};
use crate::launch::up::load_fleet;
use crate::output::notice;

/// Fills in the start command, and what the cluster's directory says about the workers.
pub(super) fn complete_arguments(
    command: &mut ScaleArgs,
    invocation: &Invocation,
) -> anyhow::Result<(Fleet, BootScripts)> {
    let dir = command.query.cluster.clone().unwrap_or_default();
    let (mut fleet, scripts) = load_fleet(Path::new(&dir))?.ok_or_else(|| {
        clap::Error::raw(
            ErrorKind::MissingRequiredArgument,
            "give the <COMMAND> that starts a worker after `--`: only a cluster of `allhands up \
             --cloud` needs none\n",
        )
    })?;
    ensure!(
        !command.cloud && command.arch.is_none(),
        "without a command, workers are like those of `allhands up`: leave out --cloud and --arch"
    );
    // The user should hear of an expired login now, and not when the first task waits.
    fleet.log_in(None)?;
    let (executable, arguments) = invocation.command_line(&["create-worker".into(), dir])?;
    let words = std::iter::once(executable.into_os_string()).chain(arguments);
    command.command = words.map(|word| word.to_string_lossy().into_owned()).collect();
    command.cloud = true;
    command.start_timeout.get_or_insert_with(|| fleet.worker_boot_timeout());
    command.arch = Some(fleet.worker_type.arch.clone());
    // The pool must know what its workers offer, and its own flags take precedence.
    let slots =
        take_flag(&mut fleet.worker_flags, "--slots").pop().and_then(|text| text.parse().ok());
    let cores = Some(fleet.worker_type.cores)
        .filter(|cores| fleet.other_worker_types.iter().all(|one| one.cores == *cores));
    command.slots = command.slots.or(slots).or(cores);
    command.resources.splice(..0, fleet.worker_resources());
    take_flag(&mut fleet.worker_flags, "--idle-timeout");
    Ok((fleet, scripts))
}

/// Shows the console of a worker that has not joined. The pool goes on meanwhile.
pub(super) fn show_console(fleet: &Fleet, name: &str) {
    let (fleet, name) = (fleet.clone(), name.to_owned());
    std::thread::spawn(move || {
        let show = || {
            let cloud = fleet.log_in(None)?;
            let machine = cloud.find_machine(&fleet.cluster, &name)?;
            console::show(&*cloud, &machine.context("the cloud no longer knows its machine")?);
            anyhow::Ok(())
        };
        if let Err(error) = show() {
            notice(format_args!("cannot read the console of {name}: {error:#}"));
        }
    });
}

/// The start command. It reads the machine's boot script from standard input.
pub(crate) fn create_worker(dir: &Path) -> anyhow::Result<()> {
    let (fleet, _) = load_fleet(dir)?.context("the cluster has been deleted")?;
    let name = std::env::var(ALLHANDS_WORKER_NAME).context("only `allhands scale` runs this")?;
    let script = io::read_to_string(stdin())?;
    let order = Order { name: &name, boot_script: &script, ..fleet.order(fleet.worker_lifetime()) };
    // Each order is for one machine, so chance spreads them over the types.
    let [first_type] = if fleet.spot { random::bytes()? } else { [0] };
    fleet
        .create_workers(&*fleet.log_in(None)?, order, first_type.into())
        .shortfall
        .map_or(Ok(()), Err)
}
