//! Creates a cluster's directory, and copies the cluster's identities into Kubernetes Secrets.
//! `ca.key` is never stored in a Secret.
//!
//! ```text
//! DIR/…                  as `allhands init` makes it, with the chart's gateways in `ssh`
//! DIR/kubernetes.json    where the release is
//! DIR/worker-token       the standing token, with which each pod gets its own identity
//! DIR/secrets-stored     empty; it says that the cluster may have been founded
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use allhands_authority::TOKEN_ID_FILE;
use allhands_common::net::access::Role;
use allhands_common::net::host_port::{ADDRESSES_FILE, ADMIN_IDENTITY};
use allhands_common::net::identity::{Identity, IdentityError};
use allhands_common::net::join::JoinToken;
use allhands_common::net::tunnel::{GATEWAYS_FILE, Gateway};
use allhands_os::shell::quote_lossy;
use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::volume;
use crate::args::InitKubernetes;
use crate::directory::{self, PRIVATE_MODE};
use crate::init::{self, Issuer};
use crate::output;

const RELEASE_FILE: &str = "kubernetes.json";
const WORKER_TOKEN_FILE: &str = "worker-token";
const SECRETS_STORED_MARKER: &str = "secrets-stored";

/// The coordinators' port in the chart.
const COORDINATOR_PORT: u16 = 7100;

/// An installation of the chart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Release {
    name: String,
    context: String,
    namespace: String,
    coordinators: u32,
}

pub(super) fn init(command: &InitKubernetes) -> anyhow::Result<()> {
    let dir = &command.dir;
    let saved = (!init::is_missing_or_empty(dir)?).then(|| Release::load(dir)).transpose()?;
    let defaults =
        saved.clone().map_or_else(|| Release::defaults(command.context.as_deref()), Ok)?;
    let release = Release {
        name: command.release.clone().unwrap_or(defaults.name),
        context: command.context.clone().unwrap_or(defaults.context),
        namespace: command.namespace.clone().unwrap_or(defaults.namespace),
        coordinators: command.coordinators.unwrap_or(defaults.coordinators),
    };
    match saved {
        Some(saved) => ensure!(
            saved == release,
            "the flags differ from those in {}, which has {}: leave them out, or give a new \
             directory",
            dir.join(RELEASE_FILE).display(),
            saved.flags_that_differ(&release).join(" and ")
        ),
        None => create_cluster_dir(&release, dir, command.days)?,
    }
    let cluster = Issuer::load(dir, command.days)?.cluster_id();
    release.check_secrets_writable(&cluster)?;
    release.store_secrets(dir, &cluster)?;
    let Release { name, context, namespace, coordinators } = release;
    output::notice(format_args!(
        "The Secrets are stored. Keep {}/ca.key secret: anyone who has it controls the cluster. Start the cluster with:\n  \
         helm install {name} packaging/chart --kube-context {} --namespace {namespace} --set coordinators.count={coordinators} \
         --set image=IMAGE --wait\nFor programs and for `allhands status`:",
        dir.display(),
        quote_lossy(&context),
    ));
    output::print_line(output::export_command(&dir.canonicalize()?))
}

pub(super) fn renew(dir: &Path, days: u32) -> anyhow::Result<()> {
    let release = Release::load(dir)?;
    let issuer = Issuer::load(dir, days)?;
    release.check_secrets_writable(&issuer.cluster_id())?;
    let previous = Identity::load(&dir.join(init::coordinator_name(1)));
    for (role, name) in init::initial_identities(release.coordinators, 0) {
        issuer.reissue(role, &name)?;
    }
    release.store_secrets(dir, &issuer.cluster_id())?;
    let coordinators =
        format!("--selector={},app.kubernetes.io/component=coordinator", release.label_selector());
    // With a selector, `kubectl` succeeds even if the chart is not installed.
    release.kubectl(&["rollout", "restart", "statefulset", &coordinators], "")?;
    if let Err(IdentityError::Expired { .. }) = previous {
        // A rollout waits for each new pod, which cannot connect to the coordinators that remain.
        return output::print_line(format_args!(
            "the certificates are valid for {days} days. The old ones had expired, so restart all \
             pods: kubectl delete pods --context {} --namespace {} --selector {}",
            quote_lossy(&release.context),
            release.namespace,
            release.label_selector()
        ));
    }
    output::print_line(format_args!(
        "the certificates are valid for {days} days; the coordinators restart one at a time"
    ))
}

fn create_cluster_dir(release: &Release, dir: &Path, days: u32) -> anyhow::Result<()> {
    release.check_secrets_writable("new")?;
    directory::create(dir, PRIVATE_MODE)?;
    Issuer::create(dir, days)?.issue_missing(init::initial_identities(release.coordinators, 0))?;
    let Release { name, context, namespace, coordinators } = release;
    let addresses = (1..=*coordinators)
        .map(|n| format!("{name}-coordinator-{n}.{namespace}.svc:{COORDINATOR_PORT}"));
    init::write_addresses(dir, &addresses.collect::<Vec<_>>())?;
    let gateways = [1, 2].map(|n| {
        let command = format!(
            "kubectl --context {} -n {namespace} exec -i {name}-gateway-{n} -- allhands",
            quote_lossy(context)
        );
        format!("{}\n", Gateway { host: None, command })
    });
    directory::write_private(&dir.join(GATEWAYS_FILE), gateways.concat().as_bytes())?;
    directory::write_private(&dir.join(RELEASE_FILE), &serde_json::to_vec_pretty(release)?)
}

impl Release {
    /// Returns this release's flags, as `--flag value`, whose values differ in `other`.
    fn flags_that_differ(&self, other: &Self) -> Vec<String> {
        let other_flags = other.flags();
        self.flags().into_iter().filter(|flag| !other_flags.contains(flag)).collect()
    }

    fn flags(&self) -> [String; 4] {
        let Self { name, context, namespace, coordinators } = self;
        [
            format!("`--release {name}`"),
            format!("`--context {}`", quote_lossy(context)),
            format!("`--namespace {namespace}`"),
            format!("`--coordinators {coordinators}`"),
        ]
    }

    /// Returns the settings that apply if no flags are given. The context and namespace come from
    /// the user's kubeconfig.
    fn defaults(context: Option<&str>) -> anyhow::Result<Self> {
        let words = [
            "config",
            "view",
            "--minify",
            "--output=json",
            "--context",
            context.unwrap_or_default(),
        ];
        let config: Value =
            serde_json::from_str(&kubectl(&words, "")?).context("cannot read your kubeconfig")?;
        let current = &config["contexts"][0];
        Ok(Self {
            name: "allhands".into(),
            context: current["name"]
                .as_str()
                .context("your kubeconfig has no current context: give --context")?
                .into(),
            namespace: current["context"]["namespace"].as_str().unwrap_or("default").into(),
            coordinators: 3,
        })
    }

    fn load(dir: &Path) -> anyhow::Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&fs::read(dir.join(RELEASE_FILE))?)?);
        read().with_context(|| {
            format!(
                "cannot use {}, which `allhands kubernetes init` has not made: {RELEASE_FILE}",
                dir.display()
            )
        })
    }

    fn label_selector(&self) -> String {
        format!("app.kubernetes.io/name=allhands,app.kubernetes.io/instance={}", self.name)
    }

    /// Checks that Secrets can be written, and that no other cluster's Secrets would be
    /// overwritten.
    fn check_secrets_writable(&self, cluster: &str) -> anyhow::Result<()> {
        let Self { name, namespace, .. } = self;
        let selector = self.label_selector();
        let others = format!("--selector={selector},allhands/cluster!={cluster}");
        ensure!(
            self.kubectl(&["get", "secrets", "--output=name", &others], "")?.trim().is_empty(),
            "the namespace {namespace} has the Secrets of another cluster named {name}: choose another --release, or remove that \
             cluster with `kubectl delete secrets,pvc --namespace {namespace} --selector {selector}`"
        );
        let trial = self.secret_manifest("volumes", cluster, BTreeMap::new()).to_string();
        self.kubectl(&["apply", "--server-side", "--dry-run=server", "--filename=-"], &trial)
            .map(drop)
    }

    fn store_secrets(&self, dir: &Path, cluster: &str) -> anyhow::Result<()> {
        let read =
            |path: &Path| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
        let file = dir.join(WORKER_TOKEN_FILE);
        if !file.exists() {
            let token = JoinToken::generate(&Identity::load(&dir.join(ADMIN_IDENTITY))?)?;
            directory::write_private(&file, format!("{token}\n").as_bytes())?;
        }
        let token = String::from_utf8_lossy(&read(&file)?).trim().parse::<JoinToken>();
        let token = token.with_context(|| format!("{} is damaged", file.display()))?;
        if dir.join(SECRETS_STORED_MARKER).exists() {
            self.restore_volume_record(cluster)?;
        }
        let worker = [("worker.toml".into(), format!("token = \"{token}\"\n").into())];
        let mut secrets = vec![
            self.secret_manifest("volumes", cluster, BTreeMap::new()),
            self.secret_manifest("worker", cluster, worker.into()),
        ];
        for (role, name) in init::initial_identities(self.coordinators, 0) {
            let mut files = BTreeMap::from([match role {
                Role::Coordinator => (TOKEN_ID_FILE.to_owned(), token.id().to_string().into()),
                _ => (ADDRESSES_FILE.to_owned(), read(&dir.join(ADDRESSES_FILE))?),
            }]);
            let directory = dir.join(&name);
            for file in fs::read_dir(&directory)
                .with_context(|| format!("cannot read {}", directory.display()))?
            {
                let file = file?;
                files.insert(file.file_name().to_string_lossy().into_owned(), read(&file.path())?);
            }
            secrets.push(self.secret_manifest(&name, cluster, files));
        }
        // Server-side apply keeps `kubectl` from copying the keys into an annotation.
        let secrets: String = secrets.iter().map(|secret| format!("{secret}\n")).collect();
        self.kubectl(&["apply", "--server-side", "--force-conflicts", "--filename=-"], &secrets)?;
        directory::write_private(&dir.join(SECRETS_STORED_MARKER), b"")
    }

    /// Recreates the Secret that [records each coordinator's first volume](volume), if that Secret
    /// is missing. The new record matches no volume, so no coordinator can bootstrap a second
    /// cluster.
    fn restore_volume_record(&self, cluster: &str) -> anyhow::Result<()> {
        let name = format!("secret/{}-volumes", self.name);
        if !self.kubectl(&["get", &name, "--ignore-not-found", "--output=name"], "")?.is_empty() {
            return Ok(());
        }
        let mut record = self.secret_manifest("volumes", cluster, BTreeMap::new());
        record["metadata"]["annotations"] = (1..=self.coordinators)
            .map(|n| (volume::annotation_key(&init::coordinator_name(n)), "lost"))
            .collect();
        // Use `create`: after an `apply`, the next `apply` would remove the annotations.
        self.kubectl(&["create", "--filename=-"], &record.to_string())?;
        output::notice(
            "This cluster's Secrets were gone, so its coordinators start only if their volumes still have their data. \
             For a new cluster, give `allhands kubernetes init` a new directory.",
        );
        Ok(())
    }

    fn secret_manifest(
        &self,
        part: &str,
        cluster: &str,
        files: BTreeMap<String, Vec<u8>>,
    ) -> Value {
        let labels = json!({"app.kubernetes.io/name": "allhands", "app.kubernetes.io/instance": self.name, "allhands/cluster": cluster});
        let metadata = json!({"name": format!("{}-{part}", self.name), "labels": labels});
        let data: Value =
            files.into_iter().map(|(name, bytes)| (name, BASE64_STANDARD.encode(bytes))).collect();
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
    }

    fn kubectl(&self, words: &[&str], input: &str) -> anyhow::Result<String> {
        kubectl(
            &[words, &["--context", &self.context, "--namespace", &self.namespace]].concat(),
            input,
        )
    }
}

fn kubectl(words: &[&str], input: &str) -> anyhow::Result<String> {
    let mut command = Command::new("kubectl");
    // Standard error is inherited, because `kubectl` may prompt for a login there.
    command.args(words).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = command.spawn().context("cannot run kubectl, which must be installed")?;
    // The write fails if `kubectl` exits early, and its exit status reports that.
    _ = process.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = process.wait_with_output()?;
    ensure!(output.status.success(), "`kubectl {}` has failed; its own message is above", words[0]);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
