//! Copies results from a cache into a file, page by page.

use std::path::Path;

use allhands_common::wire::cache_transfer::{ResultFilter, TransferRequest, TransferResponse};
use anyhow::{Context, ensure};

use super::cache::{Cache, blobs_of, failure};
use super::file::Writer;
use super::progress::Progress;
use super::report::{Reason, Report};

pub(super) fn run(
    cache: &mut dyn Cache,
    filter: &ResultFilter,
    path: &Path,
) -> anyhow::Result<Report> {
    let cannot_write = || format!("cannot write {}", path.display());
    let mut file = Writer::create(path).with_context(cannot_write)?;
    let total = cache.count(filter)?.all;
    ensure!(
        total.results > 0 || filter.owner.is_none() && filter.namespace.is_none(),
        "no cached result has that namespace or owner: `allhands cache stat` lists them"
    );
    let mut progress = Progress::new("exporting", total.bytes);
    let mut report = Report::new("exported");
    let mut after = None;
    loop {
        let response = cache.request(TransferRequest::Read { filter: filter.clone(), after })?;
        let TransferResponse::Page { mut page, damaged, next } = response else {
            return Err(failure(response));
        };
        for function in &damaged {
            report.add_left_out(function, Reason::Damaged);
        }
        let mut blobs = blobs_of(&page);
        blobs.retain(|blob| !file.has_blob(blob));
        cache.read_blobs(&blobs, &mut |blob, source| {
            file.add_blob(blob, source).with_context(cannot_write)
        })?;
        progress.advance(page.results.iter().map(|result| result.bytes()).sum());
        page.results.retain(|result| {
            let is_whole = result.blobs().iter().all(|blob| file.has_blob(blob));
            match is_whole {
                true => report.add_moved(&page.owner, result),
                false => {
                    report.add_left_out(&page.functions[result.function as usize], Reason::DataLost)
                }
            }
            is_whole
        });
        if !page.results.is_empty() {
            file.add_page(page).with_context(cannot_write)?;
        }
        if next.is_none() {
            file.finish().with_context(cannot_write)?;
            return Ok(report);
        }
        after = next;
    }
}
