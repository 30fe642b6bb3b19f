//! Lets the command line query a coordinator that speaks protocol 18. That protocol has a separate
//! request for each part of an [`InspectRequest`].

use super::{AdminRequest, AdminResponse, InspectRequest, InspectResponse, WorkerDetails};
use crate::frame::{CACHE_TRANSFER_VERSION, INSPECT_VERSION, REMOTE_USERS_VERSION};

impl AdminRequest {
    /// Whether protocol `version` has a form of this request.
    pub const fn exists_in(&self, version: u16) -> bool {
        match self {
            Self::CacheOfOwner { .. } | Self::ForwardDashboard { .. } => {
                version >= REMOTE_USERS_VERSION
            }
            Self::TransferCache(_) => version >= CACHE_TRANSFER_VERSION,
            _ => true,
        }
    }

    /// Converts this request for a link of protocol `version`. Protocol 18 can request either the
    /// demand or the workers' path modes, so the response lacks the other fields.
    #[must_use]
    pub fn for_protocol(self, version: u16) -> Self {
        match self {
            Self::Inspect(InspectRequest { pool_resources, pool_arch, .. })
                if version < INSPECT_VERSION =>
            {
                match (pool_resources, pool_arch) {
                    (Some(worker_resources), Some(arch)) => {
                        Self::DemandForArch { worker_resources, arch }
                    }
                    (Some(offer), None) => Self::Demand(offer),
                    (None, _) => Self::PathModes,
                }
            }
            other => other,
        }
    }
}

impl AdminResponse {
    /// Converts the response to an [`AdminRequest::Inspect`] into the current form, whichever
    /// protocol version was used.
    pub fn into_inspection(self) -> Option<InspectResponse> {
        match self {
            Self::Inspect(inspection) => Some(inspection),
            Self::Demand(demand) => Some(InspectResponse {
                is_dismissed: Some(demand.is_none()),
                demand,
                ..InspectResponse::default()
            }),
            Self::PathModes(paths) => {
                let workers = paths.into_iter().map(|(id, paths)| {
                    (id, WorkerDetails { paths: Some(paths), ..WorkerDetails::default() })
                });
                Some(InspectResponse {
                    workers: Some(workers.collect()),
                    ..InspectResponse::default()
                })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::WorkerId;
    use crate::resources::Resources;
    use crate::wire::admin::Demand;
    use crate::wire::measurement::PathMode;

    #[test]
    fn only_protocol_18_gets_the_separate_requests() {
        let worker_resources = Resources::cpus(4);
        let workers = InspectRequest { workers: Some(true), ..InspectRequest::default() };
        let pool = InspectRequest {
            pool_resources: Some(worker_resources.clone()),
            ..InspectRequest::default()
        };
        let arm_pool = InspectRequest { pool_arch: Some("aarch64".into()), ..pool.clone() };
        for (selection, old) in [
            (workers, AdminRequest::PathModes),
            (pool, AdminRequest::Demand(worker_resources.clone())),
            (arm_pool, AdminRequest::DemandForArch { worker_resources, arch: "aarch64".into() }),
        ] {
            let new = AdminRequest::Inspect(selection);
            assert_eq!(new.clone().for_protocol(18), old);
            assert_eq!(new.clone().for_protocol(INSPECT_VERSION), new);
        }
    }

    #[test]
    fn replies_of_protocol_18_fill_their_fields() {
        let paths = AdminResponse::PathModes(alloc::vec![(WorkerId(7), PathMode::Same)]);
        let workers = paths.into_inspection().unwrap().workers.unwrap();
        assert_eq!(workers[&WorkerId(7)].paths, Some(PathMode::Same));

        let running = AdminResponse::Demand(Some(Demand::default())).into_inspection().unwrap();
        assert_eq!(running.demand, Some(Demand::default()));
        assert_eq!(running.is_dismissed, Some(false));
        assert_eq!(AdminResponse::Demand(None).into_inspection().unwrap().is_dismissed, Some(true));
    }
}
