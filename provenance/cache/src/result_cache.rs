//! The result cache: small files, by key, that lead to the traces of earlier attempts.
//!
//! An entry holds no result and keeps nothing alive. It is usable while its traces exist, and a
//! damaged one is a cache miss.
//!
//! Parts of a key are known only once the step has run, so a lookup has two levels. A first entry
//! lists [`Selector`]s: which such parts earlier attempts used. Completing the key with a
//! selector's parts leads to the entry with the results.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};
use dagmar_storage::files::{self, AtomicFile, Durability};
use dagmar_storage::trace::Salt;
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::inputs::StepInput;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::time::WallTime;

const DIRECTORY: &str = "results";
const SALT_FILE: &str = "salt";
const VERSION: u16 = 3;
/// An entry keeps this many of the newest results. A lookup may have to validate each.
const RESULTS_MAX: usize = 8;
/// An entry keeps this many of the newest selectors.
const SELECTORS_MAX: usize = 16;

/// What is stored under one key. Both lists start with the newest item.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CacheEntry {
    pub results: Vec<CachedResult>,
    pub selectors: Vec<Selector>,
}

/// A successful attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CachedResult {
    pub trace: Digest,
    pub run: RunId,
    /// The dot path of the step.
    pub step: String,
    pub started_at: WallTime,
    /// The key of the entry whose selector leads to this result. Pruning keeps the selectors of
    /// that entry for as long as this result exists.
    pub selectors_entry: Digest,
}

/// The parts of a key that are known only once a step has run, such as the parameters that a
/// function has asked for. Sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Selector(pub Vec<StepInput>);

/// The entries in a directory.
#[derive(Clone, Debug)]
pub struct ResultCache {
    directory: PathBuf,
}

impl CacheEntry {
    pub fn of(result: CachedResult) -> CacheEntry {
        CacheEntry {
            results: vec![result],
            selectors: Vec::new(),
        }
    }

    /// None if the bytes are damaged.
    pub fn from_bytes(bytes: &[u8]) -> Option<CacheEntry> {
        let body = envelope::open(EnvelopeKind::CacheEntry, VERSION, bytes).ok()?;
        encoding::decode(body).ok()
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        envelope::seal_encoded(EnvelopeKind::CacheEntry, VERSION, self)
    }

    /// This entry, followed by as much of an older one as fits.
    #[must_use]
    pub fn followed_by(mut self, mut older: CacheEntry) -> CacheEntry {
        older
            .results
            .retain(|old| self.results.iter().all(|new| new.trace != old.trace));
        older.selectors.retain(|old| !self.selectors.contains(old));
        self.results.append(&mut older.results);
        self.selectors.append(&mut older.selectors);
        self.results.truncate(RESULTS_MAX);
        self.selectors.truncate(SELECTORS_MAX);
        self
    }

    pub fn is_empty(&self) -> bool {
        self.results.is_empty() && self.selectors.is_empty()
    }

    /// Drops the results whose traces are gone, and the selectors that lead to no result. Returns
    /// the entries to rewrite, and the empty ones to remove.
    pub fn prune(
        entries: SortedMap<Digest, CacheEntry>,
        has_trace: impl Fn(Digest) -> bool,
    ) -> Vec<(Digest, CacheEntry)> {
        let results = entries.values().flat_map(|entry| &entry.results);
        let live = results.filter(|result| has_trace(result.trace));
        let (live_traces, live_selector_entries): (HashSet<Digest>, HashSet<Digest>) = live
            .map(|result| (result.trace, result.selectors_entry))
            .unzip();
        let mut changed = Vec::new();
        for (key, mut entry) in entries {
            let count_before = entry.results.len();
            entry
                .results
                .retain(|result| live_traces.contains(&result.trace));
            if !live_selector_entries.contains(&key) {
                entry.selectors.clear();
            }
            if entry.results.len() < count_before || entry.is_empty() {
                changed.push((key, entry));
            }
        }
        changed
    }
}

impl CachedResult {
    /// The step as users name it, such as `etl-7/load`.
    pub fn reference(&self) -> String {
        format_step_reference(&self.run, &self.step)
    }
}

impl ResultCache {
    /// The cache next to a blob store. Its directory is created by the first write.
    pub fn next_to(store: &Path) -> ResultCache {
        ResultCache {
            directory: store.with_file_name(DIRECTORY),
        }
    }

    /// A missing or damaged entry is empty.
    pub fn read(&self, key: Digest) -> Result<CacheEntry, Error> {
        let bytes = files::read_if_exists(&self.path(key))?;
        Ok(bytes
            .and_then(|bytes| CacheEntry::from_bytes(&bytes))
            .unwrap_or_default())
    }

    /// Puts results and selectors in front of those that their entries have.
    pub fn add(&self, additions: Vec<(Digest, CacheEntry)>) -> Result<(), Error> {
        let _lock = self.lock()?;
        for (key, new) in additions {
            let old = self.read(key)?;
            self.write(key, &new.followed_by(old))?;
        }
        Ok(())
    }

    /// Makes `result` the only one in its entry.
    pub fn replace(&self, key: Digest, result: CachedResult) -> Result<(), Error> {
        let _lock = self.lock()?;
        self.write(key, &CacheEntry::of(result))
    }

    /// Replaces the `expected` result of an entry. If the entry has another one, somebody else has
    /// written it meanwhile, and it is emptied.
    pub fn replace_or_clear(
        &self,
        key: Digest,
        expected: &CachedResult,
        new: Option<CachedResult>,
    ) -> Result<(), Error> {
        let _lock = self.lock()?;
        match new {
            Some(new) if self.read(key)?.results.first() == Some(expected) => {
                self.write(key, &CacheEntry::of(new))
            }
            _ => self.remove(key),
        }
    }

    /// Takes the result with a trace out of some entries.
    pub fn withdraw(&self, keys: &[Digest], trace: Digest) -> Result<(), Error> {
        let _lock = self.lock()?;
        for &key in keys {
            let mut entry = self.read(key)?;
            entry.results.retain(|result| result.trace != trace);
            self.write(key, &entry)?;
        }
        Ok(())
    }

    pub fn remove(&self, key: Digest) -> Result<(), Error> {
        files::remove_if_exists(&self.path(key))
    }

    /// False if nothing was ever written to the cache.
    pub fn exists(&self) -> bool {
        self.directory.exists()
    }

    /// See [`CacheEntry::prune`].
    pub fn prune(&self, has_trace: impl Fn(Digest) -> bool) -> Result<(), Error> {
        if !self.exists() {
            return Ok(());
        }
        let _lock = self.lock()?;
        for (key, entry) in CacheEntry::prune(self.entries()?, has_trace) {
            self.write(key, &entry)?;
        }
        Ok(())
    }

    /// Unlike other changes this is durable, because a bad result must not return after a reboot.
    pub fn drop_results(&self, is_bad: &dyn Fn(&CachedResult) -> bool) -> Result<(), Error> {
        if !self.exists() {
            return Ok(());
        }
        let _lock = self.lock()?;
        for (key, mut entry) in self.entries()? {
            if entry.results.iter().any(is_bad) {
                entry.results.retain(|result| !is_bad(result));
                self.write(key, &entry)?;
            }
        }
        // The new files need no sync, since one that has lost its content is a miss.
        files::sync(&self.directory)
    }

    fn entries(&self) -> Result<SortedMap<Digest, CacheEntry>, Error> {
        let listed = fs::read_dir(&self.directory)
            .map_err(|error| Error::storage("read", &self.directory, &error))?;
        let keys = listed
            .flatten()
            .filter_map(|entry| Digest::from_hex(entry.file_name().to_str()?));
        keys.map(|key| Ok((key, self.read(key)?))).collect()
    }

    /// The salt of this catalog; None if no step has been traced yet.
    pub fn existing_salt(&self) -> Result<Option<Salt>, Error> {
        let bytes = files::read_if_exists(&self.directory.join(SALT_FILE))?;
        Ok(bytes.and_then(|bytes| bytes.try_into().ok()).map(Salt))
    }

    /// The salt of this catalog, which the first call creates.
    pub fn salt(&self) -> Result<Salt, Error> {
        if let Some(salt) = self.existing_salt()? {
            return Ok(salt);
        }
        // Check again under the lock: replacing a salt that another process has just created would
        // invalidate its keys.
        let _lock = self.lock()?;
        if let Some(salt) = self.existing_salt()? {
            return Ok(salt);
        }

        let mut salt = [0; 32];
        let path = self.directory.join(SALT_FILE);
        getrandom::fill(&mut salt).map_err(|error| Error::from_cause(Code::Internal, error))?;
        let written = AtomicFile::create_private(&path).and_then(|file| {
            file.as_file().write_all(&salt)?;
            file.commit(Durability::Full)
        });
        written.map_err(|error| Error::storage("write", &path, &error))?;
        Ok(Salt(salt))
    }

    fn path(&self, key: Digest) -> PathBuf {
        self.directory.join(key.to_string())
    }

    fn write(&self, key: Digest, entry: &CacheEntry) -> Result<(), Error> {
        if entry.is_empty() {
            self.remove(key)
        } else {
            files::replace_unsynced(&self.path(key), &entry.to_bytes())
        }
    }

    /// Excludes other writers, in any process. Readers need no lock.
    fn lock(&self) -> Result<File, Error> {
        lock_directory(&self.directory)
            .map_err(|error| Error::storage("lock", &self.directory, &error))
    }
}

/// Creates a directory if it is missing, and waits for its lock.
fn lock_directory(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path)?;
    let directory = File::open(path)?;
    loop {
        match directory.lock() {
            Ok(()) => return Ok(directory),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const KEY: Digest = Digest([1; 32]);
    const SELECTORS: Digest = Digest([2; 32]);

    fn cache() -> (TempDir, ResultCache) {
        let dir = TempDir::new().unwrap();
        let cache = ResultCache::next_to(&dir.path().join("catalog"));
        (dir, cache)
    }

    fn result(trace: u8) -> CachedResult {
        CachedResult {
            trace: Digest([trace; 32]),
            run: RunId::new("run"),
            step: "step".to_owned(),
            started_at: WallTime(1),
            selectors_entry: SELECTORS,
        }
    }

    fn add(cache: &ResultCache, trace: u8) {
        let results = CacheEntry::of(result(trace));
        let selectors = CacheEntry {
            results: Vec::new(),
            selectors: vec![Selector::default()],
        };
        cache
            .add(vec![(KEY, results), (SELECTORS, selectors)])
            .unwrap();
    }

    fn traces(cache: &ResultCache) -> Vec<u8> {
        cache
            .read(KEY)
            .unwrap()
            .results
            .iter()
            .map(|result| result.trace.0[0])
            .collect()
    }

    #[test]
    fn an_entry_keeps_the_newest_results_once() {
        let (_dir, cache) = cache();
        for trace in (0..10).chain([5]) {
            add(&cache, trace);
        }
        assert_eq!(traces(&cache), [5, 9, 8, 7, 6, 4, 3, 2]);
        assert_eq!(cache.read(SELECTORS).unwrap().selectors.len(), 1);
    }

    #[test]
    fn of_two_overlapping_replacements_neither_stays() {
        let (_dir, cache) = cache();
        let begin = |number| cache.replace(KEY, result(number)).unwrap();
        let end = |number| {
            cache
                .replace_or_clear(KEY, &result(number), Some(result(9)))
                .unwrap();
            traces(&cache)
        };
        assert!(!cache.exists());
        begin(1);
        assert_eq!(end(1), [9]);

        begin(1);
        begin(2);
        assert!(end(1).is_empty() && end(2).is_empty());
    }

    #[test]
    fn concurrent_writers_lose_nothing_and_agree_on_the_salt() {
        let (_dir, cache) = cache();
        let salts = std::thread::scope(|scope| {
            let cache = &cache;
            let write = |trace| {
                scope.spawn(move || {
                    add(cache, trace);
                    cache.salt().unwrap().0
                })
            };
            [0, 1, 2, 3, 4, 5]
                .map(write)
                .map(|writer| writer.join().unwrap())
        });
        assert_eq!(traces(&cache).len(), 6);
        assert_eq!(salts, [cache.existing_salt().unwrap().unwrap().0; 6]);
    }

    #[test]
    fn selectors_stay_until_their_last_trace_is_gone() {
        let (_dir, cache) = cache();
        for trace in [1, 2] {
            add(&cache, trace);
        }
        cache.prune(|trace| trace.0[0] == 1).unwrap();
        assert_eq!(traces(&cache), [1]);
        assert!(cache.path(SELECTORS).exists());
        cache.prune(|_| false).unwrap();
        assert_eq!(fs::read_dir(&cache.directory).unwrap().count(), 0);
    }

    #[test]
    fn every_flipped_byte_empties_an_entry() {
        let (_dir, cache) = cache();
        add(&cache, 1);
        let intact = fs::read(cache.path(KEY)).unwrap();
        for index in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[index] ^= 1;
            fs::write(cache.path(KEY), bytes).unwrap();
            assert!(cache.read(KEY).unwrap().is_empty(), "byte {index}");
        }
    }
}
