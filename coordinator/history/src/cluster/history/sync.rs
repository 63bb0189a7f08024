//! The thread that keeps a coordinator's index of finished runs up to date with the segments in the
//! store. On the leader, it also runs compaction.
//!
//! Each round lists the segments in the store, indexes the new ones, and drops those that are gone.
//! Stores charge for each listing, so a round runs only after the replicated state has announced a
//! change, for requests that read the history, and otherwise once an hour.

use std::sync::Weak;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_daemon::panics::isolated;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::HistoryPosition;
use parking_lot::{Condvar, Mutex};

use super::store::{CONCURRENCY, SegmentStore};
use super::{ClusterHistory, Shared};
use crate::store::UnreadableArchive;
use crate::store::segment_index::{SegmentContents, StoredSegment};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// A round starts again if a segment is merged while it is being read.
const ATTEMPTS_MAX: u32 = 5;
/// A round is a rebuild if it adds this much, and more than the index has.
/// Callers get an error instead of waiting for a rebuild.
const REBUILD_BYTES: u64 = 64 << 20;

/// The progress of the thread, for those who wait for it.
pub(super) struct Rounds {
    wake: Sender<()>,
    status: Mutex<Status>,
    finished: Condvar,
}

#[derive(Default)]
struct Status {
    rounds_started: u64,
    rounds_finished: u64,
    last_started_at: Option<Instant>,
    /// The error of the last round.
    error: Option<Error>,
    unreadable: Vec<UnreadableArchive>,
    /// Set while the current round is a rebuild.
    rebuild_percent: Option<u64>,
}

impl Rounds {
    pub fn new(wake: Sender<()>) -> Self {
        Rounds {
            wake,
            status: Mutex::default(),
            finished: Condvar::new(),
        }
    }

    /// Waits for a round that starts after this call.
    pub fn wait(&self, timeout: Duration) -> Result<(), Error> {
        let mut status = self.status.lock();
        // A round in progress may have listed the store before the change that the caller needs.
        let round = status.rounds_started + 1;
        // If the channel is full, a wake-up is pending already.
        let _ = self.wake.try_send(());
        let is_pending = |status: &mut Status| {
            status.rounds_finished < round && status.rebuild_percent.is_none()
        };
        self.finished
            .wait_while_for(&mut status, is_pending, timeout);
        if let Some(percent) = status.rebuild_percent {
            return Err(rebuilding_error(percent));
        }

        match &status.error {
            Some(error) => Err(error.clone()),
            None if status.rounds_finished >= round => Ok(()),
            None => Err(
                Error::new(Code::Unreachable, "cannot read the finished runs in time")
                    .with_help("dagmar doctor --on ADDRESS    checks the store"),
            ),
        }
    }

    /// Whether a reader should look for segments that no coordinator has announced, such as those
    /// of exported runs, or those that an operator has restored.
    pub fn is_outdated(&self) -> bool {
        let is_idle = {
            let status = self.status.lock();
            status.rounds_started == status.rounds_finished
        };
        is_idle && self.is_older_than(POLL_INTERVAL)
    }

    fn is_older_than(&self, age: Duration) -> bool {
        let started_at = self.status.lock().last_started_at;
        started_at.is_none_or(|at| at.elapsed() >= age)
    }

    pub fn is_failing(&self) -> bool {
        self.status.lock().error.is_some()
    }

    pub fn rebuild_error(&self) -> Option<Error> {
        self.status.lock().rebuild_percent.map(rebuilding_error)
    }

    /// `damaged` describes the corrupt segments that the index has.
    pub fn health_error(&self, mut damaged: Vec<String>) -> Option<Error> {
        let status = self.status.lock();
        if let Some(percent) = status.rebuild_percent {
            return Some(rebuilding_error(percent));
        }
        if let Some(error) = &status.error {
            return Some(error.clone());
        }

        damaged.extend(
            status
                .unreadable
                .iter()
                .map(|segment| segment.message.clone()),
        );
        damaged.first().map(|first| {
            let count = format_count(damaged.len() as u64, "object");
            Error::new(
                Code::Damaged,
                format!("{count} with finished runs cannot be read"),
            )
            .with_detail(first)
            .with_help(
                "restore the object from an earlier version, or delete it to give up its runs",
            )
        })
    }

    pub fn unreadable(&self) -> Vec<UnreadableArchive> {
        self.status.lock().unreadable.clone()
    }

    fn report_progress(&self, done: u64, total: u64) {
        // Reading the segments is about half of the work. Some are read twice.
        let percent = (done * 50 / total).min(99);
        let previous = self.status.lock().rebuild_percent.replace(percent);
        if previous.is_none() {
            tracing::info!(bytes = total, "rebuilding the index of finished runs");
            self.finished.notify_all();
        }
    }

    /// Runs a round, and publishes its result to the waiting callers. Returns whether it succeeded.
    fn run(&self, round: impl FnOnce() -> Result<Vec<UnreadableArchive>, Error>) -> bool {
        let started_at = Instant::now();
        self.status.lock().rounds_started += 1;
        self.status.lock().last_started_at = Some(started_at);
        let result = round();
        let mut status = self.status.lock();
        match &result {
            Ok(unreadable) => {
                for segment in unreadable {
                    if !status.unreadable.contains(segment) {
                        tracing::error!("some finished runs cannot be read: {}", segment.message);
                    }
                }
                if status.rebuild_percent.is_some() {
                    let seconds = started_at.elapsed().as_secs();
                    tracing::info!(seconds, "rebuilt the index of finished runs");
                }
                status.unreadable.clone_from(unreadable);
            }
            Err(error) if status.error.is_none() => {
                tracing::warn!("cannot read the finished runs in the store, will retry: {error}");
            }
            Err(_) => {}
        }

        status.rounds_finished = status.rounds_started;
        status.rebuild_percent = None;
        status.error = result.err();
        self.finished.notify_all();
        status.error.is_none()
    }
}

fn rebuilding_error(percent: u64) -> Error {
    Error::new(
        Code::Busy,
        format!("the index of finished runs is being rebuilt: {percent}% done"),
    )
    .with_detail("live runs continue, and new ones can start unless they have a --run-id")
    .with_detail("schedules, backfills and triggers of partitions wait for the rebuild")
    .with_help("try again in a few minutes")
}

/// Serves until the history is dropped.
pub(super) fn serve(history: &Weak<Shared>, woken: &Receiver<()>) {
    // The view at the start of the last round. None if that round has failed or left work to do.
    let mut synced_view = None;
    while let Some(history) = history.upgrade().map(ClusterHistory) {
        let mut wait = POLL_INTERVAL;
        let view = ClusterView::of(&history);
        if synced_view.is_none() || synced_view != view || needs_round(&history) {
            synced_view = None;
            if history.0.rounds.run(|| isolated(|| sync(&history))) {
                match isolated(|| Ok(history.is_leader() && history.compact()?)) {
                    Ok(true) => wait = Duration::ZERO,
                    Ok(false) => synced_view = view,
                    Err(error) => {
                        tracing::warn!("cannot compact the finished runs, will retry: {error}");
                    }
                }
            }
        }

        // Do not keep the history alive during the wait. Dropping it disconnects `woken`.
        drop(history);
        match woken.recv_timeout(wait) {
            Ok(()) => synced_view = None,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// What a coordinator knows about changes of the history without asking the store.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ClusterView {
    position: HistoryPosition,
    is_leader: bool,
}

impl ClusterView {
    fn of(history: &ClusterHistory) -> Option<ClusterView> {
        let position = history.driver().read(|state| state.history_position());
        Some(ClusterView {
            position: position.ok()?,
            is_leader: history.is_leader(),
        })
    }
}

/// Whether the store may change, or the index needs a repair, although no change was committed.
fn needs_round(history: &ClusterHistory) -> bool {
    let rounds = &history.0.rounds;
    // The leader is about to rewrite such segments, and this coordinator must then drop its copies.
    let stale = history.index().segments_with_removed_runs();
    let awaits_erasure = !stale.is_ok_and(|segments| segments.is_empty());
    let awaits_deletion = !history.lock_segments().is_empty();
    let awaits_repair = history.index().is_corrupt()
        || !rounds.unreadable().is_empty()
        || !history.0.damaged.segments().is_empty();
    awaits_erasure || awaits_deletion || awaits_repair || rounds.is_older_than(IDLE_INTERVAL)
}

/// One round. Returns the segments that cannot be read.
fn sync(history: &ClusterHistory) -> Result<Vec<UnreadableArchive>, Error> {
    // Read the position before listing, so that the index never claims more than it has.
    let position = history.driver().read(|state| state.history_position())?;
    let _guard = history.lock_segments();
    let mut attempt = 1;
    loop {
        if history.index().repair()? {
            tracing::warn!("the index of finished runs was corrupt");
        }
        match apply_listing(history) {
            Err(error) if error.code == Code::Busy && attempt < ATTEMPTS_MAX => attempt += 1,
            Err(error) => return Err(error),
            Ok(_) if history.index().is_corrupt() && attempt < ATTEMPTS_MAX => attempt += 1,
            Ok(unreadable) => {
                history.index().set_complete(position)?;
                return Ok(unreadable);
            }
        }
    }
}

/// Makes the index match a listing of the store. Returns the segments that cannot be read.
fn apply_listing(history: &ClusterHistory) -> Result<Vec<UnreadableArchive>, Error> {
    let index = history.index();
    let store = history.store();
    // Read the index before the store. Otherwise, a segment that this coordinator adds in between
    // would be known but not listed, and so be taken for a deleted one.
    let known = index.segments()?;
    let mut listed = store.list()?;

    // A listing is not atomic, and can miss both a merged segment and its replacement.
    if listed != known {
        listed.extend(store.list()?);
    }
    let dropped: Vec<StoredSegment> = known.difference(&listed).cloned().collect();
    let added: Vec<StoredSegment> = listed.difference(&known).cloned().collect();

    let added_bytes: u64 = added.iter().map(|segment| segment.bytes).sum();
    let known_bytes: u64 = known.iter().map(|segment| segment.bytes).sum();
    // Unreadable segments look new in every round, which must not cause a rebuild each time.
    let is_rebuild = added_bytes >= REBUILD_BYTES.max(known_bytes)
        && (known.is_empty() || history.0.rounds.unreadable().is_empty());
    let mut fetcher = ContentsFetcher {
        store,
        unreadable: Vec::new(),
    };
    if is_rebuild {
        rebuild(history, &mut fetcher, &added)?;
        index.update(&dropped, [])?;
    } else if dropped.is_empty() {
        for segments in added.chunks(CONCURRENCY) {
            index.update(&[], fetcher.fetch(segments))?;
        }
    } else {
        // One update, so that readers never see a merged segment gone and its replacement missing.
        let contents = added
            .chunks(CONCURRENCY)
            .flat_map(|segments| fetcher.fetch(segments));
        index.update(&dropped, contents)?;
    }

    let existing = index.segments()?;
    // Evict all suspects from the cache, including those that `verify` finds intact: an operator may
    // have restored the object, while the cache still has its corrupt bytes.
    let suspects = history.0.damaged.segments();
    history.0.damaged.verify(store, &existing);
    history.0.cache.retain(existing.difference(&suspects));
    Ok(fetcher.unreadable)
}

/// Adds many segments to the index in bulk, and reports the progress.
///
/// Fails with [`Code::Busy`] if compaction has replaced one of them meanwhile, but only after adding
/// all others. A rebuild that restarted after every merge might never end.
fn rebuild(
    history: &ClusterHistory,
    fetcher: &mut ContentsFetcher<'_>,
    added: &[StoredSegment],
) -> Result<(), Error> {
    let rounds = &history.0.rounds;
    let total_bytes: u64 = added.iter().map(|segment| segment.bytes).sum();
    let mut fetched_bytes: u64 = 0;
    rounds.report_progress(fetched_bytes, total_bytes);

    let mut result = Ok(());
    history.index().load(added, CONCURRENCY, |segments| {
        let mut fetched = Vec::new();
        for contents in fetcher.fetch(segments) {
            match contents {
                Err(error) if error.code == Code::Busy => result = Err(error),
                contents => fetched.push(contents),
            }
        }
        fetched_bytes += segments.iter().map(|segment| segment.bytes).sum::<u64>();
        rounds.report_progress(fetched_bytes, total_bytes);
        fetched
    })?;
    result
}

/// Reads the tables of contents of segments.
struct ContentsFetcher<'a> {
    store: &'a SegmentStore,
    /// The segments that `fetch` has left out, because they are corrupt or have a newer format.
    unreadable: Vec<UnreadableArchive>,
}

impl ContentsFetcher<'_> {
    fn fetch(&mut self, segments: &[StoredSegment]) -> Vec<Result<SegmentContents, Error>> {
        let mut fetched = Vec::new();
        for (segment, contents) in segments.iter().zip(self.store.contents_of(segments)) {
            match contents {
                Err(error) if matches!(error.code, Code::Damaged | Code::Newer | Code::Older) => {
                    self.unreadable.push(UnreadableArchive {
                        run: None,
                        message: error.message,
                    });
                }
                contents => fetched.push(contents.map(|entries| (segment.clone(), entries))),
            }
        }
        fetched
    }
}
