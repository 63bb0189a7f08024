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
use dagmar_common::lease::LogPlace;
use dagmar_common::record::{RunLogEntry, spread};
use dagmar_storage::SharedStore;
use dagmar_storage::segments::chunk::{self, ChunkBuilder};
use dagmar_storage::segments::{LogText, whole_chunks};
use tokio::runtime::Handle;

use crate::quarantine::Quarantine;
use crate::worker_logs::WorkerLogs;
use dagmar_daemon::panics::isolated;
use dagmar_runs::History;
use dagmar_runs::archive::Archive;
use dagmar_runs::logs::{LiveOutput, Logs};
use dagmar_storage::files;

const OUTPUT: &str = "output";
/// Packs and chunks are closed when they reach these sizes.
const PACK_BYTES: usize = 8 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// The size of one reader's pack cache. The oldest pack is evicted first.
const OPEN_BYTES_MAX: usize = 64 << 20;
/// The initial backoff for a run whose output is incomplete. It doubles each time.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(3_600);

type Fences = RangeInclusive<Fence>;

pub struct SharedOutput {
    store: SharedStore,
    history: History,
    logs: Arc<WorkerLogs>,
    runtime: Handle,
    ended: Sender<RunId>,
    /// Runs being removed. Locked while a pack is uploaded, so that none appears after a removal.
    forgotten: Mutex<BTreeSet<RunId>>,
}

impl SharedOutput {
    /// Stores the output of ended runs for as long as the process lives.
    pub fn start(
        store: SharedStore,
        history: History,
        logs: Arc<WorkerLogs>,
        runtime: Handle,
        quarantine: Quarantine,
    ) -> io::Result<Arc<SharedOutput>> {
        let ((ended, runs), forgotten) = (unbounded(), Mutex::default());
        let own = Arc::new(SharedOutput { store, history, logs, runtime, ended, forgotten });
        let output = own.clone();
        let work = move || output.serve(&runs, &quarantine);
        std::thread::Builder::new().name("output".to_owned()).spawn(work).map(|_| own)
    }

    /// Queues a run that has a new local archive.
    pub fn offer(&self, run: &RunId) {
        // The thread ends only with the process.
        let _ = self.ended.send(run.clone());
    }

    pub fn of(self: &Arc<Self>, run: &RunId) -> Arc<dyn Logs> {
        let (packs, open) = (OnceLock::new(), Mutex::default());
        Arc::new(Reader { shared: self.clone(), run: run.clone(), packs, open })
    }

    /// Deletes the output of runs from the store.
    pub fn forget(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        let mut forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        forgotten.retain(|run| self.history.contains(run).unwrap_or(true));
        forgotten.extend(runs.iter().cloned());
        for run in runs {
            for pack in self.packs(run)? {
                self.runtime.block_on(self.store.remove_file(&name(run, &pack)))?;
            }
        }
        Ok(())
    }

    fn serve(&self, ended: &Receiver<RunId>, quarantine: &Quarantine) {
        let known = self.history.list(|name| Some(RunId::new(name))).unwrap_or_default().runs;
        let soon = |run| (Instant::now() + PAUSE_FIRST, run, PAUSE_FIRST);
        let mut due: BTreeSet<_> = known.into_iter().map(|run| soon(run.run_id)).collect();
        loop {
            let next = due.first().map_or_else(|| Instant::now() + PAUSE_MAX, |(at, ..)| *at);
            if let Ok(run) = ended.recv_deadline(next) {
                due.insert(soon(run));
            } else if let Some((_, run, pause)) = due.pop_first() {
                if quarantine.contains(&run) {
                    continue;
                }
                let is_whole = isolated(|| self.send(&run)).unwrap_or_else(|error| {
                    tracing::warn!(%run, "output cannot be stored: {error}; tries again");
                    false
                });
                if !is_whole {
                    due.insert((Instant::now() + pause, run, PAUSE_MAX.min(pause * 2)));
                }
            }
        }
    }

    /// Uploads the local output of a run that the store lacks. Returns whether the store now has
    /// all of it.
    fn send(&self, run: &RunId) -> Result<bool, Error> {
        let archives = Archive::all(&self.history, run)?;
        let note = self.history.runs().join(format!("{run}/.output-{}", archives.len()));
        if archives.is_empty() || note.exists() {
            return Ok(true);
        }
        let (stored, mut is_whole) = (self.packs(run)?, true);
        let (mut fences, mut bytes) = (None::<Fences>, Vec::new());
        for (fence, place) in places(&archives)? {
            let is_stored = stored.iter().any(|pack| pack.contains(&fence));
            let is_added = !is_stored && self.add(&place, &mut bytes)?;
            // A lost attempt may have written nothing.
            is_whole &= is_stored || is_added || place.is_cut();
            if is_added {
                fences = Some(fences.map_or(fence, |before| *before.start())..=fence);
            }
            if let Some(pack) = fences.take_if(|_| !is_added || bytes.len() >= PACK_BYTES) {
                self.put(run, &pack, std::mem::take(&mut bytes))?;
            }
        }
        fences.map_or(Ok(()), |pack| self.put(run, &pack, bytes))?;
        if is_whole {
            files::replace(&note, b"")?;
        }
        Ok(is_whole)
    }

    /// Adds the output of an attempt to a pack; false if it is not here.
    fn add(&self, place: &LogPlace, pack: &mut Vec<u8>) -> Result<bool, Error> {
        let mut body = ChunkBuilder::new(place.fence);
        let is_here = self.logs.read_if_available(place, &mut |text| {
            if body.len() >= CHUNK_BYTES {
                body.seal_into(pack);
            }
            body.push(text);
        })?;
        if is_here {
            body.seal_into(pack);
        }
        Ok(is_here)
    }

    fn put(&self, run: &RunId, pack: &Fences, bytes: Vec<u8>) -> Result<(), Error> {
        let forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        if forgotten.contains(run) || !self.history.contains(run)? {
            return Ok(());
        }
        self.runtime.block_on(self.store.put_bytes(&name(run, pack), bytes))
    }

    fn packs(&self, run: &RunId) -> Result<Vec<Fences>, Error> {
        let folder = format!("{OUTPUT}/{run}");
        let names = self.store.with_health_checks(self.store.list_after(&folder, ""));
        let parse = |name: &String| {
            let (first, last) = name.split_once('-')?;
            Some(Fence(first.parse().ok()?)..=Fence(last.parse().ok()?))
        };
        Ok(self.runtime.block_on(names)?.iter().filter_map(parse).collect())
    }
}

fn name(run: &RunId, pack: &Fences) -> String {
    format!("{OUTPUT}/{run}/{}-{}", pack.start().0, pack.end().0)
}

/// The attempts that have output, or may have some.
fn places(archives: &[Archive]) -> Result<BTreeMap<Fence, LogPlace>, Error> {
    let mut places = BTreeMap::new();
    for entry in archives.iter().flat_map(Archive::entries) {
        spread::<Error>(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                let logs = node.attempts.iter().filter_map(|attempt| attempt.log);
                let logs = logs.filter(|log| log.length > 0 || log.is_cut());
                places.extend(logs.map(|log| (log.fence, log)));
            }
            Ok(())
        })?;
    }
    Ok(places)
}

/// Reads one run's output for one call, from the local disk or else from the store.
struct Reader {
    shared: Arc<SharedOutput>,
    run: RunId,
    packs: OnceLock<Result<Vec<Fences>, Error>>,
    open: Mutex<VecDeque<Arc<Pack>>>,
}

struct Pack {
    fences: Fences,
    bytes: Vec<u8>,
    /// Sorted by fence.
    chunks: Vec<(Fence, Range<usize>)>,
}

impl Logs for Reader {
    fn read(
        &self,
        place: &LogPlace,
        take: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        let mut wanted = true;
        let visit = &mut |text: LogText<&[u8]>| wanted = wanted && take(text);
        if self.shared.logs.read_if_available(place, visit)? {
            return Ok(());
        }
        let Some(pack) = self.pack_with(place.fence)? else {
            return self.shared.logs.read(place, take);
        };
        let first = pack.chunks.partition_point(|(fence, _)| *fence < place.fence);
        for (_, range) in pack.chunks[first..].iter().take_while(|it| it.0 == place.fence) {
            let opened = chunk::open_first(&pack.bytes[range.clone()]);
            let (_, pieces, _) = opened.map_err(|error| self.damaged(&pack.fences, &error))?;
            pieces.for_each(&mut *visit);
        }
        Ok(())
    }

    fn live(&self, fence: Fence, from: u64) -> Result<Option<LiveOutput>, Error> {
        self.shared.logs.live(fence, from)
    }

    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        self.shared.logs.host_faults()
    }
}

impl Reader {
    fn pack_with(&self, fence: Fence) -> Result<Option<Arc<Pack>>, Error> {
        let SharedOutput { store, history, runtime, .. } = &*self.shared;
        if !history.contains(&self.run)? {
            return Ok(None);
        }
        let packs = self.packs.get_or_init(|| self.shared.packs(&self.run));
        let packs = packs.as_ref().map_err(Error::clone)?;
        let Some(fences) = packs.iter().find(|pack| pack.contains(&fence)) else { return Ok(None) };
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pack) = open.iter().find(|pack| pack.fences == *fences) {
            return Ok(Some(pack.clone()));
        }
        while open.iter().map(|pack| pack.bytes.len()).sum::<usize>() > OPEN_BYTES_MAX {
            open.pop_front();
        }
        let bytes = runtime.block_on(store.get_bytes(&name(&self.run, fences)))?;
        let chunks = whole_chunks(&bytes).map_err(|error| self.damaged(fences, &error))?;
        if chunks.last().is_none_or(|(last, at)| last != fences.end() || at.end != bytes.len()) {
            return Err(self.damaged(fences, &"is cut short"));
        }
        open.push_back(Arc::new(Pack { fences: fences.clone(), bytes, chunks }));
        Ok(open.back().cloned())
    }

    fn damaged(&self, pack: &Fences, why: &dyn std::fmt::Display) -> Error {
        Error::new(Code::Damaged, "the output of this step cannot be read")
            .at(self.shared.store.url().to_owned())
            .with_detail(format!("{} {why}", name(&self.run, pack)))
    }
}
