//! Archives in the shared store: the leader uploads them, and the other coordinators fetch them.

mod output;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::Archive;
use dagmar_runs::logs::LogReader;
use dagmar_runs::{RunHistory, index};
use dagmar_storage::{SharedStore, files};
use tokio::runtime::Handle;
use walkdir::{DirEntry, WalkDir};

use crate::background::archive_mirror::output::SharedOutput;
use crate::quarantine::Quarantine;
use crate::raft::peers::Roster;
use crate::worker_logs::WorkerLogs;

/// Markers that name archives, in the order in which their runs ended.
const ENDED_DIR: &str = "ended";
const RUNS_DIR: &str = "runs";
/// Markers that name archives which were removed on request.
const REMOVED_DIR: &str = "removed";
/// The poll interval for new archives.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The clocks of two leaders may differ, and an archive may be stored late.
const ORDER_SLACK_MICROS: i64 = 3_600_000_000;

pub struct ArchiveMirror {
    store: SharedStore,
    history: RunHistory,
    runtime: Handle,
    /// None: there are no other coordinators.
    roster: Option<Arc<Roster>>,
    /// `None` if the archives themselves contain the step output.
    output: Option<Arc<SharedOutput>>,
    quarantine: Quarantine,
    /// When the store was last polled.
    polled_at: Mutex<Option<Instant>>,
    /// Held while archives are fetched, which can take long if the store is unresponsive.
    fetch_lock: Mutex<()>,
    /// The `order` of the latest known marker.
    latest_order: AtomicI64,
}

/// The marker of one generation of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Marker {
    /// The run's end time, raised if a clock went back: readers resume from the last marker.
    order: i64,
    generation: u32,
    run: RunId,
}

impl ArchiveMirror {
    /// A mirror that exchanges archives only on request.
    pub fn new(
        store: SharedStore,
        history: RunHistory,
        runtime: Handle,
        roster: Option<Arc<Roster>>,
    ) -> ArchiveMirror {
        let (polled_at, latest_order) = (Mutex::default(), AtomicI64::default());
        ArchiveMirror {
            store,
            history,
            runtime,
            roster,
            output: None,
            quarantine: Quarantine::default(),
            polled_at,
            fetch_lock: Mutex::default(),
            latest_order,
        }
    }

    /// Exchanges archives with the store for as long as the process lives.
    pub fn start(
        store: SharedStore,
        history: RunHistory,
        logs: Arc<WorkerLogs>,
        runtime: Handle,
        roster: Option<Arc<Roster>>,
        quarantine: Quarantine,
    ) -> io::Result<Arc<ArchiveMirror>> {
        let output = SharedOutput::start(
            store.clone(),
            history.clone(),
            logs,
            runtime.clone(),
            quarantine.clone(),
        )?;
        let this = ArchiveMirror::new(store, history, runtime, roster);
        let this = Arc::new(ArchiveMirror { output: Some(output), quarantine, ..this });
        let mirror = this.clone();
        let work = move || {
            let mut uploaded =
                isolated(|| mirror.history.complete_index().and_then(|()| mirror.upload_missing()));
            loop {
                if let Err(error) = uploaded.and_then(|()| mirror.fetch_missing()) {
                    tracing::warn!("cannot sync archived runs with the store, will retry: {error}");
                }
                std::thread::sleep(POLL_INTERVAL);
                uploaded = Ok(());
            }
        };
        std::thread::Builder::new().name("mirror".to_owned()).spawn(work).map(|_| this)
    }

    /// Whether this coordinator has every archive: it is alone, or leads and has caught up.
    pub fn is_complete(&self) -> bool {
        !self.has_peers() || (self.leader_since().is_some() && self.catch_up().is_ok())
    }

    pub fn has_peers(&self) -> bool {
        self.roster.is_some()
    }

    /// Whether the store is known to be unavailable to this coordinator.
    pub fn is_store_unavailable(&self) -> bool {
        self.roster.as_ref().is_some_and(|roster| roster.store_error().is_some())
    }

    fn leader_since(&self) -> Option<Instant> {
        self.roster.as_ref()?.leader_since()
    }

    pub fn store(&self) -> &SharedStore {
        &self.store
    }

    /// The output of a run, from the local disk or the store.
    pub fn output_of(&self, run: &RunId) -> Option<Arc<dyn LogReader>> {
        self.output.as_ref().map(|output| output.reader(run))
    }

    fn enqueue_output(&self, run: &RunId) {
        if let Some(output) = &self.output {
            output.enqueue(run);
        }
    }

    /// Uploads the archives that only this coordinator has, from before it had peers.
    fn upload_missing(&self) -> Result<(), Error> {
        let markers = [ENDED_DIR, REMOVED_DIR].map(|dir| self.markers(dir));
        let markers = markers.into_iter().collect::<Result<Vec<_>, _>>()?;
        let stored: BTreeSet<_> = markers.iter().flatten().map(Marker::relative_path).collect();
        for summary in index::read(&self.history)?.runs {
            let is_stored = stored.contains(&Marker::of(&summary).relative_path());
            if !is_stored && !self.quarantine.contains(&summary.run_id) {
                self.upload(&summary)?;
            }
        }
        Ok(())
    }

    /// Stores the archive of a run for the other coordinators.
    pub fn upload(&self, summary: &RunSummary) -> Result<(), Error> {
        // An earlier leader may have marked runs with later times.
        self.catch_up()?;
        self.enqueue_output(&summary.run_id);
        let mut marker = Marker::of(summary);
        marker.order =
            marker.order.max(self.latest_order.fetch_max(marker.order, Ordering::Relaxed));
        let archive_dir = self.history.runs_dir().join(marker.relative_path());
        let files = files_below(&archive_dir)
            .map_err(|error| Error::storage("read", &archive_dir, &error))?;
        let name = |path: PathBuf| {
            let relative = path.strip_prefix(&archive_dir).unwrap_or(&path).display().to_string();
            (format!("{RUNS_DIR}/{}/{relative}", marker.relative_path()), path)
        };
        let files: Vec<_> = files.into_iter().map(name).collect();
        self.runtime.block_on(async {
            self.store.put_files(&files).await?;
            // The marker is written last, so whoever sees it finds the complete archive.
            self.store.put_marker(&format!("{ENDED_DIR}/{marker}")).await
        })
    }

    /// Fetches what earlier leaders have stored, once after this coordinator becomes leader.
    pub fn catch_up(&self) -> Result<(), Error> {
        let polled_at = *self.polled_at.lock().unwrap_or_else(PoisonError::into_inner);
        match self.leader_since() {
            Some(since) if polled_at.is_none_or(|polled_at| polled_at < since) => {
                self.fetch_missing()
            }
            _ => Ok(()),
        }
    }

    /// Fetches the archives that are missing locally.
    pub fn fetch_missing(&self) -> Result<(), Error> {
        let _guard = self.fetch_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let latest_order = self.latest_order.load(Ordering::Relaxed);
        let after = match latest_order.saturating_sub(ORDER_SLACK_MICROS) {
            ..=0 => String::new(),
            time => format!("{time:020}"),
        };
        let markers = self.runtime.block_on(self.store.list_after(ENDED_DIR, &after))?;
        for marker in markers.iter().filter_map(|name| Marker::parse(name)) {
            let exists = self.history.runs_dir().join(marker.relative_path()).exists();
            if !exists && !self.quarantine.contains(&marker.run) {
                isolated(|| self.fetch(&marker))?;
            }
            self.latest_order.fetch_max(marker.order, Ordering::Relaxed);
        }
        *self.polled_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
        Ok(())
    }

    fn fetch(&self, marker: &Marker) -> Result<(), Error> {
        let run_dir = self.history.runs_dir().join(marker.run.as_str());
        let staging = run_dir.join(format!(".{}.fetched", marker.generation));
        let prefix = format!("{RUNS_DIR}/{}", marker.relative_path());
        let mut written = Vec::new();
        self.runtime.block_on(async {
            for name in self.store.list_after(&prefix, "").await? {
                let path = staging.join(&name);
                let directory = path.parent().unwrap_or(&staging);
                files::create_dir_all(directory)?;
                self.store.get_file(&format!("{prefix}/{name}"), &path).await?;
                written.push(path);
            }
            Ok::<(), Error>(())
        })?;
        files::sync_all(&written)?;
        let summary = Archive::open_verified(&staging)?.summary();
        let target = run_dir.join(marker.generation.to_string());
        fs::rename(&staging, &target).map_err(|error| Error::storage("create", &target, &error))?;
        files::sync_all(&[run_dir, self.history.runs_dir()])?;
        self.enqueue_output(&marker.run);
        index::append(&self.history, &summary)
    }

    fn markers(&self, dir: &str) -> Result<Vec<Marker>, Error> {
        let names = self.runtime.block_on(self.store.list_after(dir, ""))?;
        Ok(names.iter().filter_map(|name| Marker::parse(name)).collect())
    }

    /// Deletes runs from the store, and tells the other coordinators to do the same.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        for marker in self.markers(ENDED_DIR)?.iter().filter(|marker| runs.contains(&marker.run)) {
            self.runtime.block_on(self.store.put_marker(&format!("{REMOVED_DIR}/{marker}")))?;
        }
        self.delete_from_store(runs)
    }

    /// All runs that were removed on request, with their generations.
    pub fn removals(&self) -> Result<Vec<(RunId, u32)>, Error> {
        Ok(self
            .markers(REMOVED_DIR)?
            .into_iter()
            .map(|marker| (marker.run, marker.generation))
            .collect())
    }

    /// The runs that another coordinator has removed, and that still exist locally.
    pub fn pending_removals(&self) -> Result<BTreeSet<RunId>, Error> {
        let mut markers = self.markers(REMOVED_DIR)?;
        markers.retain(|marker| self.history.runs_dir().join(marker.relative_path()).exists());
        Ok(markers.into_iter().map(|marker| marker.run).collect())
    }

    /// Deletes runs from the store, for all coordinators.
    pub fn delete_from_store(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        self.output.as_ref().map_or(Ok(()), |output| output.remove(runs))?;
        self.runtime.block_on(async {
            for name in self.store.list_after(ENDED_DIR, "").await? {
                let Some(marker) = Marker::parse(&name).filter(|marker| runs.contains(&marker.run))
                else {
                    continue;
                };
                // Delete the marker first, so that nobody fetches a partial archive.
                self.store.remove_file(&format!("{ENDED_DIR}/{name}")).await?;
                let prefix = format!("{RUNS_DIR}/{}", marker.relative_path());
                for file in self.store.list_after(&prefix, "").await? {
                    self.store.remove_file(&format!("{prefix}/{file}")).await?;
                }
            }
            Ok(())
        })
    }
}

impl Marker {
    fn of(summary: &RunSummary) -> Marker {
        let order = summary.ended_at.unwrap_or(summary.submitted_at).0;
        Marker { order, generation: summary.generation, run: summary.run_id.clone() }
    }

    fn parse(name: &str) -> Option<Marker> {
        let mut parts = name.splitn(3, '-');
        let (order, generation) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(Marker { order, generation, run: RunId::new(parts.next()?) })
    }

    /// The archive's directory, relative to the directory of all runs.
    fn relative_path(&self) -> String {
        format!("{}/{}", self.run.as_str(), self.generation)
    }
}

/// The marker's file name, which is also its sort key.
impl std::fmt::Display for Marker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:020}-{}-{}", self.order, self.generation, self.run.as_str())
    }
}

fn files_below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = WalkDir::new(directory).into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(entries
        .into_iter()
        .filter(|entry| !entry.file_type().is_dir())
        .map(DirEntry::into_path)
        .collect())
}

#[cfg(test)]
mod tests {
    use dagmar_common::ids::ReplicaId;
    use dagmar_common::record::RunStatus;
    use dagmar_common::time::WallTime;
    use dagmar_runs::archive::{self, ArchiveExtras};
    use tempfile::TempDir;

    use super::*;

    fn write_archive(history: &RunHistory, run: &str, status: RunStatus) -> RunSummary {
        let mut run_log = dagmar_fixtures::run_log_of(Vec::new());
        (run_log.record.run_id, run_log.record.status) = (RunId::new(run), status);
        let extras = ArchiveExtras { pipeline: "hello.yaml", logs: None };
        let manifest = archive::write(history, run_log, extras).unwrap();
        let summary = RunSummary::of(&manifest.record, "hello.yaml");
        index::append(history, &summary).unwrap();
        summary
    }

    fn run_ids(history: &RunHistory) -> Vec<String> {
        let index = history.list().unwrap();
        assert_eq!(index.damage, Vec::<String>::new());
        index.runs.iter().map(|run| run.run_id.to_string()).collect()
    }

    #[test]
    fn archives_reach_the_other_coordinators() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (store, leader_dir, follower_dir) =
            (TempDir::new().unwrap(), TempDir::new().unwrap(), TempDir::new().unwrap());
        let url = format!("file://{}", store.path().display());
        let mirror = |dir: &TempDir| {
            let shared = SharedStore::open(&url).unwrap();
            let roster = Arc::new(Roster::new(1, ReplicaId(1), 1, Vec::new()));
            ArchiveMirror::new(
                shared,
                RunHistory::at(dir.path()),
                runtime.handle().clone(),
                Some(roster),
            )
        };
        let (leader, follower) = (mirror(&leader_dir), mirror(&follower_dir));
        for run in ["a-b-1", "c"] {
            let summary = write_archive(&leader.history, run, RunStatus::Failed);
            leader.upload(&summary).unwrap();
            follower.fetch_missing().unwrap();
        }
        follower.fetch_missing().unwrap();
        assert_eq!(run_ids(&follower.history), ["a-b-1", "c"]);
        let run = RunId::new("a-b-1");
        let fetched = Archive::newest(&follower.history, &run).unwrap().unwrap();
        fetched.verify().unwrap();
        // Simulate a crash before the index line was written.
        fs::remove_file(follower.history.index_path()).unwrap();
        follower.history.complete_index().unwrap();
        let listed = index::read(&follower.history).unwrap().runs;
        assert_eq!(listed.len(), 2);
        leader.delete_from_store(&BTreeSet::from([RunId::new("c")])).unwrap();
        let third = TempDir::new().unwrap();
        let late = mirror(&third);
        late.fetch_missing().unwrap();
        assert_eq!(run_ids(&late.history), ["a-b-1"]);

        // The leader's clock was two hours ahead, and has been corrected.
        let ahead = write_archive(&leader.history, "d", RunStatus::Failed);
        let ended = ahead.ended_at.map(|ended| WallTime(ended.0 + 2 * ORDER_SLACK_MICROS));
        leader.upload(&RunSummary { ended_at: ended, ..ahead }).unwrap();
        late.fetch_missing().unwrap();
        leader.upload(&write_archive(&leader.history, "e", RunStatus::Failed)).unwrap();
        late.fetch_missing().unwrap();
        assert!(late.history.runs_dir().join("e").exists());
    }
}
