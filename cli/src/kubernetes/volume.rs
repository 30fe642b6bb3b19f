//! Prepares a coordinator's pod, so that a coordinator whose volume was wiped does not bootstrap a
//! second cluster.
//!
//! A pod keeps state only in its volume. So that a replaced volume can be detected, each
//! coordinator's first volume is recorded in a Secret, which outlives both the volume and the Helm
//! release.

use std::fs;

use allhands_common::net::identity::Identity;
use allhands_coordinator::guard_bootstrap;
use anyhow::Context as _;
use axum::http::Method;
use serde_json::json;

use super::api::{self, CORE_API};
use crate::args::PreparePodArgs;
use crate::directory::{self, PRIVATE_MODE};

/// Returns the key of the Secret annotation that records the first volume of `coordinator`.
pub(super) fn annotation_key(coordinator: &str) -> String {
    format!("allhands/{coordinator}")
}

pub(super) fn prepare(
    PreparePodArgs { secret, identity, dir, volumes }: &PreparePodArgs,
) -> anyhow::Result<()> {
    let own_identity = Identity::load(secret).context(
        "cannot use this coordinator's Secret, which `allhands kubernetes renew` replaces",
    )?;
    // Copy the read-only Secret, because the coordinator writes to its identity directory.
    for file in fs::read_dir(secret)? {
        let file = file?;
        directory::write_private(&identity.join(file.file_name()), &fs::read(file.path())?)?;
    }
    directory::create(dir, PRIVATE_MODE)?;
    let record = format!("secrets/{volumes}");
    let key = annotation_key(&own_identity.subject().name);
    guard_bootstrap(dir, identity, |incarnation| {
        // Reading and then writing cannot race, because only this pod writes this annotation.
        if let Some(first) =
            api::call(&Method::GET, CORE_API, &record, None)?["metadata"]["annotations"][&key]
                .as_str()
        {
            return Ok(first.to_owned());
        }
        let patch = json!({"metadata": {"annotations": {key: incarnation}}});
        api::call(&Method::PATCH, CORE_API, &record, Some(patch))?;
        Ok(incarnation.to_owned())
    })
}
