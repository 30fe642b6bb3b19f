//! Decides to whom imported results belong. The leader checks the importer's rights by itself.

use std::collections::BTreeMap;

use allhands_session::EMBEDDED_OWNER;
use anyhow::{Context, ensure};

use super::ImportOptions;
use crate::output::{notice, printable};

/// Who imports. The embedded cache has a single user.
pub(super) enum Importer {
    Admin,
    User(String),
}

/// Maps the `owners` in a file to those in the cache. Results of owners without an entry stay out.
pub(super) fn new_owners(
    mut owners: Vec<String>,
    importer: &Importer,
    options: &ImportOptions,
) -> anyhow::Result<BTreeMap<String, String>> {
    let recipient = match (importer, &options.new_owner) {
        (Importer::Admin, None) => return kept_owners(owners, options.program_owner.as_ref()),
        (Importer::Admin, Some(name)) => name,
        (Importer::User(name), named) => {
            ensure!(
                named.as_ref().is_none_or(|named| named == name),
                "only an admin may import results for another user, and {name} is not one: omit \
                 --new-owner"
            );
            name
        }
    };
    // Two owners may have different results for one call, so their results are never merged.
    if owners.len() > 1 {
        let several = format!("the file has results of several users ({})", owners.join(", "));
        ensure!(owners.contains(recipient), "{several}: choose one with --owner");
        notice(printable(&format!("{several}: only those of {recipient} are imported")));
        owners.retain(|owner| owner == recipient);
    }
    Ok(owners.into_iter().map(|owner| (owner, recipient.clone())).collect())
}

/// Keeps each owner, except that results from an embedded cache go to the admin's own programs.
fn kept_owners(
    owners: Vec<String>,
    program_owner: Option<&String>,
) -> anyhow::Result<BTreeMap<String, String>> {
    if owners == [EMBEDDED_OWNER] {
        let recipient = program_owner.context(
            "these results were computed without a cluster, so they have no owner: name the user \
             whose programs need them as --new-owner",
        )?;
        return Ok(BTreeMap::from([(EMBEDDED_OWNER.into(), recipient.clone())]));
    }
    if let Some(own) = program_owner.filter(|own| !owners.is_empty() && !owners.contains(own)) {
        notice(format_args!(
            "the results keep their owners, so your programs will not find them: for that, add \
             --new-owner {own}"
        ));
    }
    Ok(owners.into_iter().map(|owner| (owner.clone(), owner)).collect())
}
