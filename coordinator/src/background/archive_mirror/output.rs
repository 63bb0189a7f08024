//! The output of ended runs in the store that all coordinators share.
//!
//! A pack, `output/RUN/FIRST-LAST`, has the chunks of all attempts of its run from one fence to
//! another. Each coordinator adds what it has and the store lacks, since a worker may have reached
//! only one of them. Packs are read on demand, and never copied to a disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, RunId, WorkerId};
use dagmar_common::lease::LogRange;
use dagmar_common::record::{RunLogEntry, unfold};
use dagmar_daemon::panics::isolated;
use dagmar_runs::RunHistory;
use dagmar_runs::archive::Archive;
use dagmar_runs::logs::{LiveOutput, LogReader};
use dagmar_storage::log_segments::chunk::{self, ChunkBuilder};
use dagmar_storage::log_segments::{LogText, complete_chunks};
use dagmar_storage::{SharedStore, files};
use tokio::runtime::Handle;

use crate::quarantine::Quarantine;
use crate::worker_logs::WorkerLogs;

const OUTPUT_DIR: &str = "output";
/// Packs and chunks are closed when they reach these sizes.
const PACK_BYTES: usize = 8 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// The size of one reader's pack cache. The oldest pack is evicted first.
const PACK_CACHE_BYTES_MAX: usize = 64 << 20;
/// The initial backoff for a run whose output is incomplete. It doubles each time.
const BACKOFF_INITIAL: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(3_600);

type FenceRange = RangeInclusive<Fence>;

pub struct SharedOutput {
    store: SharedStore,
    history: RunHistory,
    logs: Arc<WorkerLogs>,
    runtime: Handle,
    ended: Sender<RunId>,
    /// Runs being removed. Locked while a pack is uploaded, so that none appears after a removal.
    removed: Mutex<BTreeSet<RunId>>,
}

impl SharedOutput {
    /// Stores the output of ended runs for as long as the process lives.
    pub fn start(
        store: SharedStore,
        history: RunHistory,
        logs: Arc<WorkerLogs>,
        runtime: Handle,
        quarantine: Quarantine,
    ) -> io::Result<Arc<SharedOutput>> {
        let ((ended, runs), removed) = (unbounded(), Mutex::default());
        let this = Arc::new(SharedOutput { store, history, logs, runtime, ended, removed });
        let output = this.clone();
        let work = move || output.serve(&runs, &quarantine);
        std::thread::Builder::new().name("output".to_owned()).spawn(work).map(|_| this)
    }

    /// Queues a run that has a new local archive.
    pub fn enqueue(&self, run: &RunId) {
        // The thread ends only with the process.
        let _ = self.ended.send(run.clone());
    }

    pub fn reader(self: &Arc<Self>, run: &RunId) -> Arc<dyn LogReader> {
        let (packs, cache) = (OnceLock::new(), Mutex::default());
        Arc::new(RunOutputReader { shared: self.clone(), run: run.clone(), packs, cache })
    }

    /// Deletes the output of runs from the store.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        let mut removed = self.removed.lock().unwrap_or_else(PoisonError::into_inner);
        removed.retain(|run| self.history.contains(run).unwrap_or(true));
        removed.extend(runs.iter().cloned());
        for run in runs {
            for pack in self.list_packs(run)? {
                self.runtime.block_on(self.store.remove_file(&pack_key(run, &pack)))?;
            }
        }
        Ok(())
    }

    fn serve(&self, ended: &Receiver<RunId>, quarantine: &Quarantine) {
        let archived = self.history.list().unwrap_or_default().runs;
        let first_attempt = |run| (Instant::now() + BACKOFF_INITIAL, run, BACKOFF_INITIAL);
        let mut due: BTreeSet<_> =
            archived.into_iter().map(|run| first_attempt(run.run_id)).collect();
        loop {
            let next = due
                .first()
                .map_or_else(|| Instant::now() + BACKOFF_MAX, |(deadline, ..)| *deadline);
            if let Ok(run) = ended.recv_deadline(next) {
                due.insert(first_attempt(run));
            } else if let Some((_, run, backoff)) = due.pop_first() {
                if quarantine.contains(&run) {
                    continue;
                }
                let is_complete = isolated(|| self.upload(&run)).unwrap_or_else(|error| {
                    tracing::warn!(%run, "cannot upload step logs, will retry: {error}");
                    false
                });
                if !is_complete {
                    due.insert((Instant::now() + backoff, run, BACKOFF_MAX.min(backoff * 2)));
                }
            }
        }
    }

    /// Uploads the local output of a run that the store lacks. Returns whether the store now has
    /// all of it.
    fn upload(&self, run: &RunId) -> Result<bool, Error> {
        let archives = Archive::all_generations(&self.history, run)?;
        let marker = self.history.runs_dir().join(format!("{run}/.output-{}", archives.len()));
        if archives.is_empty() || marker.exists() {
            return Ok(true);
        }
        let (stored, mut is_complete) = (self.list_packs(run)?, true);
        let (mut fences, mut bytes) = (None::<FenceRange>, Vec::new());
        for (fence, location) in output_locations(&archives)? {
            let is_stored = stored.iter().any(|pack| pack.contains(&fence));
            let is_added = !is_stored && self.append_to_pack(&location, &mut bytes)?;
            // A lost attempt may have written nothing.
            is_complete &= is_stored || is_added || location.is_truncated();
            if is_added {
                fences = Some(fences.map_or(fence, |range| *range.start())..=fence);
            }
            if let Some(pack) = fences.take_if(|_| !is_added || bytes.len() >= PACK_BYTES) {
                self.upload_pack(run, &pack, std::mem::take(&mut bytes))?;
            }
        }
        fences.map_or(Ok(()), |pack| self.upload_pack(run, &pack, bytes))?;
        if is_complete {
            files::replace(&marker, b"")?;
        }
        Ok(is_complete)
    }

    /// Adds the output of an attempt to a pack; false if it is not available locally.
    fn append_to_pack(&self, location: &LogRange, pack: &mut Vec<u8>) -> Result<bool, Error> {
        let mut body = ChunkBuilder::new(location.fence);
        let is_available = self.logs.read_if_available(location, &mut |text| {
            if body.len() >= CHUNK_BYTES {
                body.seal_into(pack);
            }
            body.push(text);
        })?;
        if is_available {
            body.seal_into(pack);
        }
        Ok(is_available)
    }

    fn upload_pack(&self, run: &RunId, pack: &FenceRange, bytes: Vec<u8>) -> Result<(), Error> {
        let removed = self.removed.lock().unwrap_or_else(PoisonError::into_inner);
        if removed.contains(run) || !self.history.contains(run)? {
            return Ok(());
        }
        self.runtime.block_on(self.store.put_bytes(&pack_key(run, pack), bytes))
    }

    fn list_packs(&self, run: &RunId) -> Result<Vec<FenceRange>, Error> {
        let dir = format!("{OUTPUT_DIR}/{run}");
        let names = self.store.with_health_checks(self.store.list_after(&dir, ""));
        let parse = |name: &String| {
            let (first, last) = name.split_once('-')?;
            Some(Fence(first.parse().ok()?)..=Fence(last.parse().ok()?))
        };
        Ok(self.runtime.block_on(names)?.iter().filter_map(parse).collect())
    }
}

fn pack_key(run: &RunId, pack: &FenceRange) -> String {
    format!("{OUTPUT_DIR}/{run}/{}-{}", pack.start().0, pack.end().0)
}

/// The attempts that have output, or may have some.
fn output_locations(archives: &[Archive]) -> Result<BTreeMap<Fence, LogRange>, Error> {
    let mut locations = BTreeMap::new();
    for entry in archives.iter().flat_map(Archive::entries) {
        unfold::<Error>(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                let logs = node.attempts.iter().filter_map(|attempt| attempt.log);
                let logs = logs.filter(|log| log.length > 0 || log.is_truncated());
                locations.extend(logs.map(|log| (log.fence, log)));
            }
            Ok(())
        })?;
    }
    Ok(locations)
}

/// Reads one run's output for one call, from the local disk or else from the store.
struct RunOutputReader {
    shared: Arc<SharedOutput>,
    run: RunId,
    packs: OnceLock<Result<Vec<FenceRange>, Error>>,
    cache: Mutex<VecDeque<Arc<Pack>>>,
}

struct Pack {
    fences: FenceRange,
    bytes: Vec<u8>,
    /// Sorted by fence.
    chunks: Vec<(Fence, Range<usize>)>,
}

impl LogReader for RunOutputReader {
    fn read(
        &self,
        location: &LogRange,
        consume: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        let mut wants_more = true;
        let visit = &mut |text: LogText<&[u8]>| wants_more = wants_more && consume(text);
        if self.shared.logs.read_if_available(location, visit)? {
            return Ok(());
        }
        let Some(pack) = self.pack_with(location.fence)? else {
            return self.shared.logs.read(location, consume);
        };
        let first = pack.chunks.partition_point(|(fence, _)| *fence < location.fence);
        for (_, range) in pack.chunks[first..].iter().take_while(|entry| entry.0 == location.fence)
        {
            let opened = chunk::open_first(&pack.bytes[range.clone()]);
            let (_, records, _) = opened.map_err(|error| self.damaged(&pack.fences, &error))?;
            records.for_each(&mut *visit);
        }
        Ok(())
    }

    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        self.shared.logs.read_running(location, visit)
    }

    fn live(&self, fence: Fence, from: u64) -> Result<Option<LiveOutput>, Error> {
        self.shared.logs.live(fence, from)
    }

    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        self.shared.logs.host_faults()
    }
}

impl RunOutputReader {
    fn pack_with(&self, fence: Fence) -> Result<Option<Arc<Pack>>, Error> {
        let SharedOutput { store, history, runtime, .. } = &*self.shared;
        if !history.contains(&self.run)? {
            return Ok(None);
        }
        let packs = self.packs.get_or_init(|| self.shared.list_packs(&self.run));
        let packs = packs.as_ref().map_err(Error::clone)?;
        let Some(fences) = packs.iter().find(|pack| pack.contains(&fence)) else { return Ok(None) };
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pack) = cache.iter().find(|pack| pack.fences == *fences) {
            return Ok(Some(pack.clone()));
        }
        while cache.iter().map(|pack| pack.bytes.len()).sum::<usize>() > PACK_CACHE_BYTES_MAX {
            cache.pop_front();
        }
        let bytes = runtime.block_on(store.get_bytes(&pack_key(&self.run, fences)))?;
        let chunks = complete_chunks(&bytes).map_err(|error| self.damaged(fences, &error))?;
        if chunks
            .last()
            .is_none_or(|(last, range)| last != fences.end() || range.end != bytes.len())
        {
            return Err(self.damaged(fences, &"is truncated"));
        }
        cache.push_back(Arc::new(Pack { fences: fences.clone(), bytes, chunks }));
        Ok(cache.back().cloned())
    }

    fn damaged(&self, pack: &FenceRange, reason: &dyn std::fmt::Display) -> Error {
        Error::new(Code::Damaged, "cannot read the log of this step")
            .at(self.shared.store.url().to_owned())
            .with_detail(format!("{} {reason}", pack_key(&self.run, pack)))
    }
}
