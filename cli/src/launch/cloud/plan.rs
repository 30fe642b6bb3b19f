//! Turns the flags of `allhands up`, and those of last time, into a [`Fleet`].

use anyhow::ensure;

use super::boot::read_setup;
use super::fleet::{Fleet, anywhere};
use super::{Cloud, Image, MachineType, Network};
use crate::args::{CloudArgs, Provider, UpArgs};

const DEFAULT_DISK_GIB: u32 = 50;

/// How many workers a fleet has, and how they are paid for.
struct WorkerCounts {
    workers: u32,
    spot: bool,
    /// See [`Fleet::on_demand`].
    on_demand: u32,
}

impl Fleet {
    /// Applies the flags of `command` to the fleet of last time, or to the defaults. `archs` are
    /// the processors for which there is a build. Changes nothing in the cloud.
    pub(crate) fn plan(
        cloud: &dyn Cloud,
        provider: Provider,
        cluster: &str,
        command: &UpArgs,
        before: Option<&Self>,
        archs: &[&str],
    ) -> anyhow::Result<Self> {
        let flags = &command.cloud;
        let (worker_type, other_worker_types) = plan_worker_types(cloud, flags, before, archs)?;
        let coordinator_type = plan_coordinator_type(cloud, flags, before, &worker_type)?;
        let coordinators = plan_coordinator_count(command.coordinators, before)?;
        let network = plan_network(cloud, &flags.subnets, before)?;

        let setup = match &flags.setup {
            Some(path) => Some(read_setup(path)?),
            None => before.and_then(|before| before.setup.clone()),
        };
        // The default image changes over time, so it is looked up only for a new cluster.
        let image = match (flags.image.as_deref(), before) {
            (None, Some(before)) => before.image.clone(),
            (id, _) => cloud.find_image(id, &worker_type.arch)?,
        };
        let gpu_image =
            plan_gpu_image(cloud, flags, before, &image, &worker_type, &other_worker_types)?;

        let WorkerCounts { workers, spot, on_demand } = plan_worker_counts(flags, before)?;
        let disk_gib =
            flags.disk_gib.or_else(|| Some(before?.disk_gib)).unwrap_or(DEFAULT_DISK_GIB);
        let instance_profile =
            flags.instance_profile.clone().or_else(|| before?.instance_profile.clone());

        let fleet = Self {
            provider,
            account: cloud.account().clone(),
            cluster: cluster.to_owned(),
            coordinators,
            coordinator_type,
            workers,
            on_demand,
            worker_type,
            other_worker_types,
            worker_flags: given(&command.worker_flags)
                .or_else(|| Some(before?.worker_flags.clone()))
                .unwrap_or_default(),
            spot,
            disk_gib: disk_gib.max(image.disk_gib),
            image,
            gpu_image,
            coordinator_disk_gib: flags
                .coordinator_disk_gib
                .or_else(|| before?.coordinator_disk_gib),
            disk_speed: flags.disk_speed.or_else(|| before?.disk_speed),
            // A flag that is left out keeps its value, so an empty one is the way to undo these.
            instance_profile: instance_profile.filter(|name| !name.is_empty()),
            setup: setup.filter(|text| !text.is_empty()),
            tags: given(&flags.tags).or_else(|| Some(before?.tags.clone())).unwrap_or_default(),
            network,
            ssh_from: given(&flags.ssh_from)
                .or_else(|| Some(before?.ssh_from.clone()))
                .unwrap_or_else(anywhere),
            firewall: before.and_then(|before| before.firewall.clone()),
            has_new_ssh_from: !flags.ssh_from.is_empty()
                || before.is_some_and(|before| before.has_new_ssh_from),
            zone: before.and_then(|before| before.zone.clone()),
        };

        check_subnets(&fleet)?;
        Ok(fleet)
    }
}

/// The values of a repeatable flag, unless it was left out.
fn given<T: Clone, All: FromIterator<T>>(values: &[T]) -> Option<All> {
    (!values.is_empty()).then(|| values.iter().cloned().collect())
}

/// Returns the first type, and the others.
fn plan_worker_types(
    cloud: &dyn Cloud,
    flags: &CloudArgs,
    before: Option<&Fleet>,
    archs: &[&str],
) -> anyhow::Result<(MachineType, Vec<MachineType>)> {
    let own_type = cloud.default_type(std::env::consts::ARCH);
    let (first, others) = match (flags.worker_types.as_slice(), before) {
        ([], Some(before)) => (before.worker_type.clone(), before.other_worker_types.clone()),
        ([], None) => (cloud.find_type(own_type)?, Vec::new()),
        ([first, others @ ..], _) => (
            cloud.find_type(first)?,
            others.iter().map(|name| cloud.find_type(name)).collect::<Result<_, _>>()?,
        ),
    };
    let MachineType { name, arch, .. } = &first;
    ensure!(
        archs.contains(&arch.as_str()),
        "{name} has an {arch} processor, for which this command is not built: give a --type such \
         as {own_type}, or a release for {arch} as --archive"
    );
    ensure!(
        before.is_none_or(|before| before.worker_type.arch == *arch),
        "cannot change the cluster's processor to the {arch} of {name}: run `allhands down` first"
    );
    let traits = |one: &MachineType| (one.arch.clone(), one.gpu_count(), one.has_nvidia_gpus());
    for other in &others {
        ensure!(
            traits(other) == traits(&first),
            "{name} and {} differ in their processors or GPUs: give --type only types that can \
             replace each other",
            other.name
        );
    }
    Ok((first, others))
}

fn plan_coordinator_type(
    cloud: &dyn Cloud,
    flags: &CloudArgs,
    before: Option<&Fleet>,
    worker_type: &MachineType,
) -> anyhow::Result<MachineType> {
    let usual = cloud.default_type(&worker_type.arch);
    let chosen = match (&flags.coordinator_type, before) {
        (Some(name), _) => cloud.find_type(name)?,
        (None, Some(before)) => before.coordinator_type.clone(),
        // An account on the free plan may not have the usual type, and all of its own are small.
        (None, None) if worker_type.is_free || worker_type.name == usual => worker_type.clone(),
        (None, None) => cloud.find_type(usual)?,
    };
    ensure!(
        chosen.arch == worker_type.arch,
        "{} and {} have different processors: give a --coordinator-type such as {usual}",
        chosen.name,
        worker_type.name
    );
    Ok(chosen)
}

fn plan_coordinator_count(asked: Option<u32>, before: Option<&Fleet>) -> anyhow::Result<u32> {
    let coordinators = before.map(|before| before.coordinators).or(asked).unwrap_or(1);
    ensure!(
        asked.is_none_or(|asked| asked == coordinators),
        "cannot change the number of coordinators, which is {coordinators}: run `allhands down` \
         first"
    );
    Ok(coordinators)
}

fn plan_network(
    cloud: &dyn Cloud,
    subnets: &[String],
    before: Option<&Fleet>,
) -> anyhow::Result<Network> {
    let Some(Fleet { network, .. }) = before else { return cloud.find_network(subnets) };
    ensure!(
        subnets.is_empty() || cloud.find_network(subnets)?.subnets == network.subnets,
        "cannot change the cluster's subnets: run `allhands down` first"
    );
    Ok(network.clone())
}

/// The image with drivers that takes the place of `image` on workers, if they need one.
fn plan_gpu_image(
    cloud: &dyn Cloud,
    flags: &CloudArgs,
    before: Option<&Fleet>,
    image: &Image,
    worker_type: &MachineType,
    other_worker_types: &[MachineType],
) -> anyhow::Result<Option<Image>> {
    // An image that the user has chosen is not replaced.
    if flags.image.is_some() {
        return Ok(None);
    }
    if let Some(before) = before
        && flags.worker_types.is_empty()
    {
        return Ok(before.gpu_image.clone());
    }

    // One image serves all types, but each must be checked.
    for other in other_worker_types {
        cloud.find_gpu_image(image, other)?;
    }
    cloud.find_gpu_image(image, worker_type)
}

fn plan_worker_counts(flags: &CloudArgs, before: Option<&Fleet>) -> anyhow::Result<WorkerCounts> {
    let workers = flags.workers.or_else(|| Some(before?.workers)).unwrap_or(1);
    // `--spot` has no opposite: `--cloud` without it undoes it.
    let spot = flags.spot || flags.provider.is_none() && before.is_some_and(|before| before.spot);

    if let Some(count @ 1..) = flags.on_demand {
        ensure!(
            spot,
            "without --spot, all workers are on demand: add --spot, or leave out --on-demand"
        );
        ensure!(
            count <= workers,
            "--on-demand {count} is part of --workers, which is {workers}: raise that"
        );
    }

    // The number of last time is cut to fit, or it would forbid fewer workers, or no spot machines.
    let wanted = flags.on_demand.or_else(|| Some(before?.on_demand)).unwrap_or(0);
    let on_demand = if spot { wanted.min(workers) } else { 0 };
    Ok(WorkerCounts { workers, spot, on_demand })
}

/// Checks that each type of machine can be had in some subnet, before any machine is paid for.
fn check_subnets(fleet: &Fleet) -> anyhow::Result<()> {
    for machine_type in fleet.worker_types().into_iter().chain([&fleet.coordinator_type]) {
        ensure!(
            !fleet.subnets(machine_type).is_empty(),
            "AWS offers {} only in {}, where the cluster has no subnet: give another type, or a \
             --subnet there",
            machine_type.name,
            machine_type.zones.as_deref().unwrap_or_default().join(", ")
        );
    }
    Ok(())
}
