//! Puts the blocks of [saves](allhands_calls::outputs::save) into packs. A block that a pack has
//! already is not stored again, so only changes travel, also within a large file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use allhands_calls::outputs::save::Extent;
use allhands_common::blob::BlobRef;
use allhands_common::hash_map::HashMap;

/// A pack is sealed at this size. It stays whole as long as one of its blocks is in use.
const PACK_BYTES_MAX: u64 = 64 << 20;

/// Smaller packs are merged, and so are the smallest of too many.
const PACK_BYTES_MIN: u64 = 32 << 10;
const PACKS_MAX: usize = 1024;

/// A save moves at most this many old bytes, or else as many as it has new ones.
const MOVED_BYTES_MAX: u64 = 256 << 10;

/// Where packs are kept.
pub(super) trait Store {
    /// Appends to the blob that is being written.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn finish(&mut self) -> io::Result<BlobRef>;
    fn discard(&mut self);
    fn read(&mut self, blob: BlobRef, extent: Extent) -> io::Result<Vec<u8>>;
    fn release(&mut self, blob: BlobRef);
}

#[derive(Debug)]
pub(super) struct Packs<S> {
    store: S,
    by_hash: HashMap<[u8; 32], Extent>,
    pub(super) sealed: BTreeMap<u32, BlobRef>,
    /// The number of the pack that is being written, and its length so far.
    open: u32,
    open_bytes: u64,
    index: Option<BlobRef>,
}

/// A moment to which [`Packs`] can return.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark(u32);

impl<S: Store> Packs<S> {
    /// `sealed` are the packs of an earlier start.
    pub(super) fn new(store: S, sealed: BTreeMap<u32, BlobRef>) -> Self {
        let open = sealed.last_key_value().map_or(0, |(number, _)| number + 1);
        Self { store, by_hash: HashMap::default(), sealed, open, open_bytes: 0, index: None }
    }

    /// The mark before any block is added.
    pub(super) const fn first_mark(&self) -> Mark {
        Mark(self.open)
    }

    /// Returns where `block` is. A new block is taken from `budget`, and is `None` beyond that.
    pub(super) fn add(&mut self, block: &[u8], budget: &mut u64) -> io::Result<Option<Extent>> {
        let hash = *blake3::hash(block).as_bytes();
        if let Some(extent) = self.by_hash.get(&hash) {
            return Ok(Some(*extent));
        }
        let Some(left) = budget.checked_sub(block.len() as u64) else { return Ok(None) };
        *budget = left;
        let extent = self.append(block)?;
        self.by_hash.insert(hash, extent);
        Ok(Some(extent))
    }

    fn append(&mut self, block: &[u8]) -> io::Result<Extent> {
        if self.open_bytes >= PACK_BYTES_MAX {
            self.seal()?;
        }
        let extent = Extent { pack: self.open, offset: self.open_bytes, bytes: block.len() as u64 };
        self.open_bytes += extent.bytes;
        self.store.write(block).map(|()| extent)
    }

    /// Stores all blocks so far.
    pub(super) fn seal(&mut self) -> io::Result<Mark> {
        if self.open_bytes > 0 {
            self.sealed.insert(self.open, self.store.finish()?);
            (self.open, self.open_bytes) = (self.open + 1, 0);
        }
        Ok(Mark(self.open))
    }

    pub(super) fn bytes_since(&self, Mark(first): Mark) -> u64 {
        self.open_bytes + self.sealed.range(first..).map(|(_, blob)| blob.bytes).sum::<u64>()
    }

    /// Forgets all blocks that were added since `mark`. This must follow any error.
    pub(super) fn return_to(&mut self, Mark(first): Mark) {
        self.store.discard();
        (self.open, self.open_bytes) = (self.open + 1, 0);
        self.by_hash.retain(|_, extent| extent.pack < first);
        self.release(|pack| pack >= first);
    }

    /// Moves blocks out of packs that are mostly unused, or too small. Returns their new places.
    /// `mark` is the beginning of this save.
    pub(super) fn compact(
        &mut self,
        live: &BTreeSet<Extent>,
        mark: Mark,
    ) -> io::Result<BTreeMap<Extent, Extent>> {
        let mut budget = match self.bytes_since(mark) {
            0 => return Ok(BTreeMap::new()),
            new => new.max(MOVED_BYTES_MAX),
        };
        let blocks = |pack| {
            let from = live.range(Extent { pack, offset: 0, bytes: 0 }..);
            from.take_while(move |extent| extent.pack == pack)
        };
        let measure = |(pack, blob): (&u32, &BlobRef)| {
            (blocks(*pack).map(|extent| extent.bytes).sum::<u64>(), *pack, *blob)
        };
        let mut old: Vec<_> = self.sealed.range(..mark.0).map(measure).collect();
        old.sort_unstable();
        let surplus = old.len().saturating_sub(PACKS_MAX);
        let mut moved = BTreeMap::new();
        for (rank, (used, pack, blob)) in old.into_iter().enumerate() {
            let is_wasteful = 2 * used < blob.bytes || used < PACK_BYTES_MIN || rank < surplus;
            let Some(left) = budget.checked_sub(used).filter(|_| is_wasteful) else { continue };
            budget = left;
            for extent in blocks(pack) {
                let block = self.store.read(blob, *extent)?;
                moved.insert(*extent, self.append(&block)?);
            }
        }
        self.seal()?;
        for extent in self.by_hash.values_mut() {
            *extent = moved.get(extent).copied().unwrap_or(*extent);
        }
        Ok(moved)
    }

    /// Forgets all blocks but those in `live`.
    pub(super) fn retain(&mut self, live: &BTreeSet<Extent>) {
        self.by_hash.retain(|_, extent| live.contains(extent));
        let used: BTreeSet<_> = live.iter().map(|extent| extent.pack).collect();
        self.release(|pack| !used.contains(&pack));
    }

    fn release(&mut self, is_released: impl Fn(u32) -> bool) {
        let gone: Vec<_> = self.sealed.extract_if(.., |pack, _| is_released(*pack)).collect();
        // Two packs may have equal bytes.
        for (_, blob) in gone.iter().filter(|(_, it)| !self.sealed.values().any(|kept| kept == it))
        {
            self.store.release(*blob);
        }
    }

    /// Stores an index in place of the last one.
    pub(super) fn store_index(&mut self, encoded: &[u8]) -> io::Result<BlobRef> {
        self.store.write(encoded)?;
        let blob = self.store.finish()?;
        if let Some(old) = self.index.replace(blob).filter(|old| *old != blob) {
            self.store.release(old);
        }
        Ok(blob)
    }
}
