//! `allhands kubernetes`: the helper commands for the Helm chart in `packaging/chart`.
//!
//! The `secrets` module runs on the user's machine and uses `kubectl`. The `volume` and `pool`
//! modules run in pods, which have no `kubectl`, so they call the API server through `api`.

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
