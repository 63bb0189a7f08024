//! Downloads the inputs of steps to this host, and makes room for them on its disks.
//!
//! An input is first fetched as blobs into the worker's content-addressed cache, and then unpacked
//! into files. Steps that need the same blob at the same time share one download.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::thread;

use dagmar_environment::host::limits::FETCHING_THREADS_MAX;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::run_as;
use dagmar_environment::task::secret_grants::HostSecrets;
use dagmar_leases::default_min_free_bytes;
use dagmar_storage::BlobSource;
use dagmar_storage::bucket::AllowedInputs;
use dagmar_storage::disk_space::{Disk, Footprint};
use dagmar_storage::tree::{ContentReader, Tree};
use dagmar_supervisor::sync::lock;
use dagmar_types::data::DataRef;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::lease::StartTrial;
use dagmar_types::limits::CACHE_BYTES_DEFAULT;
use dagmar_types::value::Value;
use tracing::{Span, warn};

use super::attempts::Attempt;
use super::jobs::stage_thread;
use super::select_artifacts;
use super::workspaces::Workspaces;

/// Larger inputs are fetched one after another, because each first makes room for itself on the
/// disk. Their chunks are downloaded side by side anyway.
const CONCURRENT_INPUT_BYTES_MAX: u64 = 8 << 20;

/// What a worker may read, and how much of its disk it may use.
#[derive(Clone, Debug)]
pub struct StorageSettings {
    pub allowed_inputs: AllowedInputs,
    pub secrets: HostSecrets,
    pub cache_bytes_max: u64,
    /// Inputs leave this much free; None for the default, which depends on the disk.
    pub min_free_bytes: Option<u64>,
}

impl StorageSettings {
    /// For a process that runs only the steps of the user who started it.
    pub fn single_user() -> StorageSettings {
        StorageSettings {
            allowed_inputs: AllowedInputs::Any,
            secrets: HostSecrets::default(),
            cache_bytes_max: CACHE_BYTES_DEFAULT,
            min_free_bytes: Some(0),
        }
    }
}

/// The blobs that are being fetched, so that concurrent steps share one download.
#[derive(Default)]
pub struct Fetches {
    active: Mutex<HashSet<Digest>>,
    ended: Condvar,
}

/// The right to fetch some blobs.
struct Claim<'a> {
    fetches: &'a Fetches,
    blobs: Vec<Digest>,
}

impl Fetches {
    /// Fetches the blobs that are missing and that no other thread is fetching, then waits for the
    /// rest. If another thread fails, this one tries itself.
    pub fn fetch_missing(
        &self,
        blobs: impl IntoIterator<Item = Digest>,
        is_missing: impl Fn(&Digest) -> bool,
        fetch: impl Fn(&[Digest]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut wanted: HashSet<Digest> = blobs.into_iter().filter(&is_missing).collect();
        while !wanted.is_empty() {
            let claim = self.claim(&mut wanted);
            // Check again: another thread may have fetched some while this one waited.
            let missing: Vec<Digest> = claim.blobs.iter().copied().filter(&is_missing).collect();
            if !missing.is_empty() {
                fetch(&missing)?;
            }
        }
        Ok(())
    }

    /// Takes the blobs that no thread is fetching out of `wanted`. Waits until there is one.
    fn claim(&self, wanted: &mut HashSet<Digest>) -> Claim<'_> {
        let mut active = self
            .ended
            .wait_while(lock(&self.active), |active| wanted.is_subset(active))
            .unwrap_or_else(PoisonError::into_inner);
        let blobs: Vec<Digest> = wanted.extract_if(|blob| !active.contains(blob)).collect();
        active.extend(&blobs);
        Claim {
            fetches: self,
            blobs,
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut active = lock(&self.fetches.active);
        for blob in self.blobs.iter() {
            active.remove(blob);
        }
        self.fetches.ended.notify_all();
    }
}

impl Workspaces {
    /// Downloads what a trial is certain to read, and unpacks the files among its arguments. Nothing
    /// is held for it, so the trial fetches again what is evicted before it starts.
    pub(super) fn prefetch_inputs(&self, start: &StartTrial) -> Result<(), Error> {
        // A cache hit or a replay needs no download.
        let task = &*start.task;
        if task.cache.is_some() || task.replay.is_some() {
            return Ok(());
        }

        // A function without `with` reads only some of the parameters that it sees.
        let loaded = task.arguments_loaded_once(|name| start.scope.get(name));
        for argument in task.arguments.iter().flatten() {
            if !loaded.contains_key(argument.name())
                && let Some(value) = start.scope.get(argument.name())
            {
                self.prefetch_value(start, value)?;
            }
        }

        let may_exist_locally = |_: &_| true;
        let artifacts = start.scope.artifacts();
        for tree in select_artifacts(self, &task.catalog, &artifacts, &may_exist_locally)? {
            self.make_room_for(
                self.store()?.root(),
                Footprint::default(),
                &tree.blob_sizes(),
            )?;
            ContentReader::new(self).prefetch(tree.files().map(|(_, content)| content))?;
        }
        Ok(())
    }

    fn prefetch_value(&self, start: &StartTrial, value: &Value) -> Result<(), Error> {
        self.prefetch(&large_value::references_in(value))?;
        for list in self.value_reader(start).data_lists(value) {
            let mut objects = Vec::new();
            for reference in &list?.references {
                match reference {
                    DataRef::Object { blob, .. } => objects.push(*blob),
                    DataRef::File { .. } | DataRef::Dir { .. } => {
                        self.acquire_input(reference)?;
                    }
                }
            }
            self.prefetch(&objects)?;
        }
        Ok(())
    }

    /// Unpacks the files and directories among `references` for an attempt. Small ones are fetched
    /// side by side, since each would spend most of its time waiting for the store.
    pub(super) fn provide_inputs(
        &self,
        attempt: &Attempt,
        references: &[DataRef],
    ) -> Result<(), Error> {
        let (small_downloads, others): (Vec<&DataRef>, Vec<&DataRef>) = references
            .iter()
            .filter(|reference| !matches!(reference, DataRef::Object { .. }))
            .partition(|reference| {
                self.remote.is_some()
                    && reference.size() <= CONCURRENT_INPUT_BYTES_MAX
                    && !self.inputs.is_unpacked(reference)
            });
        for reference in others {
            self.provide_input(attempt, reference)?;
        }
        self.provide_concurrently(attempt, &small_downloads)
    }

    fn provide_concurrently(
        &self,
        attempt: &Attempt,
        references: &[&DataRef],
    ) -> Result<(), Error> {
        let _span = trial_span(&attempt.start.name).entered();
        // The calling thread takes part, so a single input needs no further thread.
        let has_room = |holders: &[_]| holders.len() < FETCHING_THREADS_MAX;
        let permits: Vec<_> = (1..references.len())
            .map_while(|_| {
                self.fetching_threads
                    .take(attempt.start.fence, has_room)
                    .ok()
            })
            .collect();
        for_each_concurrently(references, permits.len(), &|reference| {
            self.provide_input(attempt, reference).map(drop)
        })
    }

    /// Downloads the files of several trees together. Unpacking would download one tree at a time.
    pub(super) fn prefetch_trees(&self, trees: &[Tree]) -> Result<(), Error> {
        if self.remote.is_none() || trees.len() < 2 {
            return Ok(());
        }
        let small_trees = trees.iter().filter(|tree| {
            let sizes = tree.blob_sizes().into_values();
            sizes.fold(0, u64::saturating_add) <= CONCURRENT_INPUT_BYTES_MAX
        });
        let blobs: HashMap<Digest, u64> = small_trees.clone().flat_map(Tree::blob_sizes).collect();
        self.make_room_for(self.store()?.root(), Footprint::default(), &blobs)?;

        let files = small_trees.flat_map(Tree::files);
        ContentReader::new(self).prefetch(files.map(|(_, content)| content))
    }

    /// Checks that `files` fit into `dir`, and the missing ones of `blobs` into the cache. Other
    /// blobs are evicted if that makes them fit.
    pub(super) fn make_room_for(
        &self,
        dir: &Path,
        files: Footprint,
        blobs: &HashMap<Digest, u64>,
    ) -> Result<(), Error> {
        let target_disk = self.usable_disk(dir)?;
        if self.remote.is_none() {
            return target_disk.check(files);
        }
        let store = self.store()?;
        let mut needed_on_cache_disk = Footprint::default();
        let missing = blobs.iter().filter(|(blob, _)| !store.contains(**blob));
        for (_, size) in missing {
            needed_on_cache_disk.add_entry(*size);
        }

        let cache_disk = self.usable_disk(store.root())?;
        let mut needed_on_target_disk = files;
        // On one disk, the blobs and their unpacked copies have to fit together.
        if cache_disk.is_same(&target_disk) {
            needed_on_cache_disk.add(std::mem::take(&mut needed_on_target_disk));
        }
        target_disk.check(needed_on_target_disk)?;
        if cache_disk.check(needed_on_cache_disk).is_ok() {
            return Ok(());
        }

        // Evict unpacked copies before blobs, which would have to be downloaded again.
        self.clear_spare_copies();
        self.inputs.evict(
            needed_on_cache_disk
                .bytes
                .saturating_sub(cache_disk.free.bytes),
        );
        let cache_disk = self.usable_disk(store.root())?;
        let shortfall = needed_on_cache_disk
            .bytes
            .saturating_sub(cache_disk.free.bytes);
        if let Err(error) = store.make_room(shortfall, blobs) {
            warn!("{error}");
        }
        self.usable_disk(store.root())?.check(needed_on_cache_disk)
    }

    /// Measures a disk, and subtracts the space that must stay free. If inputs took that space, the
    /// worker would return the trial and become unhealthy.
    fn usable_disk(&self, dir: &Path) -> Result<Disk, Error> {
        let mut disk = Disk::measure(dir)?;
        let reserved = self
            .min_free_bytes
            .unwrap_or(default_min_free_bytes(disk.total_bytes));
        disk.free.bytes = disk.free.bytes.saturating_sub(reserved);
        Ok(disk)
    }
}

/// Shares the items between this thread and `helpers` others, until one of them fails.
pub(super) fn for_each_concurrently<T: Sync>(
    items: &[T],
    helpers: usize,
    work: &(dyn Fn(&T) -> Result<(), Error> + Sync),
) -> Result<(), Error> {
    let next = AtomicUsize::new(0);
    let failure = OnceLock::new();
    let span = Span::current();
    let do_remaining = || {
        let _span = span.enter();
        while failure.get().is_none()
            && let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed))
        {
            if let Err(error) = work(item) {
                failure.get_or_init(|| error);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..helpers {
            // If a thread cannot start, the others do its share.
            let _ = stage_thread("fetch").spawn_scoped(scope, run_as::inherit(do_remaining));
        }
        do_remaining();
    });
    failure.into_inner().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use dagmar_types::error::Code;

    use super::*;

    #[test]
    fn concurrent_steps_fetch_each_blob_once() {
        let fetches = Fetches::default();
        let fetched = Mutex::new(Vec::new());
        let [shared, own] = [b"one", b"two"].map(|bytes| Digest::of(bytes));
        let is_missing = |blob: &Digest| !lock(&fetched).contains(blob);

        // The first download lasts until the second step has started one of its own.
        let first_started = Barrier::new(2);
        let second_started = Barrier::new(2);
        let finish = |blobs: &[Digest]| {
            second_started.wait();
            lock(&fetched).extend(blobs);
            Ok(())
        };

        std::thread::scope(|scope| {
            scope.spawn(|| {
                let fetch = |blobs: &[Digest]| {
                    first_started.wait();
                    finish(blobs)
                };
                fetches.fetch_missing([shared], is_missing, fetch).unwrap();
            });
            first_started.wait();
            fetches
                .fetch_missing([shared, own], is_missing, finish)
                .unwrap();
            assert!(!is_missing(&shared) && !is_missing(&own));
        });
        assert_eq!(lock(&fetched).len(), 2);
    }

    #[test]
    fn a_failed_download_can_be_repeated() {
        let fetches = Fetches::default();
        let blob = Digest::of(b"one");
        let outage = Error::new(Code::Unreachable, "outage");
        assert_eq!(
            fetches.fetch_missing([blob], |_| true, |_| Err(outage.clone())),
            Err(outage)
        );
        assert!(lock(&fetches.active).is_empty());
    }
}
