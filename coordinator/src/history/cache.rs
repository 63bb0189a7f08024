//! A bounded cache of history segments on a coordinator's disk, in blocks. It starts empty.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use dagmar_common::error::Error;
use dagmar_runs::history::segment_index::StoredSegment;
use dagmar_storage::files;

/// Small enough for reading one run, and large enough for a scan of all.
const BLOCK_BYTES: u64 = 128 << 10;

/// The name of a segment, and the number of a block in it.
type BlockKey = (String, u64);

pub struct BlockCache {
    directory: PathBuf,
    bytes_max: u64,
    blocks: Mutex<Blocks>,
}

#[derive(Default)]
struct Blocks {
    by_key: HashMap<BlockKey, Block>,
    by_last_use: BTreeMap<u64, BlockKey>,
    /// Counts insertions and reads, and serves as the clock for [`Block::last_use`].
    uses: u64,
    bytes: u64,
}

struct Block {
    last_use: u64,
    bytes: u64,
    /// The files are never synced, and a damaged one must count as a miss.
    checksum: u32,
}

impl Blocks {
    /// Adds a block as the most recently used one. The key must not be present.
    fn insert(&mut self, key: BlockKey, bytes: u64, checksum: u32) {
        self.uses += 1;
        let block = Block {
            last_use: self.uses,
            bytes,
            checksum,
        };
        self.by_last_use.insert(block.last_use, key.clone());
        self.by_key.insert(key, block);
        self.bytes += bytes;
    }

    /// Finds a block, and makes it the most recently used one.
    fn touch(&mut self, key: &BlockKey) -> Option<&Block> {
        let block = self.by_key.get_mut(key)?;
        self.by_last_use.remove(&block.last_use);
        self.uses += 1;
        block.last_use = self.uses;
        self.by_last_use.insert(block.last_use, key.clone());
        Some(block)
    }
}

impl BlockCache {
    pub fn new(directory: PathBuf, bytes_max: u64) -> Result<BlockCache, Error> {
        // The checksums are kept only in memory, so the blocks of an earlier process are useless.
        let _ = fs::remove_dir_all(&directory);
        files::create_dir_all(&directory)?;
        Ok(BlockCache {
            directory,
            bytes_max,
            blocks: Mutex::default(),
        })
    }

    /// Reads a range of a segment. `fetch` is called at most once, for the first missing block and
    /// all that follow.
    pub fn read(
        &self,
        segment: &StoredSegment,
        range: Range<u64>,
        fetch: impl FnOnce(Range<u64>) -> Result<Vec<u8>, Error>,
    ) -> Result<Vec<u8>, Error> {
        if self.bytes_max == 0 {
            return fetch(range);
        }
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let mut bytes = Vec::new();
        for number in numbers.clone() {
            if let Some(block) = self.get(&(segment.name.clone(), number)) {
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
        for (number, block) in (first_block..).zip(bytes.chunks(BLOCK_BYTES as usize)) {
            let key = (segment.name.clone(), number);
            let mut blocks = self.blocks();
            self.evict(&mut blocks, &key);
            let block_bytes = block.len() as u64;
            if block_bytes > self.bytes_max || fs::write(self.path(&key), block).is_err() {
                let _ = fs::remove_file(self.path(&key));
                return;
            }

            blocks.insert(key, block_bytes, crc32c::crc32c(block));
            while blocks.bytes > self.bytes_max
                && let Some((_, oldest)) = blocks.by_last_use.pop_first()
            {
                self.evict(&mut blocks, &oldest);
            }
        }
    }

    /// Deletes the blocks of all other segments.
    pub fn retain<'a>(&self, segments: impl IntoIterator<Item = &'a StoredSegment>) {
        let names: HashSet<&String> = segments.into_iter().map(|segment| &segment.name).collect();
        let mut blocks = self.blocks();
        let stale = blocks
            .by_key
            .keys()
            .filter(|(name, _)| !names.contains(name));
        for key in Vec::from_iter(stale.cloned()) {
            self.evict(&mut blocks, &key);
        }
    }

    fn get(&self, key: &BlockKey) -> Option<Vec<u8>> {
        let checksum = self.blocks().touch(key)?.checksum;
        fs::read(self.path(key))
            .ok()
            .filter(|bytes| crc32c::crc32c(bytes) == checksum)
    }

    fn evict(&self, blocks: &mut Blocks, key: &BlockKey) {
        if let Some(block) = blocks.by_key.remove(key) {
            blocks.by_last_use.remove(&block.last_use);
            blocks.bytes -= block.bytes;
            // If this fails, the next start removes the file.
            let _ = fs::remove_file(self.path(key));
        }
    }

    fn path(&self, (segment, number): &BlockKey) -> PathBuf {
        self.directory.join(format!("{segment}.{number}"))
    }

    fn blocks(&self) -> MutexGuard<'_, Blocks> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_refetches_damaged_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let cache = BlockCache::new(dir.path().join("cache"), 2 * BLOCK_BYTES).unwrap();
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

        fs::write(cache.path(&("s".into(), 0)), "damaged").unwrap();
        assert!(is_fetched(1..2) && is_fetched(0..segment.bytes) && files() == 2);
        cache.retain([]);
        assert_eq!(files(), 0);
    }
}
