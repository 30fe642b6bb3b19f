//! The stream of server-sent events that all tabs of a browser share. Once a second it reports the
//! applied log index, and whether this coordinator is in contact with a leader. Pages use the
//! events to decide when to reload. The stream causes no work for the leader.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use allhands_common::wire::admin::{AdminRequest, AdminResponse};
use axum::extract::State;
use axum::response::sse::{Event, Sse};
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt as _, stream};
use serde_json::json;
use tokio::time::sleep;

use crate::site::Site;

const EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// The stream ends after this many events. The browser then reconnects, so that its access is
/// checked again and it gets fresh URLs of the other coordinators.
const EVENTS_PER_CONNECTION: u32 = 60;

pub(crate) async fn stream(
    State(site): State<Arc<Site>>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let others = other_dashboards(&site).await;
    Sse::new(stream::iter(0..EVENTS_PER_CONNECTION).then(move |number| {
        let site = Arc::clone(&site);
        let others = others.clone();
        async move {
            sleep(EVENT_INTERVAL * number.min(1)).await;
            let (applied, trouble) = match site.observer() {
                Some(observer) => {
                    (observer.raft_status().applied, observer.check_health().await.err())
                }
                // Without a cluster there is no log index to signal a new program, so use the time,
                // which always changes.
                None => (allhands_history::now_ms(), None),
            };
            let data = json!({ "applied": applied, "trouble": trouble, "others": others });
            Ok(Event::default().retry(EVENT_INTERVAL).data(data.to_string()))
        }
    }))
}

/// The dashboard URLs of the other coordinators, which a browser can switch to if this one stops.
async fn other_dashboards(site: &Site) -> Vec<String> {
    let Some(observer) = site.observer() else { return Vec::new() };
    let mut others = observer.members().coordinators;
    others.retain(|one| one.coordinator != observer.id());
    let links = others.iter().map(async |one| {
        let asked = observer.ask_coordinator(
            one.coordinator,
            "",
            AdminRequest::Dashboard { include_login: false },
        );
        let AdminResponse::Dashboard { url, .. } = asked.await? else { return None };
        // A plain HTTP dashboard listens on loopback, so the browser can only reach it if that
        // coordinator is on this machine.
        url.filter(|link| link.starts_with("https") || one.address.starts_with("127."))
    });
    join_all(links).await.into_iter().flatten().collect()
}
