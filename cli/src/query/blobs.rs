//! The output of `allhands blobs`.

use std::fmt::{self, Display};

use allhands_common::wire::admin;
use bytesize::ByteSize;
use serde::Serialize;

use crate::output::Table;

/// The blobs that the leader knows of.
#[derive(Debug, Serialize)]
pub(crate) struct BlobsView {
    blobs: Vec<BlobView>,
    /// The number of blobs that are not listed.
    more: u64,
}

#[derive(Debug, Serialize)]
struct BlobView {
    blob: String,
    /// A sample of the workers that hold the blob; `workers_count` is the total.
    workers: Vec<HolderView>,
    workers_count: u32,
    /// The owners' names for a sample of the programs that serve the blob; `clients_count` is the
    /// total.
    clients: Vec<String>,
    clients_count: u32,
    /// The number of workers that wait for the blob.
    wanted_by: u32,
    /// The blob's length.
    bytes: u64,
    /// The number of programs that have handles on the blob.
    handles: u32,
    /// The number of workers that protect the blob from eviction, because a program, a cached
    /// result or a detached job still needs it.
    kept_by: u32,
}

#[derive(Debug, Serialize)]
struct HolderView {
    name: String,
    /// Whether this worker holds the whole blob, rather than only some chunks.
    whole: bool,
}

impl BlobsView {
    pub(crate) fn new(blobs: admin::Blobs) -> Self {
        Self { blobs: blobs.blobs.into_iter().map(BlobView::new).collect(), more: blobs.omitted }
    }
}

impl BlobView {
    fn new(blob: admin::BlobView) -> Self {
        let holder = |(name, whole)| HolderView { name, whole };
        Self {
            blob: blob.blob.to_string(),
            workers: blob.workers.into_iter().map(holder).collect(),
            workers_count: blob.workers_count,
            clients: blob.clients,
            clients_count: blob.clients_count,
            wanted_by: blob.wanted_by,
            bytes: blob.bytes,
            handles: blob.handles,
            kept_by: blob.kept_by,
        }
    }

    fn format_workers(&self) -> String {
        let name = |one: &HolderView| match one.whole {
            true => one.name.clone(),
            false => format!("{} (part)", one.name),
        };
        join_names(self.workers.iter().map(name).collect(), self.workers_count)
    }
}

/// Joins `names` with commas, and appends "and N more" if `count` exceeds the number of names.
fn join_names(mut names: Vec<String>, count: u32) -> String {
    let more = (count as usize).saturating_sub(names.len());
    if more > 0 {
        names.push(format!("and {more} more"));
    }
    if names.is_empty() { "-".into() } else { names.join(", ") }
}

impl Display for BlobsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new([
            "blob",
            "size",
            "handles",
            "kept by",
            "wanted by",
            "offered by",
            "workers",
        ]);
        for blob in &self.blobs {
            table.add_row([
                blob.blob.clone(),
                ByteSize(blob.bytes).to_string(),
                blob.handles.to_string(),
                blob.kept_by.to_string(),
                blob.wanted_by.to_string(),
                join_names(blob.clients.clone(), blob.clients_count),
                blob.format_workers(),
            ]);
        }
        write!(f, "{table}")?;
        if self.more > 0 { writeln!(f, "and {} more", self.more) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use allhands_common::id::BlobId;

    use super::*;

    #[test]
    fn list_of_blobs_shows_a_few_workers_per_blob_and_counts_the_rest() {
        let view = BlobsView::new(admin::Blobs {
            blobs: vec![admin::BlobView {
                blob: BlobId([0xab; 32]),
                workers: vec![("worker-1".into(), true), ("worker-2".into(), false)],
                workers_count: 5,
                clients: Vec::new(),
                clients_count: 0,
                wanted_by: 3,
                bytes: 1 << 20,
                handles: 1,
                kept_by: 2,
            }],
            omitted: 7,
        });
        let text = view.to_string();
        let last = "1.0 MiB  1        2        3          -           worker-1, worker-2 (part), and 3 more\nand 7 more\n";
        assert!(text.ends_with(last), "{text}");
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["blobs"][0]["workers"][1]["whole"], false);
        assert_eq!(json["blobs"][0]["blob"], "ab".repeat(32));
    }
}
