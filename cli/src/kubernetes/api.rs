//! Requests from a pod to the API server, with the pod's service account.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use allhands_dashboard::https_provider;
use anyhow::{Context as _, ensure};
use axum::body::{Body, to_bytes};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use axum::http::{Method, Request};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The path prefixes of the API groups.
pub(super) const CORE_API: &str = "api/v1";
pub(super) const BATCH_API: &str = "apis/batch/v1";

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a request about `resource` in the pod's namespace. A `PATCH` is a merge patch.
pub(super) fn call(
    method: &Method,
    group: &str,
    resource: &str,
    body: Option<Value>,
) -> anyhow::Result<Value> {
    let call = async {
        let kind = if method == Method::PATCH { "merge-patch+json" } else { "json" };
        let request = Request::builder()
            .method(method)
            .uri(format!(
                "/{group}/namespaces/{}/{resource}",
                read_account_file("namespace")?.trim()
            ))
            .header(HOST, "kubernetes.default.svc")
            .header(AUTHORIZATION, format!("Bearer {}", read_account_file("token")?.trim()))
            .header(CONTENT_TYPE, format!("application/{kind}"))
            .body(body.map(|body| body.to_string()).unwrap_or_default())?;
        timeout(REQUEST_TIMEOUT, send(request))
            .await
            .context("the API server does not answer; does a NetworkPolicy block it?")?
    };
    let response = Builder::new_current_thread().enable_all().build()?.block_on(call);
    response.with_context(|| format!("cannot {method} {resource} in Kubernetes"))
}

async fn send(request: Request<String>) -> anyhow::Result<Value> {
    let variable = |name| env::var(name).with_context(|| format!("cannot read {name}"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(read_account_file("ca.crt")?.as_bytes()) {
        roots.add(root?)?;
    }
    let tls = ClientConfig::builder_with_provider(https_provider());
    let tls = tls
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect((host.as_str(), port.parse()?)).await?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(host.try_into()?, stream).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = to_bytes(Body::new(body), usize::MAX).await?;
    let response: Value = serde_json::from_slice(&body).context(head.status)?;
    ensure!(
        head.status.is_success(),
        "{}",
        response["message"].as_str().unwrap_or_else(|| head.status.as_str())
    );
    Ok(response)
}

fn read_account_file(name: &str) -> anyhow::Result<String> {
    let path = Path::new(SERVICE_ACCOUNT_DIR).join(name);
    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}
