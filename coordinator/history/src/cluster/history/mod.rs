//! The finished runs of one namespace of a cluster.
//!
//! They are in segments in the object store. A coordinator's index and its cached blocks can be
//! deleted at any time. The replicated state counts the changes to the history, so a coordinator
//! knows without a request whether its index is current.
//!
//! That count is the history's position. A segment is an immutable object with entries for many
//! runs: archives, step output, and records of removals. `archiver` writes segments, `compaction`
//! merges them, and `sync` updates the index from the store.

pub mod archiver;
mod backlog;
mod cache;
mod compaction;
mod damage;
mod ledger;
pub mod output;
mod result_files;
pub mod store;
mod sync;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dagmar_daemon::budgets::allowance;
use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_daemon::{clock, spawn_thread};
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::refusals::leader_changed_error;
use dagmar_run_log::{RunStatus, Submission};
use dagmar_scheduler::command::HistoryLookup;
use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::Reply;
use dagmar_storage::files;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{HistoryPosition, RunId, RunNo};
use dagmar_types::time::WallTime;
use parking_lot::{Mutex, MutexGuard};

use self::backlog::Backlog;
use self::cache::BlockCache;
use self::damage::DamagedSegments;
use self::store::SegmentStore;
use self::sync::Rounds;
use crate::Archive;
use crate::cluster::worker_logs::WorkerLogs;
use crate::logs::LogReader;
use crate::store::segment::{EntryKind, HistorySegmentWriter, PackedArchive};
use crate::store::segment_index::{
    BodyKey, BodyKind, BodyLocation, SegmentContents, SegmentIndex, StoredSegment,
};
use crate::store::{IndexedHistory, RunHistory};

/// A segment is closed, and no longer merged, when it reaches this size.
pub const SEGMENT_BYTES: u64 = 8 << 20;
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// For callers that can do without the latest runs.
const SHORT_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

pub struct HistoryConfig<'a> {
    pub data_dir: &'a Path,
    pub store: SegmentStore,
    /// The budget for the index and for blocks of segments; None if the store is on the same disk.
    pub disk: Option<DiskBudget>,
    pub logs: Arc<WorkerLogs>,
    pub driver: NamespaceHandle,
    pub is_leader: Box<dyn Fn() -> bool + Send + Sync>,
}

/// A handle to the history. Its methods block; call them outside the async runtime.
#[derive(Clone)]
pub struct ClusterHistory(Arc<Shared>);

struct Shared {
    data_dir: PathBuf,
    store: SegmentStore,
    index: SegmentIndex,
    cache: BlockCache,
    backlog: Backlog,
    rounds: Rounds,
    damaged: DamagedSegments,
    logs: Arc<WorkerLogs>,
    driver: NamespaceHandle,
    is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// Held from the proposal of a change until the index has its position.
    commit_lock: Mutex<()>,
    /// Held by rounds and by compaction, which both drop segments from the index. The list has the
    /// segments that compaction has replaced, but has failed to delete from the store.
    segments_lock: Mutex<Vec<StoredSegment>>,
}

const INDEX_FILE: &str = "index";
const CACHE_DIR: &str = "history-cache";
const STAGING_DIR: &str = "history-staging";

impl ClusterHistory {
    /// Opens the index, and starts to follow the store.
    pub fn start(config: HistoryConfig<'_>) -> Result<ClusterHistory, Error> {
        let data_dir = config.data_dir;
        let _ = std::fs::remove_dir_all(data_dir.join(STAGING_DIR));
        files::create_dir_all(&data_dir.join(STAGING_DIR))?;
        if let Some(disk) = &config.disk {
            disk.measure(data_dir.join(STAGING_DIR));
            disk.measure(data_dir.join(INDEX_FILE));
            disk.measure(data_dir.join(format!("{INDEX_FILE}-wal")));
        }
        let (wake, woken) = crossbeam_channel::bounded(1);
        let shared = Arc::new(Shared {
            data_dir: data_dir.to_owned(),
            store: config.store,
            index: SegmentIndex::open(&data_dir.join(INDEX_FILE))?,
            cache: BlockCache::new(data_dir.join(CACHE_DIR), config.disk)?,
            backlog: Backlog::default(),
            rounds: Rounds::new(wake),
            damaged: DamagedSegments::default(),
            logs: config.logs,
            driver: config.driver,
            is_leader: config.is_leader,
            commit_lock: Mutex::default(),
            segments_lock: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        // The thread outlives any call for which the namespace is opened.
        let namespace = shared.driver.namespace();
        let _span = tracing::error_span!(parent: None, "history", %namespace).entered();
        spawn_thread("history", move || sync::serve(&weak, &woken))?;
        Ok(ClusterHistory(shared))
    }

    pub fn data_dir(&self) -> &Path {
        &self.0.data_dir
    }

    pub fn store(&self) -> &SegmentStore {
        &self.0.store
    }

    pub fn index(&self) -> &SegmentIndex {
        &self.0.index
    }

    pub fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }

    pub fn is_leader(&self) -> bool {
        (self.0.is_leader)()
    }

    /// Set while the index is being rebuilt.
    pub fn rebuild_error(&self) -> Option<Error> {
        self.0.rounds.rebuild_error()
    }

    /// Why some of the runs in the store cannot be read.
    pub fn health_error(&self) -> Option<Error> {
        self.0.rounds.health_error(self.0.damaged.messages())
    }

    /// The output of a run, from the history and this coordinator's memory.
    pub fn output_of(&self, run: &RunId) -> Arc<dyn LogReader> {
        Arc::new(output::RunOutputReader::new(self.clone(), run.clone()))
    }

    /// Makes the index have every run that has left the state by now.
    pub fn catch_up(&self) -> Result<(), Error> {
        if !self.is_current()? {
            return self.refresh();
        }
        if self.0.rounds.is_outdated() {
            self.try_refresh();
        }
        Ok(())
    }

    /// Like [`catch_up`](Self::catch_up), but a slow or failing store is not an error. The index
    /// then stays behind.
    pub fn try_catch_up(&self) -> Result<(), Error> {
        if !self.is_current()? || self.0.rounds.is_outdated() {
            self.try_refresh();
        }
        Ok(())
    }

    fn try_refresh(&self) {
        if !self.0.rounds.is_failing() {
            // The `sync` thread logs the error of a failed round.
            let _ = self.0.rounds.wait(SHORT_SYNC_TIMEOUT);
        }
    }

    /// Makes the index have every segment in the store, including those that were never committed.
    pub fn refresh(&self) -> Result<(), Error> {
        self.0.rounds.wait(SYNC_TIMEOUT)
    }

    /// Whether the store has no finished run. Fails if some of it cannot be read.
    pub fn is_empty(&self) -> Result<bool, Error> {
        self.refresh()?;
        if let Some(error) = self.health_error() {
            return Err(error);
        }
        let first_run = self.index().runs().all(Default::default()).next();
        Ok(first_run.transpose()?.is_none())
    }

    /// Looks up whether a finished run has the id of a submission. The command carries the answer,
    /// because `apply` cannot read the index. The state refuses an answer that is too old.
    pub fn lookup(&self, submission: &Submission) -> Result<HistoryLookup, Error> {
        let run = &submission.run;
        let is_generated = submission.is_id_generated;
        if is_generated && let Some(error) = self.rebuild_error() {
            // A scheduled time counts as done if the id of its run is taken. A guess
            // would skip that run or repeat it, so it stays due until the rebuild has ended.
            let context = &submission.context;
            let ticket = context
                .deployment
                .as_ref()
                .and_then(|deployment| deployment.ticket);
            if ticket.is_some() && context.scheduled_time.is_some() {
                return Err(error);
            }

            // Do not wait for the rebuild. Pretend that the id is taken by an arbitrary run, so that
            // the state names the new run `ID-N`, with an `N` above `last_suffix`. No earlier run
            // has a suffix as high as the current time.
            let position = self.driver().read(|state| state.history_position())?;
            let now_millis = clock::wall().0.unsigned_abs() / 1_000;
            return Ok(HistoryLookup {
                position,
                run: Some((RunStatus::Cancelled, WallTime::default())),
                last_suffix: now_millis,
            });
        }
        if let Ok(lookup) = self.index().lookup(run, is_generated) {
            return Ok(lookup);
        }
        // The index may be corrupt, which the next round repairs.
        self.refresh()?;
        self.index().lookup(run, is_generated)
    }

    fn is_current(&self) -> Result<bool, Error> {
        let committed = self.driver().read(|state| state.history_position())?;
        // An index that cannot be read counts as outdated, so that a round repairs it.
        let has_caught_up =
            || matches!(self.index().position(), Ok(Some(indexed)) if indexed >= committed);
        if has_caught_up() {
            return Ok(true);
        }
        // A commit of this coordinator may be about to advance the index, so wait for it.
        let _own_commit = self.lock_commits();
        Ok(has_caught_up())
    }

    /// Removes all archived generations of runs. Their bytes stay in the store until
    /// [`erase`](Self::erase).
    ///
    /// Each run gets a removal entry. `details` tells the other coordinators what else to delete. It
    /// covers all of the runs, so it is stored only once, as the body of the first entry.
    pub fn remove(&self, runs: &SortedSet<RunId>, mut details: &[u8]) -> Result<(), Error> {
        let position = self.driver().read(|state| state.history_position())?;
        let kind = EntryKind::Removal(clock::wall());
        let mut runs = runs.iter().peekable();
        while runs.peek().is_some() {
            let mut writer = self.writer()?;
            while writer.bytes() < SEGMENT_BYTES
                && let Some(run) = runs.next()
            {
                // A quarantined generation has no archive, but may have output.
                let generation = self.index().last_generation_with_entries(run)?;
                writer.add(run, generation, kind.clone(), std::mem::take(&mut details))?;
            }
            self.append(writer, position)?;
        }
        // No run leaves the state, but the new position makes the other coordinators catch up.
        self.commit(Vec::new())
    }

    /// Records a change to the history in the log, and takes archived runs out of the state.
    pub fn commit(&self, runs: Vec<RunNo>) -> Result<(), Error> {
        let _guard = self.lock_commits();
        let namespace = self.driver().namespace().clone();
        match self
            .driver()
            .cluster()
            .propose(Command::Archived { namespace, runs })?
        {
            Reply::Created(position) => self.index().advance_to(HistoryPosition(position)),
            _ => Err(leader_changed_error()),
        }
    }

    /// Reads the whole body of an entry; None if it is empty or no longer exists.
    pub fn read_body(&self, key: &BodyKey) -> Result<Option<Vec<u8>>, Error> {
        let location = self.index().locate(key)?;
        location
            .map(|location| self.read(key, &location, 0..location.range.end - location.range.start))
            .transpose()
    }

    /// Reads a part of a body, which may have moved since it was located.
    fn read(&self, key: &BodyKey, at: &BodyLocation, part: Range<u64>) -> Result<Vec<u8>, Error> {
        let read_at = |BodyLocation { segment, range }: &BodyLocation| {
            let range = range.start + part.start..range.end.min(range.start + part.end);
            self.0
                .cache
                .read(segment, range, |range| self.store().read(segment, range))
        };
        match read_at(at) {
            // Compaction has replaced the segment. If the index does not know yet, refresh it.
            Err(error) if error.code == Code::Busy => {
                if self.index().locate(key)?.as_ref() == Some(at) {
                    self.refresh()?;
                }
                let moved = self.index().locate(key)?;
                read_at(&moved.ok_or_else(|| removed_error(&key.run))?)
            }
            result => result,
        }
    }

    fn writer(&self) -> Result<HistorySegmentWriter, Error> {
        HistorySegmentWriter::new_in(&self.0.data_dir.join(STAGING_DIR))
    }

    /// Adds a segment to the store and the index. `position` is that of the state from which its
    /// contents were read.
    fn append(&self, writer: HistorySegmentWriter, position: HistoryPosition) -> Result<(), Error> {
        let segment = self.upload(writer, position)?;
        self.replace_in_index(&[], segment)
    }

    /// None if there is nothing to store.
    fn upload(
        &self,
        writer: HistorySegmentWriter,
        position: HistoryPosition,
    ) -> Result<Option<SegmentContents>, Error> {
        if writer.is_empty() {
            return Ok(None);
        }
        let segment = writer.finish()?;
        let stored = self.store().upload(&segment, position)?;
        // Cache the new segment, since runs that have just ended are read most often.
        if segment.bytes <= 2 * SEGMENT_BYTES {
            let bytes = std::fs::read(segment.file.path()).unwrap_or_default();
            self.0.cache.insert_from(&stored, 0, &bytes);
        }
        Ok(Some((stored, segment.entries)))
    }

    fn replace_in_index(
        &self,
        dropped: &[StoredSegment],
        added: Option<SegmentContents>,
    ) -> Result<(), Error> {
        self.index().update(dropped, added.map(Ok))?;
        if !dropped.is_empty() {
            self.0.cache.retain(&self.index().segments()?);
        }
        Ok(())
    }

    fn suspect_if_damaged(&self, segment: &StoredSegment, error: Error) -> Error {
        if error.code == Code::Damaged {
            self.0.damaged.suspect(segment);
        }
        error
    }

    fn logs(&self) -> &WorkerLogs {
        &self.0.logs
    }

    pub fn driver(&self) -> &NamespaceHandle {
        &self.0.driver
    }

    fn lock_commits(&self) -> MutexGuard<'_, ()> {
        self.0.commit_lock.lock()
    }

    fn lock_segments(&self) -> MutexGuard<'_, Vec<StoredSegment>> {
        self.0.segments_lock.lock()
    }
}

impl RunHistory for ClusterHistory {
    fn generations(&self, run: &RunId) -> Result<Vec<u32>, Error> {
        self.index().generations(run)
    }

    fn open(&self, run: &RunId, generation: u32) -> Result<Archive, Error> {
        let key = BodyKey {
            run: run.clone(),
            generation,
            part: BodyKind::Archive,
        };
        let location = self
            .index()
            .locate(&key)?
            .ok_or_else(|| removed_error(run))?;
        let name = format!(
            "the archive of {run} in {}",
            self.store().describe(&location.segment)
        );
        let history = self.clone();
        let bytes = location.range.end - location.range.start;
        let segment = location.segment.clone();
        let read = Box::new(move |part: Range<u64>| {
            allowance::before_loading(part.end.saturating_sub(part.start))?;
            history.read(&key, &location, part)
        });
        let mut packed = PackedArchive::open(name, bytes, read)
            .map_err(|error| self.suspect_if_damaged(&segment, error))?;
        let history = self.clone();
        packed.on_damage = Box::new(move || history.0.damaged.suspect(&segment));
        let archive = Archive::packed(packed)?;
        Ok(archive.in_history(Arc::new(self.clone())))
    }

    fn bytes_of(&self, run: &RunId) -> Result<u64, Error> {
        let mut bytes = 0;
        for generation in self.generations(run)? {
            let key = BodyKey {
                run: run.clone(),
                generation,
                part: BodyKind::Archive,
            };
            if let Some(location) = self.index().locate(&key)? {
                bytes += location.range.end - location.range.start;
            }
        }
        Ok(bytes)
    }

    fn indexed(&self) -> Result<IndexedHistory, Error> {
        let index = self.index().runs().clone();
        let unreadable = self.0.rounds.unreadable();
        Ok(IndexedHistory { index, unreadable })
    }

    fn reserve(&self, bytes: u64) -> Result<(), Error> {
        allowance::after_loading(bytes)
    }
}

fn removed_error(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("run {run} has been removed")).with_help("dagmar ls --all")
}
