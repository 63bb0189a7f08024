//! Reads and writes the segments of the history: immutable objects in the store, each with the
//! archives or the output of many runs.
//!
//! The name of a segment is `history/POSITION-RANDOM`. `POSITION` is a counter in the replicated
//! state, which grows with each change to the history. So if a backup of the state has position 7,
//! all runs that were archived or removed since are in segments with a position of 7 or more, and a
//! restore reads only those.

use std::ops::Range;
use std::path::Path;

use dagmar_api::new_request_id;
use dagmar_storage::{SharedStore, files};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::HistoryPosition;
use dagmar_types::namespace::Namespace;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::Archive;
use crate::store::segment::{
    FinishedSegment, HistoryEntry, PackedArchive, read_contents, read_verified,
};
use crate::store::segment_index::StoredSegment;
use crate::threads::concurrently;

pub const HISTORY_DIR: &str = "history";
/// Requests that are sent at the same time.
pub(super) const CONCURRENCY: usize = 8;
const READ_AHEAD_BYTES: u64 = 8 << 20;

/// All methods block; call them outside the async runtime.
#[derive(Clone)]
pub struct SegmentStore {
    pub(super) store: SharedStore,
    pub(super) runtime: Handle,
}

/// The part of a segment that a sequential reader has in memory.
#[derive(Default)]
struct ReadWindow {
    covered: Range<u64>,
    bytes: Vec<u8>,
}

impl SegmentStore {
    pub fn new(store: SharedStore, runtime: Handle) -> Self {
        SegmentStore { store, runtime }
    }

    /// The store of a coordinator that has no shared one: its data directory.
    pub fn local(data_dir: &Path, runtime: Handle) -> Result<Self, Error> {
        let store = SharedStore::open(&format!("file://{}", data_dir.display()))?;
        Ok(SegmentStore::new(store, runtime))
    }

    pub fn for_namespace(&self, namespace: &Namespace) -> Self {
        SegmentStore::new(self.store.for_namespace(namespace), self.runtime.clone())
    }

    /// Moves the segments of a data directory into this store.
    pub fn take_over(&self, data_dir: &Path) -> Result<(), Error> {
        for segment in SegmentStore::local(data_dir, self.runtime.clone())?.list()? {
            let path = data_dir.join(key(&segment));
            self.upload_as(&segment, &path)?;
            files::remove_if_exists(&path)?;
        }
        Ok(())
    }

    pub fn list(&self) -> Result<SortedSet<StoredSegment>, Error> {
        let files = self
            .runtime
            .block_on(self.store.list_with_sizes(HISTORY_DIR, ""))?;
        let segments = files
            .into_iter()
            .map(|(name, bytes)| StoredSegment { name, bytes });
        Ok(segments
            .filter(|segment| position_of(segment).is_some())
            .collect())
    }

    /// Stores a segment durably under a new name.
    pub fn upload(
        &self,
        segment: &FinishedSegment,
        position: HistoryPosition,
    ) -> Result<StoredSegment, Error> {
        let name = format!("{:020}-{:032x}", position.0, new_request_id()?.0);
        let stored = StoredSegment {
            name,
            bytes: segment.bytes,
        };
        self.upload_as(&stored, segment.file.path())?;
        Ok(stored)
    }

    fn upload_as(&self, segment: &StoredSegment, path: &Path) -> Result<(), Error> {
        self.runtime
            .block_on(self.store.put_files(&[(key(segment), path.to_owned())]))?;
        // Read the table of contents back, because some stores expose partially written objects, and
        // the caller is about to delete the only other copy of the data.
        self.contents(segment).map(drop)
    }

    /// Fails with [`Code::Busy`] if the segment no longer exists.
    pub fn read(&self, segment: &StoredSegment, range: Range<u64>) -> Result<Vec<u8>, Error> {
        let bytes = self
            .runtime
            .block_on(self.store.get_range_if_exists(&key(segment), range))?;
        bytes.ok_or_else(|| {
            Error::new(
                Code::Busy,
                format!("{} has just been replaced", self.describe(segment)),
            )
            .with_help("try again")
        })
    }

    pub fn contents(&self, segment: &StoredSegment) -> Result<Vec<HistoryEntry>, Error> {
        read_contents(&self.describe(segment), segment.bytes, &|range| {
            self.read(segment, range)
        })
    }

    /// Reads ranges of a segment with few requests, if they come in ascending order.
    pub fn sequential_reader(
        &self,
        segment: &StoredSegment,
    ) -> impl Fn(Range<u64>) -> Result<Vec<u8>, Error> {
        let window = Mutex::new(ReadWindow::default());
        move |range: Range<u64>| {
            let ReadWindow { covered, bytes } = &mut *window.lock();
            if range.start < covered.start || range.end > covered.end {
                let ahead = segment.bytes.min(range.start + READ_AHEAD_BYTES);
                let wanted = range.start..range.end.max(ahead);
                *bytes = self.read(segment, wanted.clone())?;
                *covered = wanted;
            }
            let offset = (range.start - covered.start) as usize;
            Ok(bytes[offset..][..(range.end - range.start) as usize].to_vec())
        }
    }

    /// Reads a whole segment, and checks every entry.
    pub fn verify(&self, segment: &StoredSegment) -> Result<(), Error> {
        let read = self.sequential_reader(segment);
        for entry in &self.contents(segment)? {
            read_verified(entry, &read, |_| Ok(()))?;
        }
        Ok(())
    }

    /// The contents of a few segments, in their order.
    pub fn contents_of(&self, segments: &[StoredSegment]) -> Vec<Result<Vec<HistoryEntry>, Error>> {
        concurrently(segments, CONCURRENCY, |segment| self.contents(segment))
    }

    /// Opens an archive without an index or a cache.
    pub fn open(&self, segment: &StoredSegment, entry: &HistoryEntry) -> Result<Archive, Error> {
        let name = format!("the archive of {} in {}", entry.run, self.describe(segment));
        let store = self.clone();
        let segment = segment.clone();
        let Range { start, end } = entry.body.clone();
        let read =
            move |range: Range<u64>| store.read(&segment, start + range.start..start + range.end);
        Archive::packed(PackedArchive::open(name, end - start, Box::new(read))?)
    }

    pub fn delete(&self, segments: &[StoredSegment]) -> Result<(), Error> {
        let delete =
            |segment: &StoredSegment| self.runtime.block_on(self.store.remove_file(&key(segment)));
        segments
            .chunks(CONCURRENCY)
            .flat_map(|chunk| concurrently(chunk, CONCURRENCY, delete))
            .collect()
    }

    pub fn describe(&self, segment: &StoredSegment) -> String {
        format!("{} of {}", key(segment), self.store.url())
    }
}

/// None for an object that is not a segment.
pub fn position_of(segment: &StoredSegment) -> Option<HistoryPosition> {
    let (position, random) = segment.name.split_once('-')?;
    // The random part is parsed only to validate the name.
    u128::from_str_radix(random, 16).ok()?;
    position.parse().ok().map(HistoryPosition)
}

fn key(segment: &StoredSegment) -> String {
    format!("{HISTORY_DIR}/{}", segment.name)
}
