//! Copies cached results that this coordinator has missed from another one, page by page.
//!
//! ```text
//! service ─── lacks what is behind KEY ───► loop ── asks, beside the log's links ──► another coordinator
//!     ▲                                      │                                         its service writes what is
//!     └──────────────── page ────────────────┴◄──────────── page ──────────────────── fresh, a thread reads the table
//! ```
//! Results that came through the log are newer than a page's, and stay. Results that the log has removed must not return: a
//! page counts only if its sender had applied the last entry that removed results here.

use std::ops::Bound;
use std::time::Duration;

use allhands_common::caching::CacheKey;
use allhands_common::chain::chain;
use allhands_common::codec;
use allhands_common::id::LogIndex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cache::{CopiedPage, Page, Request};
use crate::peers::Others;
use crate::shell::Shell;

/// Pause before the next round, if no coordinator has answered.
const PAUSE: Duration = Duration::from_secs(1);

/// The state of copying results from other coordinators.
#[derive(Debug)]
pub(crate) struct CatchUp {
    pub(super) others: Others,
    /// The page being fetched.
    coming: JoinSet<CopiedPage>,
    /// The last entry that removed results or was never applied here. A page's sender must have applied it.
    since: LogIndex,
}

impl CatchUp {
    pub(crate) fn new(others: Others) -> Self {
        Self { others, coming: JoinSet::new(), since: LogIndex(0) }
    }

    /// Notes that entry `index` has removed results.
    pub(crate) fn removed(&mut self, index: LogIndex) {
        self.since = index;
    }
}

/// Waits for the requested page; `None` if none is requested. Cancel-safe.
pub(crate) async fn copied(catch_up: &mut Option<CatchUp>) -> Option<CopiedPage> {
    let coming = &mut catch_up.as_mut()?.coming;
    // Skip aborted requests.
    while let Some(asked) = coming.join_next().await {
        if let Ok(copied) = asked {
            return Some(copied);
        }
    }
    None
}

impl Shell {
    /// Starts to copy the results that the cache lacks. If entries were `missed`, they may have removed results, so the whole
    /// table is discarded first.
    pub(crate) fn catch_up(&mut self, missed: bool) {
        let applied = self.state.applied;
        if let Some(catch_up) =
            self.catch_up.as_mut().filter(|progress| !progress.others.ids.is_empty())
        {
            catch_up.since = applied;
            self.cache.ask(Request::CatchUp { missed });
        }
    }

    /// Requests the results after `from`. Asks the leader first, which has applied the most.
    pub(crate) fn copy(&mut self, from: Bound<CacheKey>) {
        let Some(catch_up) = &mut self.catch_up else { return };
        let leader = self.leadership.leader.map(|leader| leader.id);
        let mut others = catch_up.others.clone();
        others.ids.sort_by_key(|other| Some(*other) != leader);
        catch_up.coming.abort_all();
        catch_up.coming.spawn(ask(others, from, catch_up.since));
    }

    /// Passes a received page to the cache, or requests it again if it is outdated.
    pub(crate) fn take_page(&mut self, copied: CopiedPage) {
        match &self.catch_up {
            Some(catch_up) if copied.applied < catch_up.since => self.copy(copied.from),
            _ => self.cache.ask(Request::Copy(copied)),
        }
    }
}

/// Asks the coordinators in turn until one that has applied `since` responds. Prefers one with a complete table.
async fn ask(others: Others, from: Bound<CacheKey>, since: LogIndex) -> CopiedPage {
    loop {
        let mut second_best = None;
        for other in &others.ids {
            match others.peers.results(*other, from).await {
                Ok(Some((applied, page))) if applied >= since => {
                    let page: Page = match codec::decode(&page) {
                        Ok(page) => page,
                        Err(error) => {
                            let cause = chain(&error);
                            tracing::warn!(
                                coordinator = other.0,
                                cause,
                                "received damaged cached results from a coordinator"
                            );
                            continue;
                        }
                    };
                    let is_whole = page.is_whole;
                    let copied = CopiedPage { from, applied, page };
                    if is_whole {
                        return copied;
                    }
                    second_best.get_or_insert(copied);
                }
                Ok(_) => {}
                Err(error) => {
                    let cause = chain(&*error);
                    tracing::debug!(
                        coordinator = other.0,
                        cause,
                        "cannot fetch cached results from a coordinator"
                    );
                }
            }
        }
        if let Some(copied) = second_best {
            return copied;
        }
        sleep(PAUSE).await;
    }
}
