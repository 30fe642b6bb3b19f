//! A worker's `/healthz`, for readiness probes.

use std::net::SocketAddr;

use allhands_worker::WorkerStatus;
use anyhow::Context as _;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::systemd::worker_status;

/// Starts serving. `status_requests` is the channel to the worker's loop.
pub(super) async fn start(
    address: SocketAddr,
    status_requests: mpsc::Sender<oneshot::Sender<WorkerStatus>>,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("--http: cannot listen on {address}"))?;
    let healthz = move || async move {
        match worker_status(&status_requests).await.filter(|status| status.has_joined) {
            Some(status) => (StatusCode::OK, format!("{status}\n")),
            None => {
                (StatusCode::SERVICE_UNAVAILABLE, "the worker has not joined its cluster\n".into())
            }
        }
    };
    tokio::spawn(
        axum::serve(listener, Router::new().route("/healthz", get(healthz))).into_future(),
    );
    Ok(())
}
