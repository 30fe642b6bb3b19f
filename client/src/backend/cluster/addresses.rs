//! Reads where a cluster is, from `ALLHANDS_CLUSTER` or from a list of addresses.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use allhands_calls::error::{Error, ErrorKind, Result};
use allhands_common::chain::chain;
use allhands_common::net::host_port::{self, ADDRESSES_FILE, HostPort};
use allhands_variables::ALLHANDS_IDENTITY;

pub(super) fn identity_from_env() -> Option<PathBuf> {
    std::env::var_os(ALLHANDS_IDENTITY).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Reads the addresses and the identity from the values of `ALLHANDS_CLUSTER` and
/// `ALLHANDS_IDENTITY`. Returns `None` for an embedded cluster.
pub(super) fn parse_cluster_variables(
    cluster: Option<OsString>,
    identity: Option<PathBuf>,
) -> Result<Option<(String, PathBuf)>> {
    let wrong = |cause: String| Error::new(ErrorKind::Environment { cause });
    let Some(value) = cluster else {
        return Ok(None);
    };
    let directory = Path::new(&value);
    if !directory.is_dir() {
        let value = value.to_str().ok_or_else(|| {
            wrong(format!("{} is neither a directory nor a list of addresses", directory.display()))
        })?;
        if value.trim().is_empty() {
            return Err(wrong(
                "its value is empty: unset the variable to run on this machine".into(),
            ));
        }
        let is_list = !value.contains('/') && value.split(',').all(|place| place.contains(':'));
        if !is_list && host_port::parse_exec_command(value).is_none() {
            let expected = "neither a directory nor a list of HOST:PORT: run `allhands up`, or \
                         unset the variable to run on this machine";
            return Err(wrong(format!("{value} is {expected}")));
        }
        let identity = identity.ok_or_else(|| {
            wrong(format!(
                "{ALLHANDS_IDENTITY} is not set: set it to the directory with the client's \
                 certificate and key"
            ))
        })?;
        return Ok(Some((value.to_owned(), identity)));
    }
    let file = directory.join(ADDRESSES_FILE);
    let addresses = std::fs::read_to_string(&file).map_err(|error| {
        wrong(format!(
            "this program cannot read {}: {error}; set the variable to a directory that \
             `allhands init` has created",
            file.display()
        ))
    })?;
    if addresses.trim().is_empty() {
        return Err(wrong(format!(
            "{} is empty: it must list the coordinators' addresses, as written by `allhands \
             init`",
            file.display()
        )));
    }
    let identity = identity.unwrap_or_else(|| host_port::client_identity_path(directory));
    Ok(Some((addresses.trim().to_owned(), identity)))
}

/// Parses a list of addresses, and resolves the host names. With gateways, the names stay
/// unresolved, because a gateway may resolve them.
pub(super) fn resolve_addresses(list: &str, has_gateways: bool) -> Result<Vec<HostPort>> {
    let addresses = if has_gateways { host_port::parse(list) } else { host_port::resolve(list) };
    addresses.map_err(|error| {
        Error::new(ErrorKind::Address { text: list.to_owned(), cause: chain(&error) })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn environment_gives_the_cluster_as_addresses_or_as_a_directory() {
        assert_eq!(parse_cluster_variables(None, None).unwrap(), None);
        let both = parse_cluster_variables(Some("a:1,b:2".into()), Some("id".into())).unwrap();
        assert_eq!(both, Some(("a:1,b:2".into(), "id".into())));

        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().to_str().unwrap().to_owned();
        let error =
            parse_cluster_variables(Some(name.clone().into()), None).unwrap_err().to_string();
        assert!(
            error.contains("cannot read")
                && error.contains("cluster: ")
                && error.contains("allhands init"),
            "{error}"
        );
        std::fs::write(directory.path().join(ADDRESSES_FILE), " \n").unwrap();
        let error =
            parse_cluster_variables(Some(name.clone().into()), None).unwrap_err().to_string();
        assert!(error.contains("cluster is empty"), "{error}");
        std::fs::write(directory.path().join(ADDRESSES_FILE), "c:3\n").unwrap();
        let found = parse_cluster_variables(Some(name.into()), None).unwrap();
        assert_eq!(found, Some(("c:3".into(), directory.path().join("client"))));
    }

    #[test]
    fn error_explains_a_missing_or_invalid_cluster_environment_variable() {
        let error = parse_cluster_variables(Some("a:1".into()), None).unwrap_err().to_string();
        assert!(error.contains("ALLHANDS_IDENTITY"), "{error}");
        for (value, says) in [
            (OsString::from("/no/such"), "but /no/such is neither a directory"),
            (OsString::from("clustre"), "but clustre is neither a directory"),
            (OsString::from_vec(vec![b'a', 0xff]), "but a\u{fffd} is neither a directory"),
            (OsString::from(" "), "but its value is empty: unset"),
        ] {
            let error = parse_cluster_variables(Some(value), None).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn address_resolution_accepts_host_port_pairs_and_reports_invalid_addresses() {
        let found = resolve_addresses("127.0.0.1:7001, localhost:7002", false).unwrap();
        let names: Vec<_> = found.iter().map(HostPort::name).collect();
        assert_eq!(names, ["127.0.0.1:7001", "localhost:7002"]);
        for wrong in ["", "nowhere", "127.0.0.1:x"] {
            let error = resolve_addresses(wrong, false).unwrap_err().to_string();
            assert!(error.contains(wrong) && error.contains("host:port"), "{error}");
        }
    }
}
