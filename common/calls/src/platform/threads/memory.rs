//! Blobs in the memory of this process. Nothing leaves the process, so a blob is named by a counter
//! instead of its hash.

use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use allhands_common::blob::{BlobId, BlobRef};
use allhands_common::sorted::SortedMap;
use allhands_portable::sync::Mutex;
use memmap2::{Mmap, MmapMut};

/// The live blobs. Each removes itself when it is dropped.
static BLOBS: Mutex<SortedMap<BlobId, Weak<Contents>>> = Mutex::new(SortedMap::new());

/// Bytes that never change. They live as long as a clone does.
#[derive(Debug, Clone)]
pub struct Blob(Arc<Contents>);

#[derive(Debug)]
struct Contents {
    id: BlobId,
    map: Map,
}

/// The name and the length of a blob or a file.
#[derive(Debug, Clone, Copy)]
pub struct Manifest(pub(super) BlobRef);

impl Manifest {
    pub const fn id(&self) -> BlobId {
        self.0.id
    }

    pub const fn bytes(&self) -> u64 {
        self.0.bytes
    }
}

impl Blob {
    /// Copies `bytes` into pages of their own, which are aligned for any element.
    ///
    /// # Errors
    /// There is not enough memory.
    pub fn copy_of(bytes: &[u8]) -> io::Result<Self> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let mut id = BlobId::default();
        id.0[..8].copy_from_slice(&NEXT_NUMBER.fetch_add(1, Ordering::Relaxed).to_le_bytes());

        let pages = copy_to_pages(bytes)?.map(MmapMut::make_read_only).transpose()?;
        let contents = Arc::new(Contents { id, map: Map::new(pages) });
        BLOBS.lock().insert(id, Arc::downgrade(&contents));
        Ok(Self(contents))
    }

    pub(crate) fn find(id: &BlobId) -> Option<Self> {
        BLOBS.lock().get(id)?.upgrade().map(Self)
    }

    pub fn id(&self) -> BlobId {
        self.0.id
    }

    pub fn blob_ref(&self) -> BlobRef {
        BlobRef { id: self.0.id, bytes: self.0.map.len() as u64 }
    }

    pub fn manifest(&self) -> Manifest {
        Manifest(self.blob_ref())
    }

    pub(crate) fn map_all(&self) -> Map {
        self.0.map.clone()
    }

    /// # Errors
    /// None. A blob on disk can fail here.
    pub fn map(&self, range: Range<u64>) -> io::Result<Map> {
        Ok(self.0.map.part(range))
    }

    /// # Errors
    /// None. A blob on disk can fail here.
    pub fn file_range(&self, range: Range<u64>) -> io::Result<FileRange> {
        self.map(range).map(FileRange)
    }
}

impl Drop for Contents {
    fn drop(&mut self) {
        BLOBS.lock().remove(&self.id);
    }
}

/// Read-only bytes of a blob or a file.
#[derive(Clone)]
pub struct Map {
    /// `None` for no bytes, which cannot be mapped.
    pages: Option<Arc<Mmap>>,
    range: Range<usize>,
}

impl Map {
    pub(super) fn new(pages: Option<Mmap>) -> Self {
        let range = 0..pages.as_ref().map_or(0, |pages| pages.len());
        Self { pages: pages.map(Arc::new), range }
    }

    pub(super) fn part(&self, range: Range<u64>) -> Self {
        let at = |offset: u64| self.range.start + offset as usize;
        Self { pages: self.pages.clone(), range: at(range.start)..at(range.end) }
    }
}

impl Deref for Map {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.pages.as_ref().map_or(&[], |pages| &pages[self.range.clone()])
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("bytes", &self.len()).finish()
    }
}

/// The source of a [`PrivateMap`].
#[derive(Debug)]
pub struct FileRange(pub(super) Map);

impl FileRange {
    /// # Errors
    /// There is not enough memory.
    pub fn map_private(&self) -> io::Result<PrivateMap> {
        copy_to_pages(&self.0).map(PrivateMap)
    }
}

/// A copy that its owner may write.
#[derive(Debug)]
pub struct PrivateMap(Option<MmapMut>);

impl Deref for PrivateMap {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl DerefMut for PrivateMap {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.0.as_deref_mut().unwrap_or_default()
    }
}

fn copy_to_pages(bytes: &[u8]) -> io::Result<Option<MmapMut>> {
    if bytes.is_empty() {
        return Ok(None);
    }

    let mut pages = MmapMut::map_anon(bytes.len())?;
    pages.copy_from_slice(bytes);
    Ok(Some(pages))
}
