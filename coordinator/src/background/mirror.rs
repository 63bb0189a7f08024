//! Archives in the shared store: the leader uploads them, and the other coordinators fetch them.

mod output;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_storage::SharedStore;
use tokio::runtime::Handle;
use walkdir::{DirEntry, WalkDir};

use crate::background::mirror::output::SharedOutput;
use crate::quarantine::Quarantine;
use crate::raft::peers::Roster;
use crate::worker_logs::WorkerLogs;
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::Archive;
use dagmar_runs::logs::Logs;
use dagmar_runs::{History, index};
use dagmar_storage::files;

/// Markers that name archives, in the order in which their runs ended.
const ENDED: &str = "ended";
const RUNS: &str = "runs";
/// Markers that name archives which were removed on request.
const REMOVED: &str = "removed";
/// The poll interval for new archives.
pub const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The clocks of two leaders may differ, and an archive may be stored late.
const ORDER_WITHIN_MICROS: i64 = 3_600_000_000;

pub struct Mirror {
    store: SharedStore,
    history: History,
    runtime: Handle,
    /// None: there are no other coordinators.
    roster: Option<Arc<Roster>>,
    /// `None` if the archives themselves contain the step output.
    output: Option<Arc<SharedOutput>>,
    quarantine: Quarantine,
    /// When the store was last polled.
    asked: Mutex<Option<Instant>>,
    /// Held while archives are fetched, which can take long if the store is unresponsive.
    bringing: Mutex<()>,
    /// The `order` of the latest known marker.
    until: AtomicI64,
}

/// The marker of one generation of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Mark {
    /// The run's end time, raised if a clock went back: readers resume from the last marker.
    order: i64,
    generation: u32,
    run: RunId,
}

impl Mirror {
    /// A mirror that exchanges archives only on request.
    pub fn new(
        store: SharedStore,
        history: History,
        (runtime, roster): (Handle, Option<Arc<Roster>>),
    ) -> Mirror {
        let (asked, until) = (Mutex::default(), AtomicI64::default());
        Mirror {
            store,
            history,
            runtime,
            roster,
            output: None,
            quarantine: Quarantine::default(),
            asked,
            bringing: Mutex::default(),
            until,
        }
    }

    /// Exchanges archives with the store for as long as the process lives.
    pub fn start(
        store: SharedStore,
        history: History,
        logs: Arc<WorkerLogs>,
        (runtime, roster): (Handle, Option<Arc<Roster>>),
        quarantine: Quarantine,
    ) -> io::Result<Arc<Mirror>> {
        let output = SharedOutput::start(
            store.clone(),
            history.clone(),
            logs,
            runtime.clone(),
            quarantine.clone(),
        )?;
        let own = Mirror::new(store, history, (runtime, roster));
        let own = Arc::new(Mirror { output: Some(output), quarantine, ..own });
        let mirror = own.clone();
        let work = move || {
            let mut offered =
                isolated(|| mirror.history.complete_index().and_then(|()| mirror.offer()));
            loop {
                if let Err(error) = offered.and_then(|()| mirror.bring()) {
                    tracing::warn!("ended runs cannot be exchanged: {error}; tries again");
                }
                std::thread::sleep(LOOK_EVERY);
                offered = Ok(());
            }
        };
        std::thread::Builder::new().name("mirror".to_owned()).spawn(work).map(|_| own)
    }

    /// Whether this coordinator has every archive: it is alone, or leads and has caught up.
    pub fn is_complete(&self) -> bool {
        !self.has_peers() || (self.leads_since().is_some() && self.catch_up().is_ok())
    }

    pub fn has_peers(&self) -> bool {
        self.roster.is_some()
    }

    /// Whether the store is known to be unavailable to this coordinator.
    pub fn is_away(&self) -> bool {
        self.roster.as_ref().is_some_and(|roster| roster.store_fault().is_some())
    }

    fn leads_since(&self) -> Option<Instant> {
        self.roster.as_ref()?.leads_since()
    }

    pub fn store(&self) -> &SharedStore {
        &self.store
    }

    /// The output of a run, from the local disk or the store.
    pub fn output_of(&self, run: &RunId) -> Option<Arc<dyn Logs>> {
        self.output.as_ref().map(|output| output.of(run))
    }

    fn offer_output(&self, run: &RunId) {
        if let Some(output) = &self.output {
            output.offer(run);
        }
    }

    /// Uploads the archives that only this coordinator has, from before it had peers.
    fn offer(&self) -> Result<(), Error> {
        let marks = [ENDED, REMOVED].map(|folder| self.marks(folder));
        let marks = marks.into_iter().collect::<Result<Vec<_>, _>>()?;
        let stored: BTreeSet<_> = marks.iter().flatten().map(Mark::place).collect();
        for summary in index::read(&self.history)?.runs {
            let is_stored = stored.contains(&Mark::of(&summary).place());
            if !is_stored && !self.quarantine.contains(&summary.run_id) {
                self.send(&summary)?;
            }
        }
        Ok(())
    }

    /// Stores the archive of a run for the other coordinators.
    pub fn send(&self, summary: &RunSummary) -> Result<(), Error> {
        // An earlier leader may have marked runs with later times.
        self.catch_up()?;
        self.offer_output(&summary.run_id);
        let mut mark = Mark::of(summary);
        mark.order = mark.order.max(self.until.fetch_max(mark.order, Ordering::Relaxed));
        let home = self.history.runs().join(mark.place());
        let all = files_below(&home).map_err(|error| Error::storage("read", &home, &error))?;
        let name = |path: PathBuf| {
            let inside = path.strip_prefix(&home).unwrap_or(&path).display().to_string();
            (format!("{RUNS}/{}/{inside}", mark.place()), path)
        };
        let all: Vec<_> = all.into_iter().map(name).collect();
        self.runtime.block_on(async {
            self.store.put_files(&all).await?;
            // The marker is written last, so whoever sees it finds the complete archive.
            self.store.put_marker(&format!("{ENDED}/{mark}")).await
        })
    }

    /// Fetches what earlier leaders have stored, once after this coordinator becomes leader.
    pub fn catch_up(&self) -> Result<(), Error> {
        let asked = *self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        match self.leads_since() {
            Some(since) if asked.is_none_or(|asked| asked < since) => self.bring(),
            _ => Ok(()),
        }
    }

    /// Fetches the archives that are not here yet.
    pub fn bring(&self) -> Result<(), Error> {
        let _alone = self.bringing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let until = self.until.load(Ordering::Relaxed);
        let after = match until.saturating_sub(ORDER_WITHIN_MICROS) {
            ..=0 => String::new(),
            time => format!("{time:020}"),
        };
        let marks = self.runtime.block_on(self.store.list_after(ENDED, &after))?;
        for mark in marks.iter().filter_map(|name| Mark::parse(name)) {
            let is_here = self.history.runs().join(mark.place()).exists();
            if !is_here && !self.quarantine.contains(&mark.run) {
                isolated(|| self.fetch(&mark))?;
            }
            self.until.fetch_max(mark.order, Ordering::Relaxed);
        }
        *self.asked.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
        Ok(())
    }

    fn fetch(&self, mark: &Mark) -> Result<(), Error> {
        let home = self.history.runs().join(mark.run.as_str());
        let aside = home.join(format!(".{}.fetched", mark.generation));
        let from = format!("{RUNS}/{}", mark.place());
        let mut written = Vec::new();
        self.runtime.block_on(async {
            for name in self.store.list_after(&from, "").await? {
                let path = aside.join(&name);
                let directory = path.parent().unwrap_or(&aside);
                let made = fs::create_dir_all(directory);
                made.map_err(|error| Error::storage("make", directory, &error))?;
                self.store.get_file(&format!("{from}/{name}"), &path).await?;
                written.push(path);
            }
            Ok::<(), Error>(())
        })?;
        files::sync_all(&written)?;
        let summary = Archive::open_verified(&aside)?.summary();
        let place = home.join(mark.generation.to_string());
        fs::rename(&aside, &place).map_err(|error| Error::storage("name", &place, &error))?;
        files::sync_all(&[home, self.history.runs()])?;
        self.offer_output(&mark.run);
        index::append(&self.history, &summary)
    }

    fn marks(&self, folder: &str) -> Result<Vec<Mark>, Error> {
        let names = self.runtime.block_on(self.store.list_after(folder, ""))?;
        Ok(names.iter().filter_map(|name| Mark::parse(name)).collect())
    }

    /// Deletes runs from the store, and tells the other coordinators to do the same.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        for mark in self.marks(ENDED)?.iter().filter(|mark| runs.contains(&mark.run)) {
            self.runtime.block_on(self.store.put_marker(&format!("{REMOVED}/{mark}")))?;
        }
        self.forget(runs)
    }

    /// All runs that were removed on request, with their generations.
    pub fn removals(&self) -> Result<Vec<(RunId, u32)>, Error> {
        Ok(self.marks(REMOVED)?.into_iter().map(|mark| (mark.run, mark.generation)).collect())
    }

    /// The runs that another coordinator has removed, and that are still here.
    pub fn removed(&self) -> Result<BTreeSet<RunId>, Error> {
        let mut marks = self.marks(REMOVED)?;
        marks.retain(|mark| self.history.runs().join(mark.place()).exists());
        Ok(marks.into_iter().map(|mark| mark.run).collect())
    }

    /// Deletes runs from the store, for all coordinators.
    pub fn forget(&self, runs: &BTreeSet<RunId>) -> Result<(), Error> {
        self.output.as_ref().map_or(Ok(()), |output| output.forget(runs))?;
        self.runtime.block_on(async {
            for name in self.store.list_after(ENDED, "").await? {
                let Some(mark) = Mark::parse(&name).filter(|mark| runs.contains(&mark.run)) else {
                    continue;
                };
                // Delete the marker first, so that nobody fetches a partial archive.
                self.store.remove_file(&format!("{ENDED}/{name}")).await?;
                let from = format!("{RUNS}/{}", mark.place());
                for file in self.store.list_after(&from, "").await? {
                    self.store.remove_file(&format!("{from}/{file}")).await?;
                }
            }
            Ok(())
        })
    }
}

impl Mark {
    fn of(summary: &RunSummary) -> Mark {
        let order = summary.ended.unwrap_or(summary.submitted).0;
        Mark { order, generation: summary.generation, run: summary.run_id.clone() }
    }

    fn parse(name: &str) -> Option<Mark> {
        let mut parts = name.splitn(3, '-');
        let (order, generation) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(Mark { order, generation, run: RunId::new(parts.next()?) })
    }

    /// The archive's directory, relative to the directory of all runs.
    fn place(&self) -> String {
        format!("{}/{}", self.run.as_str(), self.generation)
    }
}

/// The marker's file name, which is also its sort key.
impl std::fmt::Display for Mark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:020}-{}-{}", self.order, self.generation, self.run.as_str())
    }
}

fn files_below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = WalkDir::new(directory).into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(entries.into_iter().filter(|it| !it.file_type().is_dir()).map(DirEntry::into_path).collect())
}

#[cfg(test)]
mod tests {
    use dagmar_common::ids::ReplicaId;
    use dagmar_common::record::RunStatus;
    use dagmar_common::time::WallTime;
    use tempfile::TempDir;

    use super::*;
    use dagmar_runs::archive::{self, Extras};

    fn archived(history: &History, run: &str, status: RunStatus) -> RunSummary {
        let mut run_log = dagmar_fixtures::story_of(Vec::new());
        (run_log.record.run_id, run_log.record.status) = (RunId::new(run), status);
        let extras = Extras { pipeline: "hello.yaml", code: Vec::new(), logs: None, sources: None };
        let manifest = archive::write(history, run_log, extras).unwrap();
        let summary = RunSummary::of(&manifest.record, "hello.yaml");
        index::append(history, &summary).unwrap();
        summary
    }

    fn names(history: &History) -> Vec<String> {
        let index = history.list(|name| Some(RunId::new(name))).unwrap();
        assert_eq!(index.damage, Vec::<String>::new());
        index.runs.iter().map(|run| run.run_id.to_string()).collect()
    }

    #[test]
    fn archives_reach_the_other_coordinators() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (store, one, other) =
            (TempDir::new().unwrap(), TempDir::new().unwrap(), TempDir::new().unwrap());
        let url = format!("file://{}", store.path().display());
        let mirror = |scratch: &TempDir| {
            let shared = SharedStore::open(&url).unwrap();
            let roster = Arc::new(Roster::new(1, ReplicaId(1), 1, Vec::new()));
            let around = (runtime.handle().clone(), Some(roster));
            Mirror::new(shared, History::at(scratch.path()), around)
        };
        let (leader, follower) = (mirror(&one), mirror(&other));
        for run in ["a-b-1", "c"] {
            let summary = archived(&leader.history, run, RunStatus::Failed);
            leader.send(&summary).unwrap();
            follower.bring().unwrap();
        }
        follower.bring().unwrap();
        assert_eq!(names(&follower.history), ["a-b-1", "c"]);
        let run = RunId::new("a-b-1");
        let fetched = Archive::newest(&follower.history, &run).unwrap().unwrap();
        fetched.verify().unwrap();
        // Simulate a crash before the index line was written.
        fs::remove_file(follower.history.index()).unwrap();
        follower.history.complete_index().unwrap();
        let listed = index::read(&follower.history).unwrap().runs;
        assert_eq!(listed.len(), 2);
        leader.forget(&BTreeSet::from([RunId::new("c")])).unwrap();
        let third = TempDir::new().unwrap();
        let late = mirror(&third);
        late.bring().unwrap();
        assert_eq!(names(&late.history), ["a-b-1"]);

        // The leader's clock was two hours ahead, and has been corrected.
        let ahead = archived(&leader.history, "d", RunStatus::Failed);
        let ended = ahead.ended.map(|ended| WallTime(ended.0 + 2 * ORDER_WITHIN_MICROS));
        leader.send(&RunSummary { ended, ..ahead }).unwrap();
        late.bring().unwrap();
        leader.send(&archived(&leader.history, "e", RunStatus::Failed)).unwrap();
        late.bring().unwrap();
        assert!(late.history.runs().join("e").exists());
    }
}
