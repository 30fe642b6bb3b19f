//! Copies results from a file into a cache, in three passes over the file.
//!
//! The first checks all of it, so that a damaged file changes nothing. The second writes. The third
//! asks the cache what it has, because later results may have evicted earlier ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use allhands_common::wire::cache_transfer::{
    PageResult, ResultPage, TransferRequest, TransferResponse,
};
use anyhow::{Context, ensure};

use super::cache::{Cache, failure};
use super::file::Reader;
use super::owners::{Importer, new_owners};
use super::progress::Progress;
use super::report::{Reason, Report};

/// Which results of a file are imported, and for whom.
#[derive(Debug, Default)]
pub(crate) struct ImportOptions {
    pub(crate) namespace: Option<String>,
    /// Selects results by their owner in the file.
    pub(crate) owner: Option<String>,
    pub(crate) new_owner: Option<String>,
    /// The name under which the importer's programs connect, if it is known.
    pub(crate) program_owner: Option<String>,
}

impl ImportOptions {
    /// The selected part of a page, unless it is empty.
    fn select(&self, mut page: ResultPage) -> Option<ResultPage> {
        if let Some(namespace) = &self.namespace {
            // The other functions must go too, or the cache would list them.
            let mut new_indexes = Vec::new();
            for function in std::mem::take(&mut page.functions) {
                let is_selected = function.namespace == *namespace;
                new_indexes.push(is_selected.then_some(page.functions.len() as u32));
                page.functions.extend(is_selected.then_some(function));
            }
            let renumber = |it: PageResult| {
                Some(PageResult { function: new_indexes[it.function as usize]?, ..it })
            };
            page.results = page.results.into_iter().filter_map(renumber).collect();
        }
        let has_owner = self.owner.as_ref().is_none_or(|owner| *owner == page.owner);
        (has_owner && !page.results.is_empty()).then_some(page)
    }
}

pub(super) fn run(
    cache: &mut dyn Cache,
    path: &Path,
    importer: &Importer,
    options: &ImportOptions,
) -> anyhow::Result<Report> {
    let mut bytes_by_owner = BTreeMap::<String, u64>::new();
    let mut listing = BTreeSet::new();
    let file = Reader::open(path, |page| {
        listing.extend(
            page.functions.iter().map(|it| format!("{:?} of {}", it.namespace, page.owner)),
        );
        if let Some(page) = options.select(page) {
            *bytes_by_owner.entry(page.owner.clone()).or_default() += bytes_of(&page);
        }
    });
    let file = file.with_context(|| format!("nothing was imported from {}", path.display()))?;
    ensure!(
        listing.is_empty() || !bytes_by_owner.is_empty(),
        "no result in {} has that namespace or owner: it has the namespaces {}",
        path.display(),
        Vec::from_iter(listing).join(", ")
    );
    let owners = new_owners(bytes_by_owner.keys().cloned().collect(), importer, options)?;
    let total_bytes = owners.keys().map(|owner| bytes_by_owner[owner]).sum();
    let for_each_page = |activity, visit: &mut dyn FnMut(ResultPage) -> anyhow::Result<()>| {
        let mut progress = Progress::new(activity, total_bytes);
        for page in file.pages() {
            let page = page.with_context(|| format!("cannot read {} again", path.display()))?;
            if let Some(page) = options.select(page)
                && let Some(owner) = owners.get(&page.owner)
            {
                let bytes = bytes_of(&page);
                visit(ResultPage { owner: owner.clone(), ..page })?;
                progress.advance(bytes);
            }
        }
        anyhow::Ok(())
    };
    for_each_page("importing", &mut |page| cache.write(page, &file))?;
    cache.finish_writes();
    let mut report = Report::new("imported");
    for_each_page("confirming", &mut |page| confirm(cache, &page, &mut report))?;
    Ok(report)
}

fn bytes_of(page: &ResultPage) -> u64 {
    page.results.iter().map(PageResult::bytes).sum()
}

/// Reports for each result whether the cache can serve it, or a newer one.
fn confirm(cache: &mut dyn Cache, page: &ResultPage, report: &mut Report) -> anyhow::Result<()> {
    let keys = page.results.iter().map(|result| result.key).collect();
    let response = cache.request(TransferRequest::Find { owner: page.owner.clone(), keys })?;
    let TransferResponse::Found(found) = response else { return Err(failure(response)) };
    let blobs: Vec<_> = found.iter().flatten().flat_map(|it| &it.blobs).copied().collect();
    let absent = cache.absent_blobs(&blobs)?;
    for (result, found) in page.results.iter().zip(found) {
        let function = &page.functions[result.function as usize];
        match found.filter(|found| found.computed_at_ms >= result.computed_at_ms) {
            None => report.add_left_out(function, Reason::CacheFull),
            Some(found) if found.blobs.iter().all(|blob| !absent.contains(blob)) => {
                report.add_moved(&page.owner, result)
            }
            Some(found) if found.computed_at_ms > result.computed_at_ms => {
                report.add_left_out(function, Reason::Superseded)
            }
            Some(_) => report.add_left_out(function, Reason::NoWorker),
        }
    }
    Ok(())
}
