//! Amazon EC2, through the user's `aws` command in version 1 or 2.
//!
//! That command logs in, repeats throttled requests, and joins all pages of a list before it applies
//! `--query`. Lists are filtered by tag and never by id, because EC2 may not know a new id yet.

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use allhands_common::net::random;
use allhands_store::scratch::Directory;
use anyhow::{Context, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    Account, Cloud, Image, Lifetime, Machine, MachineType, Network, Order, Shortage, pause,
};
use crate::directory;

/// This differs from the playbooks' tag, so that neither deletes the other's machines.
const CLUSTER_TAG: &str = "allhands-up";
const NAME_TAG: &str = "allhands-name";
const ORIGIN_TAG: &str = "allhands-origin";
const TAG_LETTERS_MAX: usize = 256;

/// How long EC2 may deny that something exists which it has just created.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(120);
const UNKNOWN_ID_CODES: [&str; 2] = ["InvalidGroup.NotFound", "InvalidInstanceID.NotFound"];

/// EC2 takes 1,000, but recommends fewer.
const IDS_PER_REQUEST_MAX: usize = 200;

/// Parts of the messages with which `aws` reports a missing or expired login, in lower case.
const LOGIN_FAILURES: [&str; 6] =
    ["expired", "credentials", "sso token", "sso session", "invalidclienttokenid", "authfailure"];

pub(super) struct Aws {
    account: Account,
}

/// A failure of `aws`. The code is empty unless AWS itself has answered.
#[derive(Debug, thiserror::Error)]
#[error("{sentence}")]
struct Refusal {
    code: String,
    sentence: String,
}

impl Aws {
    pub(super) fn log_in(region: Option<&str>, profile: Option<&str>) -> anyhow::Result<Self> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let profile = variable("AWS_PROFILE").or_else(|| profile.map(str::to_owned));
        let mut aws = Self { account: Account { profile, ..Account::default() } };
        let named = region
            .map(str::to_owned)
            .or_else(|| ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(variable));
        aws.account.region = named.map_or_else(|| aws.configured_region(), Ok)?;
        (aws.account.id, aws.account.user) =
            aws.call("sts get-caller-identity", &[], "[Account, Arn]")?;
        Ok(aws)
    }

    fn configured_region(&self) -> anyhow::Result<String> {
        let output = self.run(&["configure", "get", "region"])?;
        // Status 1 only means that the setting is missing.
        ensure!(
            matches!(output.status.code(), Some(0 | 1)),
            Refusal::parse("configure get region", &output)
        );
        let region = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(
            !region.is_empty(),
            "no AWS region is chosen: give one, as in --region eu-central-1, or run `aws configure`"
        );
        Ok(region)
    }

    fn run(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new("aws");
        command.args(arguments).envs([("AWS_PAGER", ""), ("AWS_CLI_AUTO_PROMPT", "off")]);
        command.envs(self.account.profile.iter().map(|profile| ("AWS_PROFILE", profile)));
        command.output().map_err(|error| {
            anyhow!("cannot run `aws`: {error}; install the AWS command line, and log in with it")
        })
    }

    /// Returns the part of the response that the JMESPath `query` selects.
    fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        arguments: &[&str],
        query: &str,
    ) -> anyhow::Result<T> {
        let mut all: Vec<_> = operation.split(' ').collect();
        all.extend(arguments);
        all.extend(["--query", query, "--output", "json", "--region", &self.account.region]);
        all.extend(["--cli-connect-timeout", "15"]);
        let output = self.run(&all)?;
        ensure!(output.status.success(), Refusal::parse(operation, &output));
        let text: &[u8] =
            if output.stdout.trim_ascii().is_empty() { b"null" } else { &output.stdout };
        serde_json::from_slice(text)
            .with_context(|| format!("cannot understand the output of `aws {operation}`"))
    }

    fn change(&self, operation: &str, arguments: &[&str]) -> anyhow::Result<()> {
        self.call::<Value>(operation, arguments, "@").map(drop)
    }

    fn groups(&self, cluster: &str) -> anyhow::Result<Vec<String>> {
        let filter = ["--filters", &cluster_filter(cluster)];
        self.call("ec2 describe-security-groups", &filter, "SecurityGroups[].GroupId")
    }

    /// Canonical's account, which differs between AWS's partitions.
    fn ubuntu_owner(&self) -> &'static str {
        match &self.account.region {
            region if region.starts_with("us-gov-") => "513442679011",
            region if region.starts_with("cn-") => "837727238323",
            _ => "099720109477",
        }
    }

    fn explain_shortage(&self, order: &Order<'_>, error: anyhow::Error) -> anyhow::Error {
        let (spot, or_on_demand) = match order.lifetime {
            Lifetime::Spot => ("spot ", ", leave out --spot"),
            Lifetime::UntilDeleted | Lifetime::UntilPoweredOff => ("", ""),
        };
        let flag =
            if order.lifetime == Lifetime::UntilDeleted { "--coordinator-type" } else { "--type" };
        let code = code_of(&error);
        let what =
            format!("{} {spot}machines in {} ({code})", order.machine_type, self.account.region);
        match code {
            "VcpuLimitExceeded" | "InstanceLimitExceeded" | "MaxSpotInstanceCountExceeded" | "VolumeLimitExceeded" => Shortage::Quota(format!(
                "your AWS quota allows no more {what}: raise it under Service Quotas in AWS's \
                 console, or give a smaller {flag}"
            )).into(),
            "InsufficientInstanceCapacity" | "InsufficientFreeAddressesInSubnet" | "SpotMaxPriceTooLow" | "UnfulfillableCapacity" | "Unsupported" => Shortage::Capacity(format!(
                "AWS has no capacity for more {what}: give another {flag}{or_on_demand}, or try later"
            )).into(),
            _ => error,
        }
    }
}

impl Cloud for Aws {
    fn account(&self) -> &Account {
        &self.account
    }

    fn default_type(&self, arch: &str) -> &'static str {
        if arch == "aarch64" { "m6g.large" } else { "m6i.large" }
    }

    fn find_type(&self, name: &str) -> anyhow::Result<MachineType> {
        let query =
            "InstanceTypes[0].[ProcessorInfo.SupportedArchitectures, VCpuInfo.DefaultVCpus]";
        let (archs, cores): (Vec<String>, u32) =
            match self.call("ec2 describe-instance-types", &["--instance-types", name], query) {
                Err(error) if code_of(&error).starts_with("InvalidInstanceType") => bail!(
                    "AWS has no type {name} in {}: choose one that `aws ec2 \
                 describe-instance-type-offerings` lists",
                    self.account.region
                ),
                found => found?,
            };
        let arch = ["x86_64", "aarch64"]
            .into_iter()
            .find(|arch| archs.iter().any(|one| one == ec2_arch(arch)));
        let arch =
            arch.with_context(|| format!("{name} cannot run 64-bit Linux: give another type"))?;
        Ok(MachineType { name: name.to_owned(), arch: arch.to_owned(), cores })
    }

    fn find_image(&self, id: Option<&str>, arch: &str) -> anyhow::Result<Image> {
        let architecture = format!("Name=architecture,Values={}", ec2_arch(arch));
        let mut arguments = vec!["--filters", "Name=state,Values=available", &architecture];
        let ubuntu = "Name=name,Values=ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-*-server-*";
        match id {
            Some(id) => arguments.extend(["--image-ids", id]),
            None => arguments.extend([ubuntu, "--owners", self.ubuntu_owner()]),
        }
        let query = "sort_by(Images, &CreationDate)[-1].{id: ImageId, name: Name, root_device: \
                     RootDeviceName, disk_gib: max(BlockDeviceMappings[].Ebs.VolumeSize)}";
        self.call::<Option<Image>>("ec2 describe-images", &arguments, query)?.with_context(|| {
            let name = id.unwrap_or("of Ubuntu 24.04");
            format!(
                "AWS has no image {name} for {arch} in {}: give another --image",
                self.account.region
            )
        })
    }

    fn find_network(&self) -> anyhow::Result<Network> {
        let filter = ["--filters", "Name=default-for-az,Values=true"];
        let subnets: Vec<(String, String, String)> = self.call(
            "ec2 describe-subnets",
            &filter,
            "Subnets[].[VpcId, AvailabilityZone, SubnetId]",
        )?;
        let region = &self.account.region;
        let (id, ..) = subnets.first().cloned().with_context(|| {
            format!(
                "your AWS account has no default network in {region}: run `aws ec2 \
                 create-default-vpc --region {region}`, or give another --region"
            )
        })?;
        Ok(Network { id, subnets: subnets.into_iter().map(|(_, zone, id)| (zone, id)).collect() })
    }

    fn create_firewall(
        &self,
        cluster: &str,
        origin: &str,
        network: &Network,
    ) -> anyhow::Result<String> {
        let origin: String = origin.chars().take(TAG_LETTERS_MAX).collect();
        let tags = tag_specifications(
            &["security-group"],
            &[(CLUSTER_TAG, cluster), (ORIGIN_TAG, &origin)],
        );
        let arguments = [
            ["--group-name", &format!("{CLUSTER_TAG}-{cluster}")],
            ["--description", "SSH, and all traffic within a cluster of allhands up"],
            ["--vpc-id", &network.id],
            ["--tag-specifications", &tags],
        ];
        let group: String =
            match self.call("ec2 create-security-group", arguments.as_flattened(), "GroupId") {
                Err(error) if code_of(&error) == "InvalidGroup.Duplicate" => {
                    self.groups(cluster)?.pop().ok_or(error)?
                }
                created => created?,
            };
        let rules = json!([
            {"IpProtocol": "tcp", "FromPort": 22, "ToPort": 22, "IpRanges": [{"CidrIp": "0.0.0.0/0"}]},
            {"IpProtocol": "-1", "UserIdGroupPairs": [{"GroupId": group}]},
        ]);
        let arguments = ["--group-id", &group, "--ip-permissions", &rules.to_string()];
        match once_visible(|| self.change("ec2 authorize-security-group-ingress", &arguments)) {
            Err(error) if code_of(&error) != "InvalidPermission.Duplicate" => Err(error),
            Ok(()) | Err(_) => Ok(group),
        }
    }

    fn create(&self, order: &Order<'_>) -> anyhow::Result<Vec<Machine>> {
        // The script has secrets, and other users of this machine can read a command line.
        let scratch = Directory::temporary().context("cannot make a temporary directory")?;
        let script = scratch.path().join("user-data");
        directory::write_private(&script, order.boot_script.as_bytes())?;
        let mut interface = json!({
            "DeviceIndex": 0, "SubnetId": order.subnet, "Groups": [order.firewall],
            "AssociatePublicIpAddress": true, "DeleteOnTermination": true,
        });
        if let Some(address) = order.private_address {
            interface["PrivateIpAddress"] = address.into();
        }
        let disk = json!({"DeviceName": order.image.root_device, "Ebs": {
            "VolumeSize": order.disk_gib, "VolumeType": "gp3", "DeleteOnTermination": true,
        }});
        let title = format!("allhands {} {}", order.cluster, order.name);
        let tags = [(CLUSTER_TAG, order.cluster), (NAME_TAG, order.name), ("Name", &title)];
        let at_power_off =
            if order.lifetime == Lifetime::UntilDeleted { "stop" } else { "terminate" };
        let arguments = [
            ["--count", &format!("1:{}", order.count)],
            ["--instance-type", order.machine_type],
            ["--image-id", &order.image.id],
            ["--network-interfaces", &json!([interface]).to_string()],
            ["--block-device-mappings", &json!([disk]).to_string()],
            ["--tag-specifications", &tag_specifications(&["instance", "volume"], &tags)],
            ["--instance-initiated-shutdown-behavior", at_power_off],
            ["--metadata-options", "HttpTokens=required,HttpEndpoint=enabled"],
            ["--user-data", &format!("file://{}", script.display())],
            // With this, repeating a request whose response was lost creates nothing more.
            ["--client-token", &format!("{:032x}", u128::from_le_bytes(random::bytes()?))],
        ];
        let mut arguments = arguments.concat();
        if order.lifetime == Lifetime::Spot {
            // A persistent request would replace a machine that has ended itself.
            let once = "MarketType=spot,SpotOptions={SpotInstanceType=one-time}";
            arguments.extend(["--instance-market-options", once]);
        }
        once_visible(|| self.call("ec2 run-instances", &arguments, &machines_query()))
            .map_err(|error| self.explain_shortage(order, error))
    }

    fn clusters(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let filter = ["--filters", &format!("Name=tag-key,Values={CLUSTER_TAG}")];
        let query =
            format!("SecurityGroups[].[{}, {}]", tag_query(CLUSTER_TAG), tag_query(ORIGIN_TAG));
        let clusters: Vec<(String, String)> =
            self.call("ec2 describe-security-groups", &filter, &query)?;
        Ok(clusters.into_iter().collect())
    }

    fn machines(&self, cluster: &str) -> anyhow::Result<Vec<Machine>> {
        let states = "Name=instance-state-name,Values=pending,running,stopping,stopped";
        let arguments = ["--filters", &cluster_filter(cluster), states, "--page-size", "1000"];
        self.call(
            "ec2 describe-instances",
            &arguments,
            &format!("Reservations[].{}", machines_query()),
        )
    }

    fn start(&self, machine: &Machine) -> anyhow::Result<()> {
        self.change("ec2 start-instances", &["--instance-ids", &machine.id])
    }

    fn delete(&self, machines: &[Machine]) -> anyhow::Result<()> {
        machines.chunks(IDS_PER_REQUEST_MAX).try_for_each(|machines| {
            let mut arguments = vec!["--instance-ids"];
            arguments.extend(machines.iter().map(|machine| machine.id.as_str()));
            once_visible(|| self.change("ec2 terminate-instances", &arguments))
        })
    }

    fn delete_firewall(&self, cluster: &str) -> anyhow::Result<bool> {
        for group in self.groups(cluster)? {
            match self.change("ec2 delete-security-group", &["--group-id", &group]) {
                Err(error) if code_of(&error) == "DependencyViolation" => return Ok(false),
                Err(error) if code_of(&error) == "InvalidGroup.NotFound" => {}
                deleted => deleted?,
            }
        }
        Ok(true)
    }
}

impl Refusal {
    /// Reads `An error occurred (CODE) when calling the … operation: MESSAGE`, or any other text.
    fn parse(operation: &str, output: &Output) -> Self {
        let text = String::from_utf8_lossy(&output.stderr);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let code =
            text.split_once("An error occurred (").and_then(|(_, rest)| rest.split_once(')'));
        let code = code.map_or("", |(code, _)| code).to_owned();
        // The encoded part is a page of letters that only an administrator can decode.
        let text =
            text.split(" Encoded authorization").next().unwrap_or_default().trim_end_matches('.');
        let sentence = if code == "UnauthorizedOperation" {
            format!(
                "you may not run `aws {operation}` ({text}): ask the account's administrator to allow it"
            )
        } else if LOGIN_FAILURES.iter().any(|words| text.to_lowercase().contains(words)) {
            format!(
                "your AWS login is missing or has expired ({text}): run `aws sso login` or `aws configure`"
            )
        } else {
            format!("`aws {operation}` has failed ({}): {text}", output.status)
        };
        Self { code, sentence }
    }
}

fn code_of(error: &anyhow::Error) -> &str {
    error.downcast_ref::<Refusal>().map_or("", |refusal| &refusal.code)
}

/// Repeats a request while EC2 does not know a new id in it.
fn once_visible<T>(request: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + VISIBILITY_TIMEOUT;
    loop {
        match request() {
            Err(error)
                if UNKNOWN_ID_CODES.contains(&code_of(&error)) && Instant::now() < deadline =>
            {
                pause()
            }
            ended => return ended,
        }
    }
}

fn ec2_arch(arch: &str) -> &str {
    if arch == "aarch64" { "arm64" } else { arch }
}

fn cluster_filter(cluster: &str) -> String {
    format!("Name=tag:{CLUSTER_TAG},Values={cluster}")
}

/// Tags are part of the request that creates a resource, so that nothing ever exists without them.
fn tag_specifications(resources: &[&str], tags: &[(&str, &str)]) -> String {
    let tags: Value = tags.iter().map(|(key, value)| json!({"Key": key, "Value": value})).collect();
    Value::from_iter(resources.iter().map(|one| json!({"ResourceType": one, "Tags": tags})))
        .to_string()
}

fn tag_query(key: &str) -> String {
    format!("not_null(Tags[?Key=='{key}'].Value | [0], '')")
}

/// Selects the [`Machine`]s of a reservation.
fn machines_query() -> String {
    format!(
        "Instances[].{{id: InstanceId, name: {}, is_stopped: State.Name=='stopped', zone: \
         Placement.AvailabilityZone, private_address: PrivateIpAddress, public_address: \
         PublicIpAddress}}",
        tag_query(NAME_TAG)
    )
}
