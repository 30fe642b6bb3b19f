//! `allhands init`: creates a new cluster's authority and identities, or adds identities to an
//! existing one.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allhands_authority::Authority;
use allhands_authority::ISSUER_FILES;
use allhands_common::id::ClusterId;
use allhands_common::net::access::Role;
use allhands_common::net::host_port::{ADDRESSES_FILE, ADMIN_IDENTITY, CLIENT_IDENTITY};
use allhands_common::net::identity::Identity;
use allhands_common::net::random;
use allhands_common::net::validity::Validity;
use anyhow::{Context, ensure};
use serde::Serialize;

use crate::args::InitArgs;
use crate::{directory, output};

pub(crate) fn run(command: &InitArgs) -> anyhow::Result<()> {
    let made =
        if command.add.is_empty() { create_cluster(command)? } else { add_identities(command)? };
    output::print(&made, command.json)
}

/// The output of `allhands init`.
#[derive(Debug, Serialize)]
struct InitReport {
    cluster: String,
    dir: PathBuf,
    addresses: Vec<String>,
    identities: Vec<IdentityView>,
    /// The directory that holds a newly created issuer (an intermediate certificate authority). The
    /// user must still copy the issuer's files to the coordinators.
    issuer: Option<PathBuf>,
    /// Whether a new cluster was created, as opposed to identities being added to an existing one.
    #[serde(skip)]
    is_new: bool,
}

#[derive(Debug, Serialize)]
struct IdentityView {
    #[serde(serialize_with = "as_word")]
    role: Role,
    name: String,
    path: PathBuf,
}

fn as_word<S: serde::Serializer>(role: &Role, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(role.as_str())
}

fn create_cluster(command: &InitArgs) -> anyhow::Result<InitReport> {
    let dir = &command.dir;
    ensure!(
        is_missing_or_empty(dir)?,
        "{} is not empty, and nothing is ever overwritten: give a new directory. To add an \
         identity to an existing cluster, use --add ROLE:NAME",
        dir.display()
    );
    let distinct: BTreeSet<&String> = command.at.iter().collect();
    ensure!(distinct.len() == command.at.len(), "--at names an address twice");
    let coordinators = match u32::try_from(command.at.len())? {
        0 => command.coordinators,
        given @ (1 | 3 | 5) => given,
        given => anyhow::bail!("--at names {given} coordinators: a cluster has 1, 3 or 5"),
    };
    let issuer = Issuer::create(dir, command.days)?;
    if !command.at.is_empty() {
        write_addresses(dir, &command.at)?;
    }
    let mut identities = Vec::new();
    for (role, name) in initial_identities(coordinators, command.workers) {
        identities.push(issuer.issue(role, name)?);
    }
    Ok(InitReport {
        cluster: issuer.cluster_id(),
        dir: dir.clone(),
        addresses: command.at.clone(),
        identities,
        issuer: None,
        is_new: true,
    })
}

fn add_identities(command: &InitArgs) -> anyhow::Result<InitReport> {
    let issuer = Issuer::load(&command.dir, command.days)?;
    let mut identities = Vec::new();
    let is_issuer = |text: &&String| *text == ISSUER_KEYWORD;
    let delegated =
        command.add.iter().find(is_issuer).map(|_| issuer.create_intermediate()).transpose()?;
    for text in command.add.iter().filter(|text| !is_issuer(text)) {
        let (role, name) = text
            .split_once(':')
            .with_context(|| format!("--add {text}: expected ROLE:NAME, as in worker:rack-7"))?;
        identities.push(issuer.issue(role.parse()?, name.to_owned())?);
    }
    Ok(InitReport {
        cluster: issuer.cluster_id(),
        dir: command.dir.clone(),
        addresses: Vec::new(),
        identities,
        issuer: delegated.map(|()| command.dir.clone()),
        is_new: false,
    })
}

/// The `--add` value that creates the issuer, the intermediate authority with which coordinators
/// sign certificates for holders of join tokens.
const ISSUER_KEYWORD: &str = "issuer";

/// The identities of a new cluster.
pub(crate) fn initial_identities(coordinators: u32, workers: u32) -> Vec<(Role, String)> {
    let coordinators = (1..=coordinators).map(|n| (Role::Coordinator, coordinator_name(n)));
    let workers = (1..=workers).map(|n| (Role::Worker, worker_name(n)));
    let people =
        [(Role::Client, CLIENT_IDENTITY.to_owned()), (Role::Admin, ADMIN_IDENTITY.to_owned())];
    coordinators.chain(workers).chain(people).collect()
}

/// The name in the certificate of the `number`-th coordinator.
pub(crate) fn coordinator_name(number: u32) -> String {
    format!("coordinator-{number}")
}

/// The default name of the `number`-th worker.
pub(crate) fn worker_name(number: u32) -> String {
    format!("worker-{number}")
}

/// Whether `dir` does not exist, or is an empty directory.
pub(crate) fn is_missing_or_empty(dir: &Path) -> anyhow::Result<bool> {
    match std::fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", dir.display())),
    }
}

/// Writes the file that tells programs and commands where the coordinators are.
pub(crate) fn write_addresses(dir: &Path, addresses: &[String]) -> anyhow::Result<()> {
    let file = dir.join(ADDRESSES_FILE);
    std::fs::write(&file, format!("{}\n", addresses.join(",")))
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Issues identities from a cluster's certificate authority into the cluster's directory.
pub(crate) struct Issuer<'a> {
    authority: Authority,
    dir: &'a Path,
    validity: Validity,
}

impl<'a> Issuer<'a> {
    pub(crate) fn create(dir: &'a Path, days: u32) -> anyhow::Result<Self> {
        let cluster =
            ClusterId(random::bytes().context("cannot get random bytes from the system")?);
        let authority = Authority::create(cluster)?;
        authority.save(dir)?;
        let issuer = Self { authority, dir, validity: validity_from_now(days) };
        issuer.create_intermediate()?;
        Ok(issuer)
    }

    pub(crate) fn load(dir: &'a Path, days: u32) -> anyhow::Result<Self> {
        Ok(Self { authority: Authority::load(dir)?, dir, validity: validity_from_now(days) })
    }

    pub(crate) fn cluster_id(&self) -> String {
        self.authority.cluster().to_string()
    }

    fn issue(&self, role: Role, name: String) -> anyhow::Result<IdentityView> {
        let path = self.dir.join(&name);
        ensure!(
            !path.exists(),
            "{} already exists, and nothing is ever overwritten: move it away, or choose another \
             name",
            path.display()
        );
        let files = self.authority.issue(role, &name, self.validity, path.clone())?;
        files.save().with_context(|| format!("cannot write {}", path.display()))?;
        if role == Role::Coordinator {
            self.install_intermediate(&path)?;
        }
        Ok(IdentityView { role, name, path })
    }

    /// Gives an identity a new certificate and key.
    pub(crate) fn reissue(&self, role: Role, name: &str) -> anyhow::Result<()> {
        let files = self.authority.issue(role, name, self.validity, self.dir.join(name))?;
        directory::write_private(&files.directory.join("key.pem"), &files.key_pem)?;
        directory::write_private(&files.directory.join("cert.pem"), &files.cert_pem)
    }

    /// Creates the intermediate authority that certifies nodes joining with a token, and copies it
    /// into each coordinator's identity directory under `self.dir`.
    fn create_intermediate(&self) -> anyhow::Result<()> {
        self.authority.create_intermediate()?.save(self.dir)?;
        for entry in std::fs::read_dir(self.dir)? {
            let path = entry?.path();
            if Identity::load(&path).is_ok_and(|one| one.subject().role == Role::Coordinator) {
                self.install_intermediate(&path)?;
            }
        }
        Ok(())
    }

    /// Copies the intermediate authority's files, if they exist, into a coordinator's identity
    /// directory.
    fn install_intermediate(&self, coordinator: &Path) -> anyhow::Result<()> {
        for file in ISSUER_FILES.map(|name| self.dir.join(name)).iter().filter(|one| one.exists()) {
            let to = coordinator.join(file.file_name().unwrap_or_default());
            if !to.exists() {
                let unwritten = || format!("cannot write {}", to.display());
                std::fs::copy(file, &to).with_context(unwritten)?;
            }
        }
        Ok(())
    }

    /// Issues each identity in `names` that does not exist yet. Also creates the intermediate
    /// authority if there is none.
    pub(crate) fn issue_missing(&self, names: Vec<(Role, String)>) -> anyhow::Result<()> {
        if !ISSUER_FILES.iter().any(|name| self.dir.join(name).exists()) {
            self.create_intermediate()?;
        }
        for (role, name) in names {
            if !self.dir.join(&name).exists() {
                self.issue(role, name)?;
            }
        }
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
fn validity_from_now(days: u32) -> Validity {
    Validity::for_days(SystemTime::now(), days)
}

impl InitReport {
    fn identities_with_role(&self, role: Role) -> impl Iterator<Item = &IdentityView> {
        self.identities.iter().filter(move |identity| identity.role == role)
    }

    /// HOST:PORT of each coordinator, or placeholders if none were given.
    fn addresses(&self) -> Vec<String> {
        if self.addresses.is_empty() {
            self.identities_with_role(Role::Coordinator)
                .enumerate()
                .map(|(n, _)| format!("HOST{}:7100", n + 1))
                .collect()
        } else {
            self.addresses.clone()
        }
    }
}

impl Display for InitReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = self.dir.display();
        if let Some(directory) = &self.issuer {
            writeln!(
                f,
                "{}/issuer.pem, issuer.key  copy both into the folder of each coordinator's \
                 identity, and restart the coordinators",
                directory.display()
            )?;
        }
        if !self.is_new {
            return self.identities.iter().try_for_each(|identity| {
                writeln!(
                    f,
                    "{}  copy it to the machine of {} {}",
                    identity.path.display(),
                    identity.role,
                    identity.name
                )
            });
        }
        let addresses = self.addresses();
        let members: Vec<String> =
            addresses.iter().enumerate().map(|(n, at)| format!("{}={at}", n + 1)).collect();
        let members = members.join(",");
        let all = addresses.join(",");
        writeln!(f, "cluster {} in {dir}\n", self.cluster)?;
        writeln!(f, "Copy each folder, as a whole, to its machine, and start there:")?;
        for (number, (identity, at)) in
            self.identities_with_role(Role::Coordinator).zip(&addresses).enumerate()
        {
            let (host, port) = at.rsplit_once(':').unwrap_or((at, "7100"));
            let any = if host.starts_with('[') { "[::]" } else { "0.0.0.0" };
            writeln!(f, "  {}", identity.path.display())?;
            writeln!(
                f,
                "    allhands coordinator --id {} --identity {} --listen {any}:{port} --dir DATA \
                 --members {members}",
                number + 1,
                identity.name
            )?;
        }
        for identity in self.identities_with_role(Role::Worker) {
            writeln!(f, "  {}", identity.path.display())?;
            writeln!(
                f,
                "    allhands worker --coordinators {all} --identity {} --dir DATA",
                identity.name
            )?;
        }
        writeln!(f, "\nFor programs, and for `allhands status` and other commands:")?;
        if self.addresses.is_empty() {
            writeln!(f, "  echo {all} > {dir}/{ADDRESSES_FILE}")?;
        }
        writeln!(f, "  {}", output::export_command(&self.dir))?;
        writeln!(
            f,
            "  (programs need the file `{ADDRESSES_FILE}` and the folder `{CLIENT_IDENTITY}` from that directory; operators also need `{ADMIN_IDENTITY}`)"
        )?;
        writeln!(
            f,
            "\nOnce the cluster runs, `allhands token create` prints the command that joins \
             another machine."
        )?;
        writeln!(
            f,
            "\nKeep {dir}/ca.key secret, and off the cluster's machines: anyone who has it controls the cluster."
        )
    }
}
