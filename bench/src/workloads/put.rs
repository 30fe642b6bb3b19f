//! Puts an array into a chunk store. The limit is hashing it plus writing it to the page cache,
//! each measured alone with as many threads as the store uses. Measures the crate `store` alone.

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::{Duration, Instant};

use allhands_common::blob::{CHUNK_BYTES, ChunkId, Manifest};
use allhands_common::id::ClusterId;
use allhands_store::blobs::Store;

use crate::Arguments;
use crate::measure::Line;
use crate::nodes::content;

const MIB: u64 = 512;

/// Threads that the store hashes and writes with, at most.
const THREADS_MAX: usize = 4;

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let bytes = arguments.mib.unwrap_or(MIB) << 20;
    let content = content(bytes, 0);
    let id = Manifest::from_data(&content)?.id();
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory.path().join("store"), ClusterId([1; 16]), u64::MAX / 2)?;
    for rep in 0..arguments.repeats {
        let print = |system: &str, took: Duration| {
            let mut line = Line::new(system, "put", bytes >> 20, rep, took);
            line.bytes_per_s = Some(bytes as f64 / took.as_secs_f64());
            line.print()
        };
        let hash = by_several(&content, |chunk, _| {
            black_box(ChunkId::of(black_box(chunk)));
            Ok(())
        })?;
        let path = directory.path().join("plain");
        let file = File::create_new(&path)?;
        let write = by_several(&content, |chunk, at| file.write_all_at(chunk, at))?;
        drop(file);
        std::fs::remove_file(&path)?;

        let begun = Instant::now();
        let blob = store.put_bytes(&content)?;
        let memory = begun.elapsed();
        anyhow::ensure!(blob.id() == id, "another blob was put");
        drop(blob);
        store.remove(&id)?;
        let begun = Instant::now();
        let blob = store.put(&content[..])?;
        let stream = begun.elapsed();
        anyhow::ensure!(blob.id() == id, "another blob was put");
        drop(blob);
        store.remove(&id)?;

        print("blake3", hash)?;
        print("write", write)?;
        print("limit", hash + write)?;
        print("allhands", memory)?;
        print("allhands-stream", stream)?;
    }
    Ok(())
}

/// Times `work` over all chunks, on several threads. `work` gets a chunk and its offset in bytes.
fn by_several(
    content: &[u8],
    work: impl Fn(&[u8], u64) -> io::Result<()> + Sync,
) -> anyhow::Result<Duration> {
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    let chunk = CHUNK_BYTES as usize;
    let share = content.len().div_ceil(threads).next_multiple_of(chunk);
    let begun = Instant::now();
    let written: io::Result<()> = thread::scope(|scope| {
        let part = |(part, bytes): (usize, &[u8])| {
            let mut chunks = bytes.chunks(chunk).enumerate();
            chunks.try_for_each(|(at, bytes)| work(bytes, (part * share + at * chunk) as u64))
        };
        let parts = content.chunks(share).enumerate();
        let threads: Vec<_> = parts.map(|one| scope.spawn(move || part(one))).collect();
        let mut ended = threads.into_iter().map(thread::ScopedJoinHandle::join);
        ended.try_for_each(|ended| ended.unwrap_or_else(|_| Err(io::ErrorKind::Other.into())))
    });
    written?;
    Ok(begun.elapsed())
}
