//! Shared inputs: each `file` or `dir` value is unpacked once, and all steps of a worker read it.
//!
//! Permissions do not stop root, or a step that owns the files. An input is therefore checked before
//! and after each use. Only files whose `ctime` is not older than the last check are hashed.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use dagmar_environment::host::remove_dir::{remove_all, remove_or_warn};
use dagmar_environment::host::untrusted_files;
use dagmar_storage::disk_space::Footprint;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::tree::{
    ContentReader, Entry, EntryKind, Existing, Found, PACKED_FILE_BYTES_MAX, Tree, Unpacker, Walk,
    for_each_entry,
};
use dagmar_storage::unsynced::boot_id;
use dagmar_storage::{BlobSource, files, hash, regular_file};
use dagmar_supervisor::sync::lock;
use dagmar_types::data::{self, DataRef, FileContent, FileLocation, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::python_objects;
use dagmar_types::value::Value;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use serde_json::{Value as Json, json};
use walkdir::WalkDir;

use super::fetching::for_each_concurrently;
use super::spare_inputs;
use super::workspaces::Workspaces;

/// The disk space that a file takes besides its content.
const FILE_OVERHEAD_BYTES: u64 = 4096;
/// The number of inputs above which unused ones are evicted, however small they are.
const INPUTS_MAX: usize = 20_000;
/// After unpacking an input, the worker waits for the file system's clock to advance, so that the
/// next check need not hash the files. Below this size, hashing is cheaper than waiting.
const SMALL_INPUT_BYTES: u64 = 1 << 20;
/// Larger inputs are deleted in the background.
const BACKGROUND_REMOVAL_BYTES: u64 = 256 << 20;
/// A directory with fewer files is scanned for each step instead of being watched.
const WATCHED_FILES_MIN: u64 = 256;
/// inotify misses writes through a hard link elsewhere, so a watched directory is still scanned.
/// The pause between two scans is this many times as long as a scan takes.
const SCAN_INTERVAL_FACTOR: u32 = 20;
/// How many threads write the files of one input, and how many entries are worth a thread.
const WRITING_THREADS_MAX: usize = 4;
const THREAD_ENTRIES_MIN: usize = 256;
const NAME_BYTES_MAX: usize = 255;
/// The extension of the file beside an input that records its last check.
pub(super) const VERIFIED_EXTENSION: &str = "verified";

/// A reading of the file system's clock: seconds and nanoseconds.
type FileTime = (i64, i64);

/// A time of verification before the `ctime` of any file, so that the next check hashes them all.
const NEVER_VERIFIED: FileTime = (0, 0);

pub struct SharedInputs {
    root: PathBuf,
    bytes_max: AtomicU64,
    /// Read from disk on first use.
    index: OnceLock<Mutex<Index>>,
}

#[derive(Default)]
struct Index {
    /// By [`key_of`].
    inputs: HashMap<String, Arc<Input>>,
    bytes: u64,
}

struct Input {
    directory: PathBuf,
    bytes: u64,
    /// Held while the input is unpacked or checked.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Files with an older `ctime` are intact. None if the input is not on disk.
    verified_at: Option<FileTime>,
    /// Whether an earlier daemon unpacked it, whose operator may have allowed other buckets.
    is_inherited: bool,
    /// How often the input was discarded.
    generation: u64,
    last_used: Option<SystemTime>,
    watch: Option<Watch>,
}

/// Reports changes in a directory since its last scan.
struct Watch {
    inotify: OwnedFd,
    next_scan: Instant,
}

/// Keeps an input from being evicted.
#[derive(Clone)]
pub struct InputGuard {
    pub(crate) reference: DataRef,
    pub(crate) path: PathBuf,
    input: Arc<Input>,
    generation: u64,
}

impl SharedInputs {
    pub fn new(root: PathBuf, bytes_max: u64) -> Self {
        SharedInputs {
            root,
            bytes_max: bytes_max.into(),
            index: OnceLock::new(),
        }
    }

    /// Changes the limit, and evicts what exceeds it.
    pub fn resize(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        self.evict_while(|index, _| index.bytes > bytes_max);
    }

    fn bytes_max(&self) -> u64 {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Where steps find a file or directory. None for an object.
    pub fn path_of(&self, reference: &DataRef) -> Option<PathBuf> {
        Some(
            self.root
                .join(key_of(reference))
                .join(text_name(reference.name()?)),
        )
    }

    /// Whether an input is on disk. It may have been modified there.
    pub fn is_unpacked(&self, reference: &DataRef) -> bool {
        self.root.join(key_of(reference)).exists()
    }

    /// Replaces the references to files and directories by their paths, and objects by plain JSON.
    pub fn with_paths(&self, value: &Value) -> Value {
        data::replace_references(&python_objects::with_views(value), |reference| {
            Some(Value::text(&self.path_of(reference)?.to_string_lossy()))
        })
    }

    /// Keeps an input that an adopted trial may be reading. None if it is not on disk.
    pub fn adopt(&self, reference: &DataRef) -> Option<InputGuard> {
        let input = self.index().inputs.get(&key_of(reference))?.clone();
        let generation = lock(&input.state).generation;
        let path = self.path_of(reference)?;
        Some(InputGuard {
            reference: reference.clone(),
            path,
            input,
            generation,
        })
    }

    /// Removes unused inputs, the least recently used first, to free up to `bytes`.
    pub fn evict(&self, bytes: u64) {
        self.evict_while(|_, freed| freed < bytes);
    }

    /// `needs_more_room` is given the index and the number of bytes that were freed so far.
    fn evict_while(&self, needs_more_room: impl Fn(&Index, u64) -> bool) {
        let mut index = self.index();
        // An input is unused if only the index refers to it: each `InputGuard` holds a reference.
        let mut unused: Vec<_> = index
            .inputs
            .iter()
            .filter(|(_, input)| Arc::strong_count(input) == 1)
            .map(|(key, input)| (lock(&input.state).last_used, key.clone()))
            .collect();
        unused.sort_unstable();
        let mut freed = 0;
        let mut trash = Vec::new();
        for (_, key) in unused {
            if !needs_more_room(&index, freed) {
                break;
            }
            let Some(input) = index.inputs.remove(&key) else {
                continue;
            };
            index.bytes = index.bytes.saturating_sub(input.bytes);
            freed = input.bytes.saturating_add(freed);
            trash.extend(self.discard(&input, &mut lock(&input.state)));
        }
        drop(index);
        delete(trash, freed);
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        lock(self.index.get_or_init(|| Mutex::new(self.read_index())))
    }

    fn read_index(&self) -> Index {
        let mut index = Index::default();
        let mut trash = Vec::new();
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let key = entry.file_name().to_string_lossy().into_owned();
            let directory = entry.path();
            // A temporary path: an earlier daemon was unpacking or deleting it.
            if key.starts_with('.') {
                trash.push(directory);
            } else if let Some(bytes) = bytes_in_key(&key) {
                let state = State {
                    verified_at: Some(
                        CheckRecord::read(&directory)
                            .map_or(NEVER_VERIFIED, |record| record.verified_at),
                    ),
                    is_inherited: true,
                    last_used: entry
                        .metadata()
                        .and_then(|metadata| metadata.modified())
                        .ok(),
                    ..State::default()
                };
                index.bytes = index.bytes.saturating_add(bytes);
                index.inputs.insert(
                    key,
                    Arc::new(Input {
                        directory,
                        bytes,
                        state: state.into(),
                    }),
                );
            }
        }
        // Their size is unknown.
        delete(trash, u64::MAX);
        index
    }

    /// The entry of an input. Older inputs make room for a new one.
    fn reserve(&self, reference: &DataRef) -> Arc<Input> {
        let key = key_of(reference);
        let mut index = self.index();
        if let Some(input) = index.inputs.get(&key) {
            return input.clone();
        }

        let directory = self.root.join(&key);
        let bytes = disk_bytes(reference);
        let input = Arc::new(Input {
            directory,
            bytes,
            state: Mutex::default(),
        });
        index.inputs.insert(key, input.clone());

        // Checked before adding the new size, which is unverified: a forged reference must not
        // evict everything.
        let is_full = index.bytes > self.bytes_max() || index.inputs.len() > INPUTS_MAX;
        index.bytes = index.bytes.saturating_add(bytes);
        drop(index);
        if is_full {
            self.shrink();
        }
        input
    }

    /// Evicts a little more than necessary, so that not every new input sorts the index.
    fn shrink(&self) {
        self.evict_while(|index, _| {
            index.bytes > self.bytes_max() / 10 * 9 || index.inputs.len() > INPUTS_MAX / 10 * 9
        });
    }

    /// Takes an input away at once, and returns what is left to delete.
    fn discard(&self, input: &Input, state: &mut State) -> Option<PathBuf> {
        *state = State {
            generation: state.generation + 1,
            ..State::default()
        };
        let _ = fs::remove_file(input.directory.with_extension(VERIFIED_EXTENSION));
        let trash = self.temporary_path();
        fs::rename(&input.directory, &trash).ok()?;
        Some(trash)
    }

    fn temporary_path(&self) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let started = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos();
        self.root.join(format!(
            ".{started}-{}",
            NEXT.fetch_add(1, Ordering::Relaxed)
        ))
    }

    /// The `ctime` that a change would get now.
    fn now(&self) -> Result<FileTime, Error> {
        let read = File::open(&self.root).and_then(|root| {
            root.set_modified(SystemTime::now())?;
            root.metadata()
        });
        read.map(|metadata| changed_at(&metadata))
            .map_err(|error| Error::storage("write to", &self.root, &error))
    }

    /// A time that is later than all changes so far. The clock advances only every few
    /// milliseconds.
    fn next_tick(&self) -> Result<FileTime, Error> {
        let first = self.now()?;
        loop {
            let now = self.now()?;
            if now != first {
                return Ok(now);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Workspaces {
    /// Makes a file or directory available to a step. Returns None for an object.
    pub(super) fn acquire_input(&self, reference: &DataRef) -> Result<Option<InputGuard>, Error> {
        let inputs = &self.inputs;
        let Some(path) = inputs.path_of(reference) else {
            return Ok(None);
        };
        let input = inputs.reserve(reference);
        let mut state = lock(&input.state);
        if state.is_inherited {
            self.check_allowed(reference)?;
            state.is_inherited = false;
        }

        let needs_unpacking = state.verified_at.is_none()
            || !self.verify_or_discard(reference, &path, &input, &mut state)?;
        if needs_unpacking {
            let staging = inputs.temporary_path();
            let unpacked = self.unpack_input(reference, &input, &staging);
            state.verified_at = Some(unpacked.inspect_err(|_| self.remove(&staging))?);
        }

        state.last_used = Some(SystemTime::now());
        let generation = state.generation;
        drop(state);
        if needs_unpacking && inputs.index().bytes > inputs.bytes_max() {
            inputs.shrink();
        }

        Ok(Some(InputGuard {
            reference: reference.clone(),
            path,
            input,
            generation,
        }))
    }

    /// Fails if this worker may not download the input.
    pub(super) fn check_allowed(&self, reference: &DataRef) -> Result<(), Error> {
        let check = |content: &FileContent| match &content.location {
            FileLocation::Bucket(object) => self.buckets.allowed_url(object).map(drop),
            _ => Ok(()),
        };
        match reference {
            DataRef::File { content, .. } => check(content),
            DataRef::Dir { tree, .. } => {
                for_each_entry(self, tree.root, Path::new(""), &mut |entry| {
                    entry.content().map_or(Ok(()), check)
                })
            }
            DataRef::Object { .. } => Ok(()),
        }
    }

    /// Fails if an input was modified since it was acquired.
    pub(super) fn check_input(&self, guard: &InputGuard) -> Result<(), Error> {
        let InputGuard {
            reference,
            path,
            input,
            generation,
        } = guard;
        let mut state = lock(&input.state);
        // Another generation means that some step's check has found the input modified. The files
        // may be intact again by now, but this step may have read the bad ones.
        if state.generation == *generation
            && self.verify_or_discard(reference, path, input, &mut state)?
        {
            return Ok(());
        }

        let name = reference.name().map(display_path).unwrap_or_default();
        let message = format!("the read-only input `{name}` was modified while the step ran");
        Err(Error::new(Code::BadProject, message)
            .with_detail("steps share their inputs, so the modified copy was discarded")
            .with_help("copying the input to $DAGMAR_SCRATCH before changing it"))
    }

    /// Whether an input is intact. If not, it is discarded.
    fn verify_or_discard(
        &self,
        reference: &DataRef,
        path: &Path,
        input: &Input,
        state: &mut State,
    ) -> Result<bool, Error> {
        if state.watch.as_ref().is_some_and(Watch::is_quiet) {
            return Ok(true);
        }
        state.watch = None;
        let started = Instant::now();
        let since = state.verified_at.unwrap_or(NEVER_VERIFIED);
        let is_large =
            matches!(reference, DataRef::Dir { tree, .. } if tree.files >= WATCHED_FILES_MIN);
        let flags = CreateFlags::CLOEXEC | CreateFlags::NONBLOCK;
        let inotify = if is_large {
            inotify::init(flags).ok()
        } else {
            None
        };
        let Scan { has_newer, inotify } = scan(path, since, inotify);
        let next_scan = Instant::now() + started.elapsed() * SCAN_INTERVAL_FACTOR;
        if has_newer {
            // Taken before the comparison, so that the next check sees a write during it.
            let now = self.inputs.now()?;
            if !self.has_content(reference, path, since)? {
                let trash = self.inputs.discard(input, state);
                delete(Vec::from_iter(trash), input.bytes);
                return Ok(false);
            }
            state.verified_at = Some(now);
        }
        state.watch = inotify.map(|inotify| Watch { inotify, next_scan });
        Ok(true)
    }

    /// Compares an input with its listing. Files that are older than `since` are not read.
    fn has_content(
        &self,
        reference: &DataRef,
        path: &Path,
        since: FileTime,
    ) -> Result<bool, Error> {
        let tree = match reference {
            DataRef::File { content, .. } => return Ok(self.is_same_file(path, content, since)),
            DataRef::Dir { tree, .. } => Tree::load(self, tree)?,
            DataRef::Object { .. } => return Ok(false),
        };

        let mut walk = Walk::new(path);
        if !fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
            return Ok(false);
        }
        // A walk visits paths in the order of a tree, so the two can be compared pair by pair.
        for entry in tree.entries() {
            let is_same = match (walk.next(), &entry.kind) {
                (Some(Ok((found, _))), _) if *found != *entry.path => false,
                (Some(Ok((found, Found::File))), EntryKind::File(content)) => {
                    self.is_same_file(&path.join(found), content, since)
                }
                (Some(Ok((_, Found::Link(found)))), EntryKind::Link(target)) => *found == **target,
                (Some(Ok((_, Found::EmptyDir))), EntryKind::EmptyDir) => true,
                _ => false,
            };
            if !is_same {
                return Ok(false);
            }
        }
        Ok(walk.next().is_none())
    }

    fn is_same_file(&self, path: &Path, content: &FileContent, since: FileTime) -> bool {
        let Ok(found) = fs::symlink_metadata(path) else {
            return false;
        };
        let is_executable = found.mode() & 0o100 != 0;
        if !found.is_file() || (found.len(), is_executable) != (content.size, content.is_executable)
        {
            return false;
        }
        if changed_at(&found) < since {
            return true;
        }

        // If the file is a hard link to a blob, the store itself may have changed its `ctime`. The
        // store keeps track of that, so let it check the blob.
        if let Ok(store) = self.store()
            && fs::metadata(store.path(content.hash)).is_ok_and(|blob| blob.ino() == found.ino())
        {
            return store.read(content.hash).is_ok();
        }

        // The content of an object in a bucket has no known hash, so any change to it counts.
        !is_in_bucket(content)
            && regular_file::open(path)
                .and_then(hash)
                .is_ok_and(|digest| digest == content.hash)
    }

    /// Unpacks an input in `staging` and moves it into place. Returns its `verified_at` time.
    fn unpack_input(
        &self,
        reference: &DataRef,
        input: &Input,
        staging: &Path,
    ) -> Result<FileTime, Error> {
        let (tree, into) = self.layout(reference, staging)?;
        // Keeps the listing counted against the memory budget while the tree is rebuilt below.
        let _charge = tree.charge();
        let has_bucket_files = tree.files().any(|(_, content)| is_in_bucket(content));
        // Files from a bucket cannot be verified by hashing, so they are treated like a large
        // input.
        let is_small = input.bytes < SMALL_INPUT_BYTES && !has_bucket_files;
        let tree = if is_small {
            tree
        } else {
            self.start_from_spare(reference, tree, staging)?
        };

        let tree = self.link_large_files(tree, &into)?;
        self.write_concurrently(&tree, &into)?;
        for (path, content) in tree.files() {
            let path = into.join(path);
            let mode = if content.is_executable { 0o555 } else { 0o444 };
            fs::set_permissions(&path, Permissions::from_mode(mode))
                .map_err(|error| Error::storage("write", &path, &error))?;
        }

        // Files with the `ctime` of the current tick would be hashed again at the next check.
        let verified_at = if is_small {
            self.inputs.now()?
        } else {
            self.inputs.next_tick()?
        };
        fs::rename(staging, &input.directory)
            .map_err(|error| Error::storage("write", &input.directory, &error))?;
        if !is_small {
            // Without the record, the next daemon hashes all files.
            let _ = CheckRecord {
                reference: reference.clone(),
                verified_at,
            }
            .write(&input.directory);
        }
        Ok(verified_at)
    }

    /// Creating many small files takes CPU time, so several threads each write a part of them.
    fn write_concurrently(&self, tree: &Tree, into: &Path) -> Result<(), Error> {
        let unpacker = || Unpacker::new(self, Existing::ReplaceAll);
        let root = unpacker().prepare(tree, into)?;

        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let share = tree.entries().len().div_ceil(cpus.min(WRITING_THREADS_MAX));
        let parts = Vec::from_iter(tree.entries().chunks(share.max(THREAD_ENTRIES_MIN)));
        for_each_concurrently(&parts, parts.len().saturating_sub(1), &|part| {
            unpacker().write(part, &root)
        })
    }

    /// The entries of an input, and the directory in `staging` to which their paths are relative.
    fn layout(&self, reference: &DataRef, staging: &Path) -> Result<(Tree, PathBuf), Error> {
        let name = text_name(reference.name().unwrap_or(Path::new("")));
        Ok(match reference {
            DataRef::File { content, .. } => (
                Tree::new(vec![Entry::file(name, content.clone())])?,
                staging.to_owned(),
            ),
            DataRef::Dir { tree, .. } => (Tree::load(self, tree)?, staging.join(name)),
            DataRef::Object { .. } => (Tree::default(), staging.to_owned()),
        })
    }

    /// Fills `staging` from an unpacked input that an earlier run has left, if there is an intact
    /// one. Returns the entries of `tree` that remain to be written.
    fn start_from_spare(
        &self,
        reference: &DataRef,
        tree: Tree,
        staging: &Path,
    ) -> Result<Tree, Error> {
        let Some(spare) = spare_inputs::take(&self.blobs, reference, staging) else {
            return Ok(tree);
        };
        let path = staging.join(text_name(reference.name().unwrap_or(Path::new(""))));
        let is_intact = self.has_content(&spare.reference, &path, spare.verified_at) == Ok(true);
        let spare_layout = if is_intact {
            self.layout(&spare.reference, staging).ok()
        } else {
            None
        };
        let Some((spare_tree, into)) = spare_layout else {
            remove_all(staging).map_err(|error| Error::storage("remove", staging, &error))?;
            return Ok(tree);
        };
        let remaining = spare_inputs::remove_differences(&into, &spare_tree, tree);
        Tree::new(remaining.map_err(|error| Error::storage("update", &into, &error))?)
    }

    /// Hard-links large blobs, unless a step could destroy the only copy by accident. Returns the
    /// entries that remain to be written.
    fn link_large_files(&self, tree: Tree, into: &Path) -> Result<Tree, Error> {
        let store = self.store()?;
        // Root ignores read-only modes, so its write to an input would change the blob too. That is
        // acceptable only in a cache, which can fetch the blob again.
        let is_safe = store.is_cache() || !rustix::process::geteuid().is_root();
        if !is_safe || !tree.files().any(|(_, content)| is_linkable(content)) {
            return Ok(tree);
        }

        self.make_room(store.root(), Footprint::default(), &tree.blob_sizes())?;
        ContentReader::new(self).prefetch(tree.files().map(|(_, content)| content))?;
        let mut linked: HashSet<PathBuf> = HashSet::new();
        for (path, content) in tree.files() {
            if is_linkable(content) && self.link_blob(content, &into.join(path)).is_some() {
                linked.insert(path.to_owned());
            }
        }

        // A file whose link failed is copied instead, which reports any lasting error.
        let mut remaining = tree.into_entries();
        remaining.retain(|entry| !linked.contains(&*entry.path));
        Tree::new(remaining)
    }

    /// Creates a read-only hard link to a blob. None if that fails.
    fn link_blob(&self, content: &FileContent, path: &Path) -> Option<()> {
        let store = self.store().ok()?;
        let _pinned = store.pin(vec![content.hash]);
        let blob = self.open_blob(content.hash).ok()?;
        if blob.metadata().ok()?.len() != content.size {
            return None;
        }

        files::create_dir_all(path.parent()?).ok()?;
        blob.set_permissions(Permissions::from_mode(0o444)).ok()?;
        fs::hard_link(store.path(content.hash), path).ok()?;
        // The store ignores a blob's `ctime` while the link count differs from the one that it
        // knows. Reading the blob updates that count, so that the store notices later writes.
        store.read(content.hash).ok()?;
        Some(())
    }
}

impl Watch {
    /// Whether no scan is due and no change was reported. This consumes events, so the watch must
    /// be dropped once it returns false.
    fn is_quiet(&self) -> bool {
        Instant::now() < self.next_scan
            && rustix::io::read(&self.inotify, &mut [0_u8; 512][..]) == Err(Errno::AGAIN)
    }
}

struct Scan {
    /// Whether anything may have changed since the given time.
    has_newer: bool,
    /// Watches the scanned directories. None if none was given, or at the limit of watches.
    inotify: Option<OwnedFd>,
}

/// Looks at the `ctime` of everything at or below `path`, and adds the directories to `inotify`.
fn scan(path: &Path, since: FileTime, mut inotify: Option<OwnedFd>) -> Scan {
    let events = WatchFlags::ALL_EVENTS
        .difference(WatchFlags::ACCESS | WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE);
    let mut has_newer = false;
    for entry in WalkDir::new(path).follow_root_links(false) {
        let Ok(entry) = entry else {
            return Scan {
                has_newer: true,
                inotify,
            };
        };
        if entry.file_type().is_dir()
            && let Some(fd) = inotify.as_ref()
            && inotify::add_watch(fd, entry.path(), events).is_err()
        {
            inotify = None;
        }
        has_newer |= !entry
            .metadata()
            .is_ok_and(|metadata| changed_at(&metadata) < since);
    }
    Scan { has_newer, inotify }
}

fn is_linkable(content: &FileContent) -> bool {
    content.location == FileLocation::Blob
        && content.size > PACKED_FILE_BYTES_MAX
        && !content.is_executable
}

fn is_in_bucket(content: &FileContent) -> bool {
    matches!(content.location, FileLocation::Bucket(_))
}

fn changed_at(metadata: &Metadata) -> FileTime {
    (metadata.ctime(), metadata.ctime_nsec())
}

/// The name of an input's directory: `HASH-BYTES`.
///
/// `HASH` also covers the listing or the bucket object from which the input is unpacked. A forged
/// reference with the right content hash but another origin therefore cannot reach the input.
fn key_of(reference: &DataRef) -> String {
    // `kind` is 0 for a plain file, 1 for an executable, 2 for a directory and 3 for an object.
    let (kind, origin) = match reference {
        DataRef::File { content, .. } => {
            let origin = match &content.location {
                FileLocation::Bucket(object) => object.identity(content.size),
                _ => Digest::default(),
            };
            (u8::from(content.is_executable), origin)
        }
        DataRef::Dir { tree, .. } => (2, tree.root),
        DataRef::Object { .. } => (3, Digest::default()),
    };

    let name = reference
        .name()
        .unwrap_or(Path::new(""))
        .as_os_str()
        .as_bytes();
    let hash = Digest::of(&[&[kind][..], &reference.hash().0, &origin.0, name].concat());
    format!("{hash:.40}-{}", disk_bytes(reference))
}

/// The size in a name from [`key_of`]. None for other names, such as that of a [`CheckRecord`].
fn bytes_in_key(key: &str) -> Option<u64> {
    let (_hash, bytes) = key.split_once('-')?;
    bytes.parse().ok()
}

fn disk_bytes(reference: &DataRef) -> u64 {
    let files = if let DataRef::Dir { tree, .. } = reference {
        tree.files
    } else {
        1
    };
    files
        .saturating_mul(FILE_OVERHEAD_BYTES)
        .saturating_add(reference.size())
}

/// A name that JSON can hold: bytes that are not UTF-8 become `%XX`.
fn text_name(name: &Path) -> PathBuf {
    name.iter().map(escape_component).collect()
}

fn escape_component(component: &std::ffi::OsStr) -> String {
    let mut text = String::new();
    for chunk in component.as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    // Shorten from the start, to keep the extension.
    while text.len() > NAME_BYTES_MAX {
        text.remove(0);
    }
    text
}

/// What an input held at a time. It is stored beside a large input, for later workers.
pub(super) struct CheckRecord {
    pub(crate) reference: DataRef,
    verified_at: FileTime,
}

impl CheckRecord {
    /// Inputs are not synced to disk, so one that was checked before a reboot counts as unverified.
    pub fn read(directory: &Path) -> Option<CheckRecord> {
        let text = untrusted_files::read_own(&directory.with_extension(VERIFIED_EXTENSION)).ok()?;
        let (reference, time, boot): (Json, FileTime, String) = serde_json::from_str(&text).ok()?;
        let verified_at = if boot == boot_id() {
            time
        } else {
            NEVER_VERIFIED
        };
        Some(CheckRecord {
            reference: DataRef::from_json(&reference)?,
            verified_at,
        })
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        let record = json!([
            self.reference.to_value().to_json(),
            self.verified_at,
            boot_id()
        ]);
        let path = directory.with_extension(VERIFIED_EXTENSION);
        AtomicFile::write(&path, record.to_string().as_bytes(), Durability::None).map(drop)
    }
}

/// Deletes discarded inputs of about this size. Whatever remains is deleted by the next daemon.
fn delete(paths: Vec<PathBuf>, bytes: u64) {
    if paths.is_empty() {
        return;
    }
    let work = move || {
        for path in paths {
            remove_or_warn(&path);
        }
    };
    if bytes > BACKGROUND_REMOVAL_BYTES {
        let thread = std::thread::Builder::new().name("inputs".to_owned());
        drop(thread.spawn(work));
    } else {
        work();
    }
}
