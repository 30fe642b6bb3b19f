//! The admin client. It sends each request to all coordinators at once, and retries until the
//! leader responds.
//!
//! Only the leader handles a request; the others say who leads. Asking all costs three packets, and
//! a dead coordinator delays nothing. All admin commands are idempotent, so repeating them is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use allhands_common::chain::chain;
use allhands_common::id::{ClusterId, CoordinatorId};
use allhands_common::net::access::{Purpose, Role};
use allhands_common::net::cause::CloseCode;
use allhands_common::net::dial::{self, Dialler, LinkDown};
use allhands_common::net::endpoint::{BindError, ConnectError, Endpoint, ExpectedPeer};
use allhands_common::net::host_port::HostPort;
use allhands_common::net::identity::Identity;
use allhands_common::net::link::Link;
use allhands_common::net::tunnel::Gateway;
use allhands_common::trust::Expiry;
use allhands_common::wire::admin::{
    AdminRequest, AdminResponse, InspectRequest, InspectResponse, NodeStatusView,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long the coordinators may take to commit a change, and how often they are asked meanwhile.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

const BUILD_VERSION: &str = concat!("allhands ", env!("CARGO_PKG_VERSION"));

/// How long a coordinator may take to respond to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a coordinator may take to accept a connection when it is probed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long closing the connections may take.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// The pause between rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) type AdminLink = Link<AdminRequest, AdminResponse>;

/// The admin client: an endpoint, and the coordinators to which it sends requests.
#[derive(Debug, Clone)]
pub(crate) struct AdminClient {
    endpoint: Endpoint,
    coordinators: Vec<HostPort>,
    timeout: Duration,
}

/// Why an admin request has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error("no answer from the cluster's leader{}{failures}", WaitTime(*waited))]
    NoLeader { waited: Duration, failures: CoordinatorFailures },
    #[error("{what}")]
    NotFound { what: String },
    #[error("{why}")]
    Refused { why: String },
    #[error("not safe to stop: {why}")]
    NotSafe { why: String },
    #[error(
        "unexpected reply from the leader; use the same release of allhands for this command and the coordinators"
    )]
    Unexpected,
}

/// The last error from each coordinator that was tried, by address. Adjacent coordinators with the
/// same error are printed on one line.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorFailures(BTreeMap<String, String>);

impl fmt::Display for CoordinatorFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Vec::from_iter(&self.0).chunk_by(|one, next| one.1 == next.1).try_for_each(|same| {
            let names: Vec<&str> = same.iter().map(|(name, _)| name.as_str()).collect();
            write!(f, "\n  {}: {}", names.join(", "), same[0].1)
        })
    }
}

struct WaitTime(Duration);

impl fmt::Display for WaitTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 < RETRY_DELAY {
            return f.write_str(":");
        }
        write!(f, " within {:.1} s:", self.0.as_secs_f64())
    }
}

/// Why the request to one coordinator has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CoordinatorError {
    #[error(transparent)]
    ConnectionDown(#[from] LinkDown),
    #[error("the coordinator did not answer in time")]
    TimedOut,
    #[error("the coordinator is not the leader{}", LeaderHint(*leader))]
    NotLeader { leader: Option<CoordinatorId> },
}

struct LeaderHint(Option<CoordinatorId>);

impl fmt::Display for LeaderHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(id) => {
                write!(
                    f,
                    ": it reports coordinator {id} as the leader; is that coordinator's address in --cluster?"
                )
            }
            None => f.write_str(
                " and knows no leader: is a majority of the coordinators running, with their data?",
            ),
        }
    }
}

impl CoordinatorError {
    /// Formats the error and its causes as one line. The address is left out, because the caller
    /// prints it.
    fn message(&self) -> String {
        match self {
            Self::ConnectionDown(LinkDown::Connect(ConnectError::Failed { source, .. })) => {
                source.to_string()
            }
            error => chain(error),
        }
    }

    const fn is_retryable(&self) -> bool {
        match self {
            Self::ConnectionDown(error) => error.retry_can_help(),
            Self::TimedOut | Self::NotLeader { .. } => true,
        }
    }
}

impl AdminClient {
    /// Must be called inside a tokio runtime.
    pub(crate) fn new(
        identity: Identity,
        coordinators: Vec<HostPort>,
        timeout: Duration,
    ) -> Result<Self, BindError> {
        let endpoint = Endpoint::bind_to_dial(identity, &coordinators)?;
        Ok(Self { endpoint, coordinators, timeout })
    }

    /// Closes the connections, so that coordinators need not wait for a timeout.
    pub(crate) async fn close(&self) {
        // The timeout is needed because a dead coordinator never acknowledges the close.
        let _ =
            timeout(CLOSE_TIMEOUT, self.endpoint.close_promptly("the command has finished")).await;
    }

    /// The coordinators' addresses as the user gave them, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        let names: Vec<&str> = self.coordinators.iter().map(HostPort::name).collect();
        names.join(",")
    }

    pub(crate) fn coordinators(&self) -> &[HostPort] {
        &self.coordinators
    }

    pub(crate) fn identity(&self) -> &Identity {
        self.endpoint.identity()
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.endpoint.identity().subject().cluster
    }

    /// Sends `request`, and returns the leader's response. The responses `Refused` and `NotFound`
    /// become errors.
    pub(crate) async fn request(
        &self,
        request: &AdminRequest,
    ) -> Result<AdminResponse, AdminError> {
        let start = Instant::now();
        let response = self.request_with_retries(start, request).await;
        // The time spent logging in to a gateway does not count towards the timeout.
        if matches!(response, Err(AdminError::NoLeader { .. }))
            && let Some((opened, _)) = self.endpoint.wait_for_tunnel().await
            && opened > start
        {
            return self.request_with_retries(opened, request).await;
        }
        response
    }

    /// Repeats a request for a change until the coordinators have committed that. Returns the
    /// leader's last response.
    pub(crate) async fn repeat_until_done(
        &self,
        request: &AdminRequest,
    ) -> anyhow::Result<AdminResponse> {
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        let mut pause = COMMIT_POLL_INTERVAL;
        loop {
            let response = self.request(request).await?;
            let AdminResponse::InProgress(what) = response else { return Ok(response) };
            anyhow::ensure!(Instant::now() < deadline, "{what}: see `allhands status`");

            // The leader sends no notice of the change's end, so the command asks again.
            sleep(pause).await;
            pause = (2 * pause).min(Duration::from_secs(1));
        }
    }

    /// Requests the information that `selection` names. A leader of an older release omits the
    /// fields that it does not support.
    pub(crate) async fn inspect(
        &self,
        selection: InspectRequest,
    ) -> Result<InspectResponse, AdminError> {
        match self.request(&AdminRequest::Inspect(selection)).await? {
            AdminResponse::Inspect(inspection) => Ok(inspection),
            _ => Err(AdminError::Unexpected),
        }
    }

    /// Whether any coordinator accepts a connection. This check works with an identity of any role.
    pub(crate) async fn any_reachable(&self) -> bool {
        let numbered = (1..).map(CoordinatorId).zip(self.coordinators.iter().cloned());
        !reachable_coordinators(&self.endpoint, numbered).await.is_empty()
    }

    /// The gateway in use, if the coordinators are unreachable over UDP.
    pub(crate) async fn gateway(&self) -> Option<Gateway> {
        self.endpoint.gateway_in_use().await
    }

    async fn request_with_retries(
        &self,
        start: Instant,
        request: &AdminRequest,
    ) -> Result<AdminResponse, AdminError> {
        let deadline = start + self.timeout;
        let mut failures = CoordinatorFailures::default();
        let mut places = self.coordinators.clone();
        loop {
            let mut hopeless = true;
            let mut follower = None;
            let mut pending = JoinSet::new();
            for place in &places {
                let endpoint = self.endpoint.clone();
                let place = place.clone();
                let name = place.name().to_owned();
                let request = request.clone();
                pending.spawn(async move {
                    (name, send_to_coordinator(endpoint, place, request).await)
                });
            }
            while let Ok(Some(Ok((name, response)))) =
                timeout_at(deadline, pending.join_next()).await
            {
                match response {
                    Ok(AdminResponse::NotFound(what)) => return Err(AdminError::NotFound { what }),
                    Ok(AdminResponse::Refused(why)) => return Err(AdminError::Refused { why }),
                    Ok(response) => return Ok(response),
                    Err(error) => {
                        hopeless &= !error.is_retryable();
                        if matches!(error, CoordinatorError::NotLeader { leader: Some(_) }) {
                            follower = Some(name.clone());
                        }
                        failures.0.insert(name, error.message());
                    }
                }
            }
            if !pending.is_empty() {
                for place in &places {
                    let late = || "nothing answers".into();
                    failures.0.entry(place.name().to_owned()).or_insert_with(late);
                }
            }
            if hopeless && pending.is_empty() || Instant::now() + RETRY_DELAY >= deadline {
                return Err(AdminError::NoLeader { waited: start.elapsed(), failures });
            }
            let follower = places.iter().find(|place| Some(place.name()) == follower.as_deref());
            if let Some(follower) = follower.cloned() {
                self.discover_members(follower, &mut places).await;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks a follower for the current members, and adds those that `places` lacks.
    async fn discover_members(&self, follower: HostPort, places: &mut Vec<HostPort>) {
        let asked =
            send_to_coordinator(self.endpoint.clone(), follower, AdminRequest::Members).await;
        let Ok(AdminResponse::Members(members)) = asked else { return };
        for one in members.coordinators {
            if places.iter().all(|place| place.name() != one.address) {
                places.extend(HostPort::new(&one.address));
            }
        }
    }

    /// A dialler for each known coordinator, and for each of `others`.
    pub(crate) fn diallers(&self, others: impl Iterator<Item = HostPort>) -> Vec<Dialler> {
        let places = self.coordinators.iter().cloned().chain(others);
        let distinct: BTreeMap<_, _> =
            places.map(|place| (place.name().to_owned(), place)).collect();
        distinct.into_values().map(|place| admin_dialler(self.endpoint.clone(), place)).collect()
    }

    /// The certificates that the known coordinators and `others` show, if they answer in time.
    pub(crate) async fn coordinator_certificates(
        &self,
        others: impl Iterator<Item = HostPort>,
        within: Duration,
    ) -> Vec<Expiry> {
        let probes = self.diallers(others).into_iter().map(|dialler| async move {
            let (_link, connection): (AdminLink, _) =
                timeout(within, dialler.dial()).await.ok()?.ok()?;
            connection.close(CloseCode::Done, "");
            Some(connection.peer().expiry())
        });
        probes.collect::<JoinSet<_>>().join_all().await.into_iter().flatten().collect()
    }

    /// Requests each coordinator's own status, from the known coordinators and from `others`.
    /// Coordinators that do not respond in time are omitted.
    pub(crate) async fn node_statuses(
        &self,
        others: impl Iterator<Item = HostPort>,
        within: Duration,
    ) -> BTreeMap<CoordinatorId, NodeStatusView> {
        let responses =
            self.request_each(&AdminRequest::NodeStatus, others, within).await.into_iter();
        let views = responses.filter_map(|response| match response {
            AdminResponse::NodeStatus(own) => Some((own.coordinator, own)),
            _ => None,
        });
        views.collect()
    }

    /// Sends `request` to the known coordinators and to `others`, and returns the responses that
    /// arrive in time. This is for requests that followers serve too.
    pub(crate) async fn request_each(
        &self,
        request: &AdminRequest,
        others: impl Iterator<Item = HostPort>,
        within: Duration,
    ) -> Vec<AdminResponse> {
        let mut pending = JoinSet::new();
        for place in self.coordinators.iter().cloned().chain(others) {
            pending.spawn(timeout(
                within,
                send_to_coordinator(self.endpoint.clone(), place, request.clone()),
            ));
        }
        pending.join_all().await.into_iter().flatten().flatten().collect()
    }
}

/// Returns those of `coordinators` that accept a connection.
pub(crate) async fn reachable_coordinators(
    endpoint: &Endpoint,
    coordinators: impl IntoIterator<Item = (CoordinatorId, HostPort)>,
) -> BTreeSet<CoordinatorId> {
    let probes = coordinators.into_iter().map(|(id, place)| {
        let endpoint = endpoint.clone();
        async move {
            let addresses = place.addresses().await.unwrap_or_default();
            let expected = ExpectedPeer { role: Role::Coordinator, name: None };
            let connected = dial::connect(&endpoint, &addresses, expected, PROBE_TIMEOUT).await;
            connected
                .is_ok_and(|connection| {
                    connection.close(CloseCode::Done, "");
                    true
                })
                .then_some(id)
        }
    });
    probes.collect::<JoinSet<_>>().join_all().await.into_iter().flatten().collect()
}

async fn send_to_coordinator(
    endpoint: Endpoint,
    address: HostPort,
    request: AdminRequest,
) -> Result<AdminResponse, CoordinatorError> {
    let (mut link, connection) = admin_dialler(endpoint, address).dial().await?;
    let response = exchange(&mut link, request).await?;
    connection.close(CloseCode::Done, "");
    match response {
        AdminResponse::NotLeader { leader } => Err(CoordinatorError::NotLeader { leader }),
        response => Ok(response),
    }
}

const fn admin_dialler(endpoint: Endpoint, address: HostPort) -> Dialler {
    Dialler { endpoint, address, purpose: Purpose::Admin, build_version: BUILD_VERSION }
}

/// Sends one request, and waits for its response.
pub(crate) async fn exchange(
    link: &mut AdminLink,
    request: AdminRequest,
) -> Result<AdminResponse, CoordinatorError> {
    let round_trip = async {
        link.send(request, Vec::new().into()).await?;
        link.recv().await?.ok_or(LinkDown::Ended)
    };
    let (response, _) =
        timeout(RESPONSE_TIMEOUT, round_trip).await.map_err(|_| CoordinatorError::TimedOut)??;
    Ok(response.merge_reports())
}
