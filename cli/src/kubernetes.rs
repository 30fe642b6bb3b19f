//! `allhands kubernetes`: what the chart in `packaging/chart` needs besides the daemons.
//!
//! `secrets` runs on the user's machine, with `kubectl`. `volume` and `pool` run in pods, which
//! have no `kubectl`, and use `api`.

mod api;
mod pool;
mod secrets;
mod volume;

use crate::args::Kubernetes;

pub(crate) fn run(command: &Kubernetes) -> anyhow::Result<()> {
    match command {
        Kubernetes::Init(command) => secrets::init(command),
        Kubernetes::Renew { dir, days } => secrets::renew(dir, *days),
        Kubernetes::Prepare(command) => volume::prepare(command),
        Kubernetes::Start(command) => pool::start(command),
    }
}
