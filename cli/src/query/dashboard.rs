//! `allhands dashboard`: a link from each coordinator that serves pages.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use allhands_common::wire::admin::{Answer, Question};
use anyhow::ensure;
use serde::Serialize;

use super::with_user;
use crate::args::Query;
use crate::output;

/// How long the other coordinators may take once one has answered.
const OTHERS: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize)]
struct LinksView {
    /// By coordinator.
    links: BTreeMap<u64, String>,
}

pub(crate) fn dashboard(query: &Query) -> anyhow::Result<()> {
    with_user(query, async |operator| {
        let question = Question::Dashboard { login: true };
        let first = operator.ask(&question).await?;
        let all = operator.ask_each(&question, std::iter::empty(), OTHERS).await;
        let links = all.into_iter().chain([first]).filter_map(|answer| match answer {
            Answer::Dashboard { coordinator, link } => Some((coordinator.0, link?)),
            _ => None,
        });
        let view = LinksView { links: links.collect() };
        ensure!(
            !view.links.is_empty(),
            "no coordinator that answers serves pages: start one with `--http 9100`"
        );
        output::say("Open one of these. Each logs you in once, within five minutes:");
        output::print(&view, query.json)
    })
}

impl Display for LinksView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.links.values().try_for_each(|link| writeln!(f, "{link}"))
    }
}
