//! Tells the user what `up --cloud` is about to create, and what that costs.

use std::collections::BTreeSet;

use allhands_os::glibc;

use super::workers::is_worker;
use super::{Launch, Lot};
use crate::launch::cloud::fleet::Fleet;
use crate::launch::cloud::{Lifetime, Machine};
use crate::launch::up::{counted, map_concurrently};
use crate::output::notice;

impl Launch {
    pub(super) fn describe(&self, existing: &[Machine], missing: &[Lot<'_>], is_dry_run: bool) {
        let Fleet { account, network, ssh_from, image, gpu_image, .. } = &self.fleet;
        let (create, start) =
            if is_dry_run { ("would create", "would start") } else { ("creating", "starting") };
        notice(format_args!("account {} in {}:", account.id, account.region));
        if self.fleet.firewall.is_none() {
            let ssh_from = ssh_from.join(", ");
            notice(format_args!(
                "  {create} a firewall in {} that admits only SSH, from {ssh_from}",
                network.id
            ));
        }
        if let stopped @ 1.. = existing.iter().filter(|machine| machine.is_stopped).count() {
            notice(format_args!("  {start} {}", counted(stopped as u64, "stopped machine")));
        }
        if missing.is_empty() {
            let workers = existing.iter().filter(|machine| is_worker(machine)).count();
            return notice(format_args!(
                "  no machine is missing; keeping {}",
                counted(workers as u64, "worker")
            ));
        }
        let cloud = &*self.cloud;
        let prices = map_concurrently(missing.iter().collect(), |lot| {
            cloud.price(&lot.machine_type.name, lot.lifetime, network)
        });
        for (lot, price) in missing.iter().zip(&prices) {
            let price = price.map(|price| format!(", at ${price:.4} an hour")).unwrap_or_default();
            notice(format_args!("  {create} {}{price}", self.describe_lot(lot)));
        }
        notice(format_args!("  from the image {} ({})", image.id, image.name));
        if let Some(image) = gpu_image {
            notice(format_args!("  and for workers {} ({})", image.id, image.name));
        }
        if network.is_private {
            notice(
                "  without public addresses, so your SSH configuration must lead to the subnet \
                 (or have a public subnet assign them: `aws ec2 modify-subnet-attribute \
                 --subnet-id ID --map-public-ip-on-launch`)",
            );
        }
        let costs =
            missing.iter().zip(prices).map(|(lot, price)| Some(price? * f64::from(lot.count)));
        if let Some(total) = costs.sum::<Option<f64>>() {
            notice(format_args!(
                "  together ${total:.2} an hour at today's prices, without disks, addresses and \
                 traffic"
            ));
        }
        self.warn_of_throttling(missing);
        self.warn_of_an_older_glibc();
    }

    fn warn_of_throttling(&self, missing: &[Lot<'_>]) {
        // Any of the workers' types may stand in for one that is sold out.
        let types = missing.iter().flat_map(|lot| match lot.lifetime {
            Lifetime::UntilDeleted => vec![lot.machine_type],
            Lifetime::UntilPoweredOff | Lifetime::Spot => self.fleet.worker_types(),
        });
        let names = types.map(|one| one.name.as_str()).filter(|name| self.cloud.is_throttled(name));
        for name in BTreeSet::from_iter(names) {
            notice(format_args!(
                "warning: a busy {name} gets only a fraction of its cores' time, since more would \
                 cost extra: for real work, give a type that is not burstable"
            ));
        }
    }

    fn describe_lot(&self, &Lot { lifetime, machine_type, count }: &Lot<'_>) -> String {
        let noun = match lifetime {
            Lifetime::UntilDeleted => "coordinator",
            Lifetime::UntilPoweredOff => "worker",
            Lifetime::Spot => "spot worker",
        };
        let gpus = match machine_type.gpu_count() {
            0 => String::new(),
            count => format!(", {}", counted(count.into(), "GPU")),
        };
        format!(
            "{} of type {}, with {}{gpus} and a disk of {} GiB",
            counted(count.into(), noun),
            machine_type.name,
            counted(machine_type.cores.into(), "core"),
            self.fleet.order(lifetime).disk_gib
        )
    }

    /// Otherwise the user would learn of it only from workers that are already paid for.
    fn warn_of_an_older_glibc(&self) {
        let theirs = self.cloud.glibc(self.fleet.order(Lifetime::UntilPoweredOff).image);
        if let Some((theirs, own)) = theirs.zip(glibc::installed_version())
            && theirs < own
        {
            notice(format_args!(
                "warning: the workers have glibc {}.{} and this machine {}.{}, so they may \
                 refuse a Rust program that was built here: if so, build it in a container of an \
                 older system, or give a newer --image",
                theirs.0, theirs.1, own.0, own.1
            ));
        }
    }
}
