//! Starts a worker for `allhands scale` as a Kubernetes Job. The worker joins with the cluster's
//! standing token, so no pod specification contains a secret.

use std::time::{Duration, Instant};

use anyhow::bail;
use axum::http::Method;
use serde_json::{Value, json};

use super::api::{self, BATCH_API, CORE_API};
use crate::args::StartPodArgs;
use crate::output;

/// The label with the name of a Job's template.
const TEMPLATE_LABEL: &str = "allhands/template";

/// How long Kubernetes keeps a finished Job, and with it the worker's log.
const FINISHED_JOB_TTL_SECONDS: u32 = 900;

/// How long to watch whether a new Job gets its pod, and how often. It usually takes a moment.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(20);
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn start(
    StartPodArgs { template, name, start_timeout }: &StartPodArgs,
) -> anyhow::Result<()> {
    // Delete overdue Jobs, which `scale` no longer counts. If they were scheduled after all, the
    // pool would exceed its maximum.
    let jobs = api::call(
        &Method::GET,
        BATCH_API,
        &format!("jobs?labelSelector={TEMPLATE_LABEL}%3D{template}"),
        None,
    )?;
    for late in jobs["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|job| overdue_job_name(job, *start_timeout))
    {
        if !has_started(&pods_of(late)?) {
            delete_job(late)?;
        }
    }
    let pod = api::call(&Method::GET, CORE_API, &format!("podtemplates/{template}"), None)?;
    // Making the PodTemplate the Job's owner lets `helm uninstall` remove the Job too.
    let owner = json!({"apiVersion": "v1", "kind": "PodTemplate", "name": template, "uid": pod["metadata"]["uid"]});
    let job = json!({
        "metadata": {"name": name, "labels": {TEMPLATE_LABEL: template}, "ownerReferences": [owner]},
        "spec": {"template": pod["template"], "backoffLimit": 0, "ttlSecondsAfterFinished": FINISHED_JOB_TTL_SECONDS},
    });
    api::call(&Method::POST, BATCH_API, "jobs", Some(job))?;
    match await_refusal(name) {
        Ok(None) => {}
        Ok(Some(refusal)) => {
            // `scale` stops counting this worker, so its Job must not get a pod later.
            delete_job(name)?;
            bail!("Kubernetes refuses the worker's pod: {refusal}");
        }
        // The Job exists, so `scale` has to count it.
        Err(error) => output::notice(format_args!("cannot watch the Job {name}: {error:#}")),
    }
    Ok(())
}

/// Waits until a Job has its pod, or returns why it gets none. Kubernetes accepts a Job even if a
/// quota or a policy forbids its pod, and reports that only in an event.
#[expect(clippy::disallowed_methods, reason = "the API server is polled, with a deadline")]
fn await_refusal(job: &str) -> anyhow::Result<Option<String>> {
    let events = format!("events?fieldSelector=involvedObject.name%3D{job},reason%3DFailedCreate");
    let start = Instant::now();
    while start.elapsed() < ADMISSION_TIMEOUT {
        std::thread::sleep(ADMISSION_POLL_INTERVAL);
        if pods_of(job)?["items"][0].is_object() {
            break;
        }
        let refusals = api::call(&Method::GET, CORE_API, &events, None)?;
        if let Some(message) = refusals["items"][0]["message"].as_str() {
            return Ok(Some(message.into()));
        }
    }
    Ok(None)
}

fn pods_of(job: &str) -> anyhow::Result<Value> {
    let pods = format!("pods?labelSelector=batch.kubernetes.io/job-name%3D{job}");
    api::call(&Method::GET, CORE_API, &pods, None)
}

fn delete_job(name: &str) -> anyhow::Result<()> {
    let job = format!("jobs/{name}?propagationPolicy=Background");
    api::call(&Method::DELETE, BATCH_API, &job, None).map(drop)
}

/// The name of a Job that is older than `timeout`, and neither ready nor ended.
fn overdue_job_name(job: &Value, timeout: Duration) -> Option<&str> {
    let metadata = &job["metadata"];
    let status = &job["status"];
    let age =
        humantime::parse_rfc3339(metadata["creationTimestamp"].as_str()?).ok()?.elapsed().ok()?;
    let is_waiting = status["ready"] != 1 && status["succeeded"] != 1 && status["failed"] != 1;
    metadata["name"].as_str().filter(|_| is_waiting && age > timeout)
}

/// Whether any of a Job's `pods` has started. Readiness cannot tell, because a running worker is
/// not ready while its node is unreachable.
fn has_started(pods: &Value) -> bool {
    pods["items"].as_array().into_iter().flatten().any(|pod| pod["status"]["phase"] != "Pending")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_old_job_that_still_waits_is_late() {
        for (year, status, is_late) in [
            (2020, json!({}), true),
            (2020, json!({"active": 1, "ready": 0}), true),
            (2020, json!({"active": 1, "ready": 1}), false),
            (2020, json!({"failed": 1, "ready": 0}), false),
            (9000, json!({}), false),
        ] {
            let metadata =
                json!({"name": "a", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
            let job = json!({"metadata": metadata, "status": status});
            assert_eq!(
                overdue_job_name(&job, Duration::from_secs(600)).is_some(),
                is_late,
                "{job}"
            );
        }
    }

    #[test]
    fn job_has_started_once_its_pod_is_no_longer_pending() {
        assert!(!has_started(&json!({"items": []})));
        for (phase, started) in [("Pending", false), ("Running", true), ("Unknown", true)] {
            let pods = json!({"items": [{"status": {"phase": phase}}]});
            assert_eq!(has_started(&pods), started, "{phase}");
        }
    }
}
