//! `allhands kubernetes`: what the chart in `packaging/chart` needs besides the daemons.
//!
//! `secrets` runs on the user's machine, with `kubectl`. `volume` and `pool` run in pods, which
//! have no `kubectl`, and use `api`.

mod api;
mod pool;
mod secrets;
mod volume;

use crate::args::KubernetesCommand;

pub(crate) fn run(command: &KubernetesCommand) -> anyhow::Result<()> {
    match command {
        KubernetesCommand::Init(command) => secrets::init(command),
        KubernetesCommand::Renew { dir, days } => secrets::renew(dir, *days),
        KubernetesCommand::Prepare(command) => volume::prepare(command),
        KubernetesCommand::Start(command) => pool::start(command),
    }
}
