//! A coordinator's monitoring endpoints (`--http`): `/healthz` says whether it takes part in the
//! cluster, and `/metrics` is for Prometheus.
//!
//! The metrics are computed from admin requests at each scrape, so only the leader reports
//! cluster-wide metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use allhands_common::caching::{CacheRequest, CacheResponse, CachedNamespace};
use allhands_common::trust::Expiry;
use allhands_common::wire::admin::{AdminRequest, AdminResponse, JOBS_SHOWN_MAX, Jobs, Status};
use allhands_common::wire::usage::Usage;
use allhands_coordinator::Observer;
use allhands_dashboard::IsOperator;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Extension, Router};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The content type that Prometheus expects.
const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The routes that need no login. Unless `are_names_public`, only admins see what users have named.
pub(crate) fn router(observer: Observer, are_names_public: bool) -> Router {
    let metrics = async move |State(observer), Extension(IsOperator(is_operator))| {
        metrics(observer, are_names_public || is_operator).await
    };
    Router::new()
        .route("/healthz", get(healthz))
        .route("/metrics", get(metrics))
        .with_state(observer)
}

async fn healthz(State(observer): State<Observer>) -> (StatusCode, String) {
    if let Err(why) = observer.check_certificates() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("nobody can connect: {why}\n"));
    }
    match observer.check_health().await {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn metrics(observer: Observer, shows_names: bool) -> impl IntoResponse {
    let text = Metrics::collect(&observer, shows_names).await.encode_text();
    text.map(|text| ([(CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE)], text))
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

type Labels = Vec<(&'static str, String)>;

/// A snapshot of all metrics.
#[derive(Debug)]
struct Metrics(Registry);

impl Metrics {
    async fn collect(observer: &Observer, shows_names: bool) -> Self {
        let mut metrics = Self(Registry::with_prefix("allhands"));
        let raft = observer.raft_status();
        metrics.add_unlabelled_gauge("raft_term", "Raft term of the last known leader", raft.term);
        let leads = u64::from(raft.is_leader);
        metrics.add_unlabelled_gauge(
            "raft_is_leader",
            "Whether this coordinator is the leader",
            leads,
        );
        let help = "Index of the last log entry applied on this coordinator";
        metrics.add_unlabelled_gauge("raft_last_applied_index", help, raft.applied);
        let help = "Index of the last log entry removed by compaction";
        metrics.add_unlabelled_gauge("raft_last_purged_index", help, raft.purged);
        metrics.add_certificates(&observer.certificates());
        // Only the leader serves these requests; a follower responds with a redirect to the leader.
        if let Some(AdminResponse::Status(status)) =
            observer.request_as_operator(AdminRequest::Status).await
        {
            metrics.add_status(&status);
        }
        if let Some(AdminResponse::Jobs(jobs)) =
            observer.request_as_operator(AdminRequest::Jobs).await
        {
            metrics.add_jobs(&jobs);
        }
        if let Some(AdminResponse::Usage(usage)) =
            observer.request_as_operator(AdminRequest::Usage).await
        {
            metrics.add_usage(&usage, shows_names);
        }
        if let Some(AdminResponse::Blobs(blobs)) =
            observer.request_as_operator(AdminRequest::Blobs).await
        {
            let all = blobs.blobs.len() as u64 + blobs.omitted;
            metrics.add_unlabelled_gauge(
                "blobs",
                "Shared arrays and large values held by workers or programs",
                all,
            );
        }
        let request = AdminRequest::Cache(CacheRequest::Functions);
        if let Some(AdminResponse::Cache(CacheResponse::Functions { namespaces, .. })) =
            observer.request_as_operator(request).await
        {
            metrics.add_cache(&namespaces, shows_names);
        }
        metrics
    }

    fn add_certificates(&mut self, certificates: &[Expiry]) {
        let each = |value: fn(&Expiry) -> u64| {
            certificates.iter().map(move |expiry| {
                let (role, name) = expiry.role_and_name();
                (vec![("role", role.into()), ("name", name.into())], value(expiry))
            })
        };
        let help = "When a certificate expires, as Unix time";
        self.add_gauge("certificate_expiry_timestamp_seconds", help, each(|it| it.expires_at.0));
        let help = "Whether a certificate must be renewed now, with rotate_certificates.yml, \
                    `allhands kubernetes renew DIR` or `allhands init DIR --add ROLE:NAME`";
        self.add_gauge("certificate_expiring", help, each(|it| it.is_near().into()));
    }

    fn add_status(&mut self, status: &Status) {
        let mut states =
            BTreeMap::from([("absent", 0), ("draining", 0), ("lost", 0), ("ready", 0)]);
        for worker in &status.workers {
            *states.entry(worker.state()).or_default() += 1;
        }
        let states =
            states.into_iter().map(|(state, count)| (vec![("state", state.into())], count));
        self.add_gauge("workers", "Workers", states);
        let refuse = status.workers.iter().filter(|worker| worker.refusal_reason.is_some()).count();
        let help = "Workers that recently failed to run a program, or that a job has excluded: `allhands status` shows why";
        self.add_unlabelled_gauge("workers_refusing", help, refuse as u64);
        let connected = status.workers.iter().filter(|worker| worker.present);
        let slots = connected.map(|worker| u64::from(worker.resources.cpus)).sum();
        self.add_unlabelled_gauge(
            "slots",
            "Tasks that the connected workers can run at once",
            slots,
        );
        let help = "Idle slots of workers that accept tasks";
        self.add_unlabelled_gauge("slots_idle", help, status.idle_slots.into());
        let tasks = [("waiting", status.pending), ("running", status.running)];
        let tasks = tasks.map(|(state, count)| (vec![("state", state.into())], count));
        self.add_gauge(
            "tasks",
            "Unfinished tasks; those assigned to a worker count as running",
            tasks,
        );
    }

    fn add_jobs(&mut self, Jobs { jobs, omitted }: &Jobs) {
        let all = jobs.len() as u64 + omitted;
        self.add_unlabelled_gauge("jobs", "Jobs in the leader's memory, running or finished", all);
        let failed: u64 = jobs.iter().map(|job| job.failed).sum();
        let ended: u64 = jobs.iter().map(|job| job.ended).sum();
        let tasks = [("value", ended - failed), ("failure", failed)];
        let tasks = tasks.map(|(how, count)| (vec![("with", how.into())], count));
        let help =
            format!("Finished tasks of the latest {JOBS_SHOWN_MAX} jobs in the leader's memory");
        self.add_gauge("tasks_ended", &help, tasks);
    }

    fn add_usage(&mut self, Usage { workers, functions }: &Usage, shows_names: bool) {
        let workers =
            || workers.iter().map(|(_, name, load)| (vec![("worker", name.as_str().into())], load));
        let help = "Processor use of a worker's tasks, in percent of one core";
        self.add_gauge(
            "worker_cpu_percent",
            help,
            workers().map(|(labels, load)| (labels, load.cpu_percent.into())),
        );
        let help = "Private memory of the processes that run a worker's tasks";
        self.add_gauge(
            "worker_memory_bytes",
            help,
            workers().map(|(labels, load)| (labels, load.memory_bytes)),
        );

        let mut by_labels = BTreeMap::<Labels, (u64, u64)>::new();
        for (job, function, used) in functions {
            let mut labels = vec![("job", job.to_string())];
            labels.extend(shows_names.then(|| ("function", function.as_str().into())));
            let (cpu_us, peak_bytes) = by_labels.entry(labels).or_default();
            *cpu_us += used.cpu_us;
            *peak_bytes = used.peak_bytes.max(*peak_bytes);
        }

        let seconds = by_labels.iter().map(|(labels, (us, _))| (labels.clone(), us / 1_000_000));
        self.add_counter("function_cpu_seconds", "Processor time of a function's tasks", seconds);
        let peaks = by_labels.into_iter().map(|(labels, (_, bytes))| (labels, bytes));
        let help = "Peak private memory of a function's tasks";
        self.add_gauge("function_peak_memory_bytes", help, peaks);
    }

    /// Adds cache metrics by owner and namespace. They are not split by function, because each new
    /// version would add a time series.
    fn add_cache(&mut self, spaces: &[CachedNamespace], shows_names: bool) {
        // An empty label is the same to Prometheus as none.
        let label = |name: &str| String::from(if shows_names { name } else { "" });
        let labels = |space: &CachedNamespace| {
            vec![("owner", label(&space.owner)), ("namespace", label(&space.namespace))]
        };
        let each = |count: fn(&CachedNamespace) -> u64| {
            spaces.iter().map(move |space| (labels(space), count(space)))
        };
        self.add_gauge("cache_results", "Results in the cache", each(|space| space.results));
        self.add_gauge("cache_bytes", "Size of the cached results", each(|space| space.bytes));
        self.add_counter("cache_hits", "Cache hits", each(|space| space.hits));
        self.add_counter("cache_misses", "Cache misses", each(|space| space.misses));
        let saved = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for space in spaces {
            let seconds = Duration::from_micros(space.saved_us).as_secs_f64();
            saved.get_or_create(&labels(space)).inc_by(seconds);
        }
        let help = "Compute time saved by cache hits";
        self.0.register("cache_saved_seconds", help, saved);
    }

    fn add_unlabelled_gauge(&mut self, name: &str, help: &str, value: u64) {
        let gauge = Gauge::<i64>::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        self.0.register(name, help, gauge);
    }

    /// Registers a gauge with one value for each set of labels. Values of equal labels add up.
    fn add_gauge(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let family = Family::<Labels, Gauge>::default();
        for (labels, value) in values {
            family.get_or_create(&labels).inc_by(i64::try_from(value).unwrap_or(i64::MAX));
        }
        self.0.register(name, help, family);
    }

    fn add_counter(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let family = Family::<Labels, Counter>::default();
        for (labels, value) in values {
            family.get_or_create(&labels).inc_by(value);
        }
        self.0.register(name, help, family);
    }

    fn encode_text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.0)?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_escaped_in_metric_labels() {
        let mut metrics = Metrics(Registry::default());
        metrics.add_gauge("x", "X", [(vec![("owner", "a\"b\\c\nd".into())], 1)]);
        let text = metrics.encode_text().unwrap();
        assert!(text.contains(r#"x{owner="a\"b\\c\nd"} 1"#), "{text}");
    }
}
