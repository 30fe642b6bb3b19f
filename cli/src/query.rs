//! The commands that query a cluster. Each sends requests to the leader, and prints the response as
//! text or JSON.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use allhands_common::caching::{CacheLimits, CacheRequest, CacheResponse, CacheSelection};
use allhands_common::id::{BatchId, JobId, TaskId};
use allhands_common::net::host_port::HostPort;
use allhands_common::role::Role;
use allhands_common::wire::admin::{
    AdminRequest, AdminResponse, InspectRequest, NotesView, Status,
};
use allhands_common::wire::record::Page;
use allhands_server::cache::query_directory;
use tokio::runtime::Builder;

use crate::args::{
    BatchSelector, CacheArgs, CacheCommand, CancelArgs, CancelTarget, ClearCacheArgs, DiscardArgs,
    ExplainArgs, JobArgs, QueryArgs, StatusArgs, TaskSelector,
};
use crate::exit::NoSlots;
use crate::kept_jobs::{self, ClusterEnd, UncollectedView};
use crate::operator::{AdminClient, AdminError};
use crate::output;

mod blobs;
mod cache;
mod cache_files;
mod certificates;
mod dashboard;
mod drain;
mod errors;
mod graph;
mod history;
mod logs;
mod member;
mod program;
mod progress;
mod record;
mod running;
mod slowest;
mod source;
mod teams;
mod timeline;
mod trust;
mod view;

use blobs::BlobsView;
use cache::{FunctionsView, RemovedView, TotalsView};
use certificates::CertificatesView;
pub(crate) use dashboard::{login_links, show_dashboard};
pub(crate) use drain::drain;
use errors::ErrorsView;
use graph::DotGraph;
use history::{FinishedJobView, FinishedJobsView, or_from_history};
use logs::LogsView;
pub(crate) use member::{run_member_command, safe_to_stop};
use program::{fetch_programs, fetch_with_commands};
use progress::Progress;
use record::Record;
use running::RunningTasksView;
pub(crate) use running::show_stacks;
use source::JobSource;
use timeline::Timeline;
pub(crate) use trust::{
    add_token, apply_trust_change, expiry_after, print_join_script, run_identity_command,
    run_token_command, unix_now,
};
use view::{DoneView, ExplanationView, JobView, JobsView, StatusView};

/// How long to wait for the other coordinators after the leader has responded.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(500);

/// How often `status --check` asks a leader that has no slots. It has to ask, since a status is an
/// answer and not a subscription.
const SLOTS_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn show_status(StatusArgs { check, query }: &StatusArgs) -> anyhow::Result<()> {
    with_client_for_role(query, Role::Client, async |operator| {
        // A new leader has no slots until the workers have found it.
        let began = Instant::now();
        let (status, fails_check) = loop {
            let AdminResponse::Status(status) = operator.request(&AdminRequest::Status).await?
            else {
                return Err(AdminError::Unexpected.into());
            };
            let fails_check = *check && !has_slots(&status);
            if !fails_check || began.elapsed() >= query.patience {
                break (status, fails_check);
            }
            tokio::time::sleep(SLOTS_POLL_INTERVAL).await;
        };

        // Query the coordinators both at the addresses that the leader lists and at the configured
        // addresses. The leader's addresses may be unreachable from here, and the configured list
        // may be incomplete.
        let addresses = status.coordinators.iter().flat_map(|one| one.address.split(", "));
        let places: Vec<_> = addresses.filter_map(|address| HostPort::new(address).ok()).collect();
        let (own, mut certificates) = tokio::join!(
            operator.node_statuses(places.iter().cloned(), FOLLOWER_TIMEOUT),
            operator.coordinator_certificates(places.iter().cloned(), FOLLOWER_TIMEOUT),
        );
        let selection = InspectRequest { workers: Some(true), ..InspectRequest::default() };
        // Errors are ignored: the status is worth printing even if the leader fails before this
        // second request.
        let inspection = operator.inspect(selection).await.unwrap_or_default();
        certificates.extend(operator.identity().expiries());
        certificates.extend(inspection.overdue_certificates.unwrap_or_default());
        let details = inspection.workers.unwrap_or_default();
        let certificates = CertificatesView::new(certificates);
        let view = StatusView::new(operator.cluster_id(), status, &own, details, certificates);
        let printed = output::print(&view, query.json);

        // A reader that has closed the pipe must not turn the failure into a success.
        if fails_check { Err(NoSlots.into()) } else { printed }
    })
}

/// Whether any worker accepts tasks.
fn has_slots(status: &Status) -> bool {
    status.workers.iter().any(|worker| worker.state() == "ready" && worker.resources.cpus > 0)
}

pub(crate) fn list_jobs(query: &QueryArgs, end: ClusterEnd) -> anyhow::Result<()> {
    with_job_source(query, async |source| {
        let AdminResponse::Jobs(jobs) = source.request(&AdminRequest::Jobs).await? else {
            return Err(AdminError::Unexpected.into());
        };
        let running = Progress::fetch_all(source).await;
        let over = FinishedJobsView::fetch(source).await;
        let programs = fetch_with_commands(query, source, None).await;
        let mut view = JobsView::new(jobs, running, programs, over);
        if let JobSource::Cluster(client) = source {
            let kept = kept_jobs::fetch(client).await?.unwrap_or_default();
            view.uncollected = UncollectedView::new(kept, end);
        }
        output::print(&view, query.json)
    })
}

pub(crate) fn discard(DiscardArgs { jobs, query }: &DiscardArgs) -> anyhow::Result<()> {
    with_client_for_role(query, Role::Client, async |client| {
        kept_jobs::discard(client, jobs, query.json).await
    })
}

pub(crate) fn show_job(command: &JobArgs) -> anyhow::Result<()> {
    let JobArgs { job, query, timeline, graph, logs, errors, slowest, rows, trace } = command;
    if let Some(file) = trace {
        return with_job_source(query, async |source| {
            history::write_trace(source, *job, file).await
        });
    }
    if *errors {
        return with_job_source(query, async |source| {
            output::print(
                &ErrorsView::new(&history::fetch_job_run(source, *job).await?),
                query.json,
            )
        });
    }
    if *slowest {
        return with_job_source(query, async |source| {
            let run = history::fetch_job_run(source, *job).await?;
            output::print(&slowest::SlowestView::new(&run), query.json)
        });
    }
    if *logs {
        return with_job_source(query, async |source| {
            let view =
                fetch_logs_and_progress(source, *job).await.map(|notes| LogsView::new(*job, notes));
            output::print(
                &or_from_history(source, *job, view, LogsView::from_history).await?,
                query.json,
            )
        });
    }
    if *timeline || *graph {
        return with_job_source(query, async |source| {
            let mut record = fetch_record(source, *job).await?;
            record.run.program = fetch_programs(source, Some(*job)).await.remove(job);
            let record = &record;
            let max_columns = output::terminal_width();
            let max_rows = *rows;
            match graph {
                true => output::print_json_or_text(record, &DotGraph(record), query.json),
                false => output::print_json_or_text(
                    record,
                    &Timeline { record, max_columns, max_rows },
                    query.json,
                ),
            }
        });
    }
    with_job_source(query, async |source| match source.request(&AdminRequest::Job(*job)).await {
        Err(error) => {
            let mut view =
                FinishedJobView::new(&history::fallback_summary(source, *job, error).await?);
            history::complete_error(source, *job, &mut view.first_error).await;
            if query.json {
                view.add_record(fetch_record(source, *job).await?);
            }
            output::print(&view, query.json)
        }
        Ok(AdminResponse::Job(view)) => {
            let progress = fetch_logs_and_progress(source, *job).await.map(|notes| notes.progress);
            let mut view =
                JobView::new(view, or_from_history(source, *job, progress, |_| Vec::new()).await?);
            let mut overall = Progress::fetch(source, *job).await;
            if let Some(overall) = &mut overall {
                history::complete_error(source, *job, &mut overall.first_error).await;
            }
            view.set_progress(overall);
            view.set_program(fetch_with_commands(query, source, Some(*job)).await.remove(job));
            view.running = RunningTasksView::fetch(source, *job).await;
            if query.json {
                view.record = Some(fetch_record(source, *job).await?);
            }
            output::print(&view, query.json)
        }
        _ => Err(AdminError::Unexpected.into()),
    })
}

/// The log lines and progress of a job's tasks.
async fn fetch_logs_and_progress(
    source: &JobSource<'_>,
    job: JobId,
) -> Result<NotesView, AdminError> {
    match source.request(&AdminRequest::LogsAndProgress(job)).await? {
        AdminResponse::LogsAndProgress(notes) => Ok(notes),
        _ => Err(AdminError::Unexpected),
    }
}

async fn fetch_record(source: &JobSource<'_>, job: JobId) -> Result<Record, AdminError> {
    let record = fetch_record_pages(source, job).await.map(|pages| Record::from_pages(job, pages));
    or_from_history(source, job, record, Record::from_history).await
}

async fn fetch_record_pages(source: &JobSource<'_>, job: JobId) -> Result<Vec<Page>, AdminError> {
    let mut pages = Vec::new();
    let mut next = Some(0);
    while let Some(cursor) = next {
        let AdminResponse::AttemptRecord(page) =
            source.request(&AdminRequest::AttemptRecord { job, cursor }).await?
        else {
            return Err(AdminError::Unexpected);
        };
        next = page.next_page;
        pages.push(*page);
    }
    Ok(pages)
}

pub(crate) fn explain(ExplainArgs { task, query }: &ExplainArgs) -> anyhow::Result<()> {
    with_job_source(query, async |source| {
        let TaskSelector { batch, range } = *task;
        let task = TaskId {
            batch: resolve_batch(source, batch).await?,
            index: range.map_or(0, |range| range.start),
        };
        let AdminResponse::Explanation(lines) =
            source.request(&AdminRequest::Explain(task)).await?
        else {
            return Err(AdminError::Unexpected.into());
        };
        if range.is_none_or(|range| range.len() > 1) {
            output::notice(format_args!("explaining only the first of the given tasks, {task}"));
        }
        output::print(&ExplanationView::new(task, lines), query.json)
    })
}

/// Resolves a batch's id, which may be abbreviated, to the full id.
async fn resolve_batch(
    source: &JobSource<'_>,
    batch: BatchSelector,
) -> Result<BatchId, AdminError> {
    let prefix = match batch {
        BatchSelector::Full(batch) => return Ok(batch),
        BatchSelector::Prefix(prefix) => prefix,
    };
    let AdminResponse::Batches(found) = source.request(&AdminRequest::Batches(prefix)).await?
    else {
        return Err(AdminError::Unexpected);
    };
    let short = prefix.map(|byte| format!("{byte:02x}")).concat();
    let what = match found[..] {
        [batch] => return Ok(batch),
        [] => format!(
            "no task id begins with {short}: `allhands job ID --timeline` lists a job's tasks"
        ),
        [one, other, ..] => format!(
            "several batches begin with {short}, such as {one} and {other}: give the whole id"
        ),
    };
    Err(AdminError::NotFound { what })
}

pub(crate) fn list_blobs(query: &QueryArgs) -> anyhow::Result<()> {
    with_admin_client(query, async |operator| {
        match operator.request(&AdminRequest::Blobs).await? {
            AdminResponse::Blobs(blobs) => output::print(&BlobsView::new(blobs), query.json),
            _ => Err(AdminError::Unexpected.into()),
        }
    })
}

pub(crate) fn run_cache_command(command: &CacheCommand) -> anyhow::Result<()> {
    let (request, cache) = match command {
        CacheCommand::Ls(of) | CacheCommand::Stat(of) => (CacheRequest::Functions, of),
        CacheCommand::Clear(clear) => (clear.request()?, &clear.of),
        CacheCommand::Export(command) => return cache_files::export(command),
        CacheCommand::Import(command) => return cache_files::import(command),
        CacheCommand::Open(command) => return teams::open(command),
        CacheCommand::Close(command) => return teams::close(command),
        CacheCommand::Teams(query) => return teams::list(query),
    };
    let query = &cache.query;
    let json = cache.query.json;
    let response = match cache.local_cache_dir()? {
        Some(directory) => query_directory(&directory, cache.owner.clone(), request)?,
        None => with_client_for_role(query, Role::Client, async |client| match command {
            CacheCommand::Clear(clear) => clear_cluster_cache(client, clear, request).await,
            _ => Ok(send_to_cache(client, for_owner(cache.owner.clone(), request)).await?),
        })?,
    };
    match (response, command) {
        (CacheResponse::Functions { namespaces, more_namespaces, .. }, CacheCommand::Stat(_)) => {
            output::print(&TotalsView::new(namespaces, more_namespaces), json)
        }
        (CacheResponse::Functions { functions, more, now_ms, .. }, _) => {
            output::print(&FunctionsView::new(functions, more, now_ms), json)
        }
        (CacheResponse::Evicted(gone), _) => output::print(&RemovedView { gone }, json),
        (CacheResponse::Failed { cause }, CacheCommand::Clear(_)) => anyhow::bail!(
            "cannot remove all results from the cache: {cause}. Programs can still get the \
             remaining results; check the cache's disk, and run this command again"
        ),
        (CacheResponse::Failed { cause }, _) => {
            anyhow::bail!("cannot read the result cache: {cause}")
        }
        (CacheResponse::Found(_), _) => Err(AdminError::Unexpected.into()),
    }
}

async fn clear_cluster_cache(
    client: &AdminClient,
    clear: &ClearCacheArgs,
    request: CacheRequest,
) -> anyhow::Result<CacheResponse> {
    // With --owner or --all-owners, the user has said whose results are meant.
    let owner = clear.owner_to_clear(client)?;
    let Some(own) = owner.clone().filter(|_| clear.of.owner.is_none()) else {
        return Ok(send_to_cache(client, for_owner(owner, request)).await?);
    };

    let teams = teams::fetch(client).await?.unwrap_or_default();
    let team = clear.namespace.as_ref().and_then(|namespace| teams.team(&own, namespace));
    if let CacheRequest::Reduce { selection, .. } = &request {
        let is_covered = |name: &str| name == own || team.is_some_and(|team| team.contains(name));
        mention_other_owners(client, is_covered, selection).await?;
    }

    let request = match team {
        Some(_) => AdminRequest::CacheOfMember { member: own, request },
        None => for_owner(owner, request),
    };
    Ok(send_to_cache(client, request).await?)
}

/// The request for the results of `owner`, or else for all that the requester may see.
fn for_owner(owner: Option<String>, request: CacheRequest) -> AdminRequest {
    match owner {
        Some(owner) => AdminRequest::CacheOfOwner { owner, request },
        None => AdminRequest::Cache(request),
    }
}

async fn send_to_cache(
    client: &AdminClient,
    request: AdminRequest,
) -> Result<CacheResponse, AdminError> {
    match client.request(&request).await? {
        AdminResponse::Cache(response) => Ok(response),
        _ => Err(AdminError::Unexpected),
    }
}

/// Tells the user if `selection` also has results of owners that a clearing does not cover. An
/// admin sees those of everybody, and others those of their teammates.
async fn mention_other_owners(
    client: &AdminClient,
    is_covered: impl Fn(&str) -> bool,
    selection: &CacheSelection,
) -> Result<(), AdminError> {
    let listing = send_to_cache(client, AdminRequest::Cache(CacheRequest::Functions)).await?;
    let CacheResponse::Functions { functions, .. } = listing else { return Ok(()) };
    let selected = functions
        .iter()
        .filter(|it| it.results > 0 && selection.includes(&it.namespace, &it.function));
    let owners: BTreeSet<_> =
        selected.map(|it| it.owner.as_str()).filter(|it| !is_covered(it)).collect();

    let cure = match client.identity().subject().role {
        Role::Admin => "--owner or --all-owners removes them",
        _ => "--namespace removes those in a namespace that is open to you",
    };
    if !owners.is_empty() {
        let owners = Vec::from_iter(owners).join(", ");
        output::notice(format_args!("the results of {owners} stay: {cure}"));
    }
    Ok(())
}

impl ClearCacheArgs {
    /// `None` means all. An admin's own results are those of the programs that are started here.
    fn owner_to_clear(&self, client: &AdminClient) -> anyhow::Result<Option<String>> {
        let CacheArgs { owner, query, .. } = &self.of;
        let subject = client.identity().subject();
        let is_admin = subject.role == Role::Admin;
        if self.all_owners {
            anyhow::ensure!(is_admin, "only an admin may give --all-owners: leave it out");
            return Ok(None);
        }

        let of_programs = query.program_owner(client.cluster_id());
        let of_programs = of_programs.filter(|_| is_admin && query.identity.is_none());
        Ok(Some(owner.clone().or(of_programs).unwrap_or_else(|| subject.name.clone())))
    }

    fn request(&self) -> anyhow::Result<CacheRequest> {
        let namespace = self.namespace.clone();
        let selection = match (&self.function, namespace) {
            (Some(function), namespace) => CacheSelection::Function {
                namespace: namespace.unwrap_or_default(),
                function: function.clone(),
            },
            (None, Some(namespace)) => CacheSelection::Namespace(namespace),
            (None, None) => CacheSelection::All,
        };
        let age_ms = self.older_than.map(|age| u64::try_from(age.as_millis())).transpose()?;
        let room = CacheLimits { results: self.keep, bytes: self.keep_bytes, age_ms };
        let limits = if room == CacheLimits::default() { CacheLimits::NONE } else { room };
        Ok(CacheRequest::Reduce { selection, limits })
    }
}

pub(crate) fn cancel(args: &CancelArgs) -> anyhow::Result<()> {
    let CancelArgs { target, group, grace, kill, query } = args;
    let grace_ms = if *kill { Some(0) } else { grace.map(|it| it.as_millis() as u64) };
    if let CancelTarget::Tasks(_) = target {
        let advice = "a job: give a job number from `allhands jobs`";
        anyhow::ensure!(group.is_none(), "--group needs {advice}");
        anyhow::ensure!(grace_ms.is_none(), "--grace and --kill need {advice}");
    }
    with_job_source(query, async |source| {
        let request = match (*target, group) {
            (CancelTarget::Job(job), None) => match grace_ms {
                Some(grace_ms) if matches!(source, JobSource::Cluster(_)) => {
                    AdminRequest::CancelProgram { job, grace_ms }
                }
                _ => AdminRequest::CancelJob(job),
            },
            (CancelTarget::Job(job), Some(group)) => AdminRequest::CancelGroup(job, group.clone()),
            (CancelTarget::Tasks(TaskSelector { batch, range }), _) => {
                match (resolve_batch(source, batch).await?, range) {
                    (batch, None) => AdminRequest::CancelBatch(batch),
                    (batch, Some(one)) if one.len() == 1 => {
                        AdminRequest::CancelTask(TaskId { batch, index: one.start })
                    }
                    (batch, Some(range)) => AdminRequest::CancelTasks(batch, range),
                }
            }
        };
        match source.request(&request).await? {
            AdminResponse::Done(done) => output::print(&DoneView { done }, query.json),
            _ => Err(AdminError::Unexpected.into()),
        }
    })
}

/// Sends one request to the cluster that `directory` describes.
pub(crate) fn send_request(
    directory: &Path,
    request: &AdminRequest,
) -> anyhow::Result<AdminResponse> {
    let query = QueryArgs::for_directory(directory);
    with_admin_client(&query, async |operator| Ok(operator.request(request).await?))
}

/// Runs `work` with a client that connects to the cluster as an admin.
pub(crate) fn with_admin_client<T>(
    query: &QueryArgs,
    work: impl AsyncFnOnce(&AdminClient) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    with_client_for_role(query, Role::Admin, work)
}

/// Runs `work` on the source of job data. That is the cluster, where a client identity sees only
/// its own jobs and an admin sees all. If no cluster is named, it is the local job history.
fn with_job_source<T>(
    query: &QueryArgs,
    work: impl AsyncFnOnce(&JobSource<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    if query.cluster.is_none() {
        let source = JobSource::LocalHistory(source::open_local_history()?);
        return Builder::new_current_thread().enable_all().build()?.block_on(work(&source));
    }
    with_client_for_role(query, Role::Client, async |operator| {
        work(&JobSource::Cluster(operator)).await
    })
}

pub(crate) fn with_client_for_role<T>(
    query: &QueryArgs,
    role: Role,
    work: impl AsyncFnOnce(&AdminClient) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let operator = query.admin_client(role)?;
        let done = work(&operator).await;
        operator.close().await;
        done
    })
}
