//! `allhands up --cloud`: creates the machines that the cluster lacks.
//!
//! The coordinators come first, and are started like any hosts. So the expensive machines are
//! ordered only for a cluster that works.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use humantime::format_duration;

use super::builds::Builds;
use super::cluster_dir::{ClusterDir, Host, SavedCluster};
use super::{StartedHosts, check_worker_flags, finish, start_hosts};
use crate::args::{Provider, UpArgs};
use crate::init::coordinator_name;
use crate::launch::cloud::boot::{BOOT_TIMEOUT, BootScripts, HOME};
use crate::launch::cloud::fleet::{self, Fleet};
use crate::launch::cloud::keys::Keys;
use crate::launch::cloud::placement::shares;
use crate::launch::cloud::progress::Progress;
use crate::launch::cloud::{self, Cloud, Lifetime, Machine, MachineType, console, origin};
use crate::output::notice;

mod preflight;
mod summary;
mod workers;

use workers::is_worker;

/// It is below the ports that Linux hands out, so it is still free after a reboot.
const COORDINATOR_PORT: u16 = 7100;

/// How long a new machine may be missing from the cloud's list before it counts as lost.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

/// Until then it means nothing that a login fails.
const USUAL_BOOT_TIME: Duration = Duration::from_secs(60);

/// What it takes to add workers to the cluster of `dir`, if that is in a cloud.
pub(crate) fn load_fleet(dir: &Path) -> anyhow::Result<Option<(Fleet, BootScripts)>> {
    if !ClusterDir::exists_at(dir) {
        return Ok(None);
    }
    let saved = SavedCluster::read(dir)?;
    let scripts = boot_scripts(dir, &saved);
    Ok(saved.fleet.map(|fleet| (fleet, scripts)))
}

fn boot_scripts(dir: &Path, saved: &SavedCluster) -> BootScripts {
    BootScripts { keys: Keys::in_cluster_dir(dir), idle_timeout: saved.idle_timeout }
}

pub(super) fn start_cluster(
    command: &UpArgs,
    provider: Provider,
    cluster_dir: &mut ClusterDir,
    builds: &Builds,
) -> anyhow::Result<()> {
    let mut launch = Launch::plan(command, provider, cluster_dir, builds)?;
    let is_new = cluster_dir.saved.fleet.is_none();
    let existing = if is_new { Vec::new() } else { launch.machines()? };
    let missing = launch.missing(&existing);
    launch.describe(&existing, &missing, command.cloud.dry_run);
    launch.check(&missing, &cluster_dir.dir, is_new)?;
    if command.cloud.dry_run {
        return Ok(());
    }
    match launch.run(command, cluster_dir, builds, &existing) {
        Ok(started) => {
            notice(
                "when the cluster ends by itself, its workers are deleted, but a coordinator's \
                 machine is only stopped: its disk costs money until `allhands down`",
            );
            finish(cluster_dir, started)
        }
        Err(error) => {
            if launch.cloud.may_pass(&error) {
                notice(
                    "nothing was deleted: run `allhands up` to go on, or `allhands down`. \
                     Machines that stay unused power off",
                );
            } else if is_new {
                launch.undo(cluster_dir);
            }
            Err(error)
        }
    }
}

struct Launch {
    cloud: Box<dyn Cloud>,
    fleet: Fleet,
    scripts: BootScripts,
}

/// Equal machines.
struct Lot<'a> {
    lifetime: Lifetime,
    machine_type: &'a MachineType,
    count: u32,
}

impl Launch {
    fn plan(
        command: &UpArgs,
        provider: Provider,
        cluster_dir: &ClusterDir,
        builds: &Builds,
    ) -> anyhow::Result<Self> {
        let ClusterDir { dir, saved, .. } = cluster_dir;
        let is_for_hosts =
            !command.hosts.is_empty() || command.host_dir.is_some() || command.port.is_some();
        ensure!(
            !is_for_hosts && (saved.fleet.is_some() || saved.hosts.is_empty()),
            "the cluster in {} cannot have both your own hosts and a cloud's machines: run \
             `allhands down` first, or give another --dir",
            dir.display()
        );
        check_worker_flags(&command.worker_flags, &["--user-ids=70000-79999"])?;
        let region = command.cloud.region.as_deref();
        let cloud = match &saved.fleet {
            Some(fleet) => fleet.log_in(region)?,
            None => cloud::log_in(provider, region, None)?,
        };
        let archs = Vec::from_iter(builds.keys().map(String::as_str));
        let fleet =
            Fleet::plan(&*cloud, provider, &saved.id, command, saved.fleet.as_ref(), &archs)?;
        Ok(Self { cloud, fleet, scripts: boot_scripts(dir, saved) })
    }

    fn machines(&self) -> anyhow::Result<Vec<Machine>> {
        self.cloud.machines(&self.fleet.cluster)
    }

    /// The machines that must be created, as they are first ordered.
    fn missing(&self, existing: &[Machine]) -> Vec<Lot<'_>> {
        let fleet = &self.fleet;
        let is_missing = |name: &String| existing.iter().all(|machine| machine.name != *name);
        let count =
            (1..=fleet.coordinators).map(coordinator_name).filter(is_missing).count() as u32;
        let mut lots = vec![Lot {
            lifetime: Lifetime::UntilDeleted,
            machine_type: &fleet.coordinator_type,
            count,
        }];
        let present = Vec::from_iter(existing.iter().filter(|one| is_worker(one)).cloned());
        let types = fleet.worker_types();
        for (lifetime, count) in fleet.missing_workers(fleet.workers, &present) {
            let shares = types.iter().zip(shares(count, types.len(), lifetime));
            lots.extend(shares.map(|(machine_type, count)| Lot { lifetime, machine_type, count }));
        }
        lots.retain(|lot| lot.count > 0);
        lots
    }

    fn run(
        &mut self,
        command: &UpArgs,
        cluster_dir: &mut ClusterDir,
        builds: &Builds,
        existing: &[Machine],
    ) -> anyhow::Result<StartedHosts> {
        self.scripts.keys.create_missing()?;
        self.save(cluster_dir)?;
        if self.fleet.firewall.is_none() || existing.is_empty() || self.fleet.has_new_ssh_from {
            let origin = origin::describe(&*self.cloud, &cluster_dir.dir);
            self.fleet.firewall =
                Some(self.cloud.create_firewall(&self.fleet.wanted_firewall(&origin))?);
            self.fleet.has_new_ssh_from = false;
        }
        let ids = self.create_coordinators(cluster_dir, existing)?;
        self.save(cluster_dir)?;
        self.wait_for_logins(&ids, command.cloud.coordinator_type.as_deref())?;
        let mut started = start_hosts(command, cluster_dir, builds, &[], self.fleet.coordinators)?;
        cluster_dir.with_admin_client(async |operator| {
            self.start_workers(operator, &mut started.connected).await
        })?;
        Ok(started)
    }

    fn save(&self, cluster_dir: &mut ClusterDir) -> anyhow::Result<()> {
        cluster_dir.saved.fleet = Some(self.fleet.clone());
        cluster_dir.save()
    }

    /// Deletes a cluster that has never worked.
    fn undo(&self, cluster_dir: &mut ClusterDir) {
        notice("the cluster cannot start, so what was created for it is being deleted");
        match fleet::delete_cluster(&*self.cloud, &self.fleet.cluster) {
            Ok(()) => {
                cluster_dir.saved.fleet = None;
                cluster_dir.saved.hosts.clear();
            }
            Err(error) => notice(format_args!("run `allhands down` to delete the rest: {error:#}")),
        }
    }

    /// Creates the missing coordinators' machines, and makes all of them the cluster's hosts. Returns
    /// their ids.
    fn create_coordinators(
        &mut self,
        cluster_dir: &mut ClusterDir,
        existing: &[Machine],
    ) -> anyhow::Result<Vec<String>> {
        let saved = &mut cluster_dir.saved;
        let address_of =
            |name: &str| saved.hosts.iter().find(|host| host.name == name)?.address.as_deref();
        // An interrupted run may have created a second machine with the same name.
        let find = |name: &str| {
            let named = existing.iter().filter(|machine| machine.name == name);
            named.max_by_key(|machine| machine.private_address.as_deref() == address_of(name))
        };
        let names = Vec::from_iter((1..=self.fleet.coordinators).map(coordinator_name));
        let survivor = names.iter().find_map(|name| find(name));
        self.fleet.zone = survivor.map(|machine| machine.zone.clone());
        let script = self.scripts.for_coordinator()?;
        let (mut ids, mut hosts) = (Vec::new(), Vec::new());
        for (number, name) in (1..).zip(names) {
            // The other coordinators and the workers know a coordinator by its address.
            let address = address_of(&name).filter(|_| survivor.is_some());
            let machine = match find(&name) {
                Some(machine) => machine.clone(),
                None => self.fleet.create_coordinator(&*self.cloud, &name, address, &script)?,
            };
            self.fleet.zone = Some(machine.zone);
            ids.push(machine.id);
            hosts.push(Host {
                number,
                name,
                address: machine.private_address,
                base: Some(HOME.to_owned()),
                port: Some(COORDINATOR_PORT),
                ssh_config: Some(self.scripts.keys.config_path()),
                ..Host::default()
            });
        }
        saved.hosts = hosts;
        saved.numbers = self.fleet.coordinators;
        saved.dedicated = true;
        Ok(ids)
    }

    /// Waits until these machines accept logins, and starts those that are stopped, as `new_type`.
    fn wait_for_logins(&self, ids: &[String], new_type: Option<&str>) -> anyhow::Result<()> {
        let mut progress = Progress::start();
        loop {
            let machines = self.machines()?;
            let listed = Vec::from_iter(machines.iter().filter(|one| ids.contains(&one.id)));
            for id in ids.iter().filter(|id| listed.iter().all(|one| one.id != **id)) {
                if let Some(reason) = self.cloud.reason_of_end(id) {
                    bail!("the cloud has ended the coordinator's machine {id}: {reason}");
                }
            }
            ensure!(
                listed.len() == ids.len() || progress.elapsed() < LISTING_TIMEOUT,
                "the cloud has deleted a coordinator's machine while it booted: its web console \
                 says why, under {}",
                ids.join(" or ")
            );
            listed
                .iter()
                .filter(|one| one.is_stopped)
                .try_for_each(|one| self.cloud.start(one, new_type))?;
            self.scripts.keys.write_config(&listed, &self.fleet.network)?;
            let log_in = |id: &String| {
                let machine = listed.iter().find(|one| one.id == *id && !one.is_stopped);
                let machine =
                    machine.filter(|one| one.login_address(&self.fleet.network).is_some());
                self.scripts.keys.try_login(&machine.context("it has no address yet")?.name)
            };
            let Some((machine, cause)) = ids.iter().find_map(|id| Some((id, log_in(id).err()?)))
            else {
                return Ok(());
            };
            if progress.elapsed() >= BOOT_TIMEOUT {
                console::show(&*self.cloud, machine);
                bail!(
                    "cannot log in to the coordinator's machine {machine} within {} ({cause:#}): \
                     your network and --ssh-from must allow SSH to it, a private --subnet needs \
                     a VPN or a jump host in ~/.ssh/config, and an --image must run user-data",
                    format_duration(BOOT_TIMEOUT)
                );
            }
            match progress.elapsed() < USUAL_BOOT_TIME {
                true => progress.report("the coordinators to boot"),
                false => progress.report(format_args!("a login to {machine}: {cause:#}")),
            }
            cloud::pause();
        }
    }
}
