//! A cache of history segments on a coordinator's disk, in blocks. It starts empty.
//!
//! Each block is a file, which the coordinator's disk budget deletes when it needs the space. The
//! files are never synced, so each ends with a checksum, and a damaged one counts as a miss.

use std::collections::HashSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_storage::files;
use dagmar_types::error::Error;

use crate::store::segment_index::StoredSegment;

/// Small enough for reading one run, and large enough for a scan of all.
const BLOCK_BYTES: u64 = 128 << 10;

pub struct BlockCache {
    directory: PathBuf,
    /// Without a budget, nothing is cached.
    disk: Option<DiskBudget>,
}

impl BlockCache {
    pub fn new(directory: PathBuf, disk: Option<DiskBudget>) -> Result<BlockCache, Error> {
        // The blocks of an earlier process may be those of another store.
        let _ = fs::remove_dir_all(&directory);
        files::create_dir_all(&directory)?;
        Ok(BlockCache { directory, disk })
    }

    /// Reads a range of a segment. `fetch` is called at most once, for the first missing block and
    /// all that follow.
    pub fn read(
        &self,
        segment: &StoredSegment,
        range: Range<u64>,
        fetch: impl FnOnce(Range<u64>) -> Result<Vec<u8>, Error>,
    ) -> Result<Vec<u8>, Error> {
        if self.disk.is_none() {
            return fetch(range);
        }
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let mut bytes = Vec::new();
        for number in numbers.clone() {
            if let Some(block) = self.get(segment, number) {
                bytes.extend(block);
                continue;
            }
            let end = segment.bytes.min(numbers.end * BLOCK_BYTES);
            let fetched = fetch(number * BLOCK_BYTES..end)?;
            self.insert_from(segment, number, &fetched);
            bytes.extend(fetched);
            break;
        }

        // Trim the whole blocks to the requested range.
        let read_from = numbers.start * BLOCK_BYTES;
        bytes.truncate((range.end - read_from) as usize);
        Ok(bytes.split_off(bytes.len().min((range.start - read_from) as usize)))
    }

    /// Adds consecutive blocks. Without space on the disk, they are simply not cached.
    pub fn insert_from(&self, segment: &StoredSegment, first_block: u64, bytes: &[u8]) {
        let Some(disk) = &self.disk else {
            return;
        };
        for (number, block) in (first_block..).zip(bytes.chunks(BLOCK_BYTES as usize)) {
            let Some(reservation) = disk.reserve_for_cache(block.len() as u64) else {
                return;
            };
            let path = self.path(segment, number);
            if fs::write(&path, [block, &checksum(block)].concat()).is_err() {
                disk.delete_cached(&path);
                return;
            }
            reservation.into_cached(&path);
        }
    }

    /// Deletes the blocks of all other segments.
    pub fn retain<'a>(&self, segments: impl IntoIterator<Item = &'a StoredSegment>) {
        let Some(disk) = &self.disk else {
            return;
        };
        let Ok(entries) = fs::read_dir(&self.directory) else {
            return;
        };
        let names: HashSet<&str> = segments.into_iter().map(|segment| &*segment.name).collect();
        for entry in entries.flatten() {
            let path = entry.path();
            let segment = path.file_stem().unwrap_or_default().to_string_lossy();
            if !names.contains(&*segment) {
                disk.delete_cached(&path);
            }
        }
    }

    fn get(&self, segment: &StoredSegment, number: u64) -> Option<Vec<u8>> {
        let path = self.path(segment, number);
        self.disk.as_ref()?.touch(&path);
        let bytes = fs::read(path).ok()?;
        let (block, stored) = bytes.split_last_chunk()?;
        (checksum(block) == *stored).then(|| block.to_vec())
    }

    fn path(&self, segment: &StoredSegment, number: u64) -> PathBuf {
        self.directory.join(format!("{}.{number}", segment.name))
    }
}

fn checksum(block: &[u8]) -> [u8; 4] {
    crc32c::crc32c(block).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_refetches_damaged_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskBudget::new(dir.path(), Some(2 * BLOCK_BYTES));
        let cache = BlockCache::new(dir.path().join("cache"), Some(disk)).unwrap();
        let content = Vec::from_iter((0..3 * BLOCK_BYTES + 7).map(|at| (at % 251) as u8));
        let segment = StoredSegment {
            name: "s".into(),
            bytes: content.len() as u64,
        };
        let part = |range: Range<u64>| content[range.start as usize..range.end as usize].to_vec();
        let is_fetched = |range: Range<u64>| {
            let mut is_fetched = false;
            let bytes = cache.read(&segment, range.clone(), |range| {
                is_fetched = true;
                Ok(part(range))
            });
            assert_eq!(bytes, Ok(part(range)));
            is_fetched
        };

        let files = || fs::read_dir(&cache.directory).unwrap().count();
        assert!(is_fetched(5..BLOCK_BYTES + 9) && !is_fetched(1..2));
        assert!(is_fetched(3 * BLOCK_BYTES + 1..segment.bytes));
        assert!(
            !is_fetched(1..2) && files() == 2,
            "the block that was used last stays"
        );

        fs::write(cache.path(&segment, 0), "damaged").unwrap();
        assert!(is_fetched(1..2) && is_fetched(0..segment.bytes) && files() == 2);
        cache.retain([]);
        assert_eq!(files(), 0);
    }
}
