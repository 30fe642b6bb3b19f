//! A worker's `/healthz`, for readiness probes.

use std::net::SocketAddr;

use allhands_worker::Standing;
use anyhow::Context as _;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::service::standing;

/// Starts serving. `ask` leads to the worker's loop.
pub(super) async fn start(
    address: SocketAddr,
    ask: mpsc::Sender<oneshot::Sender<Standing>>,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("--http: cannot listen on {address}"))?;
    let healthz = move || async move {
        match standing(&ask).await.filter(|standing| standing.has_joined) {
            Some(standing) => (StatusCode::OK, format!("{standing}\n")),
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
