//! The sweeper: removes runs that ended long ago, and output and files that no other run needs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::ClusterBackend;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_api::RunAccess;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::time::{Span, WallTime};
use dagmar_proto::v1;
use dagmar_runs::Runs;
use dagmar_storage::REUPLOAD_AFTER;

use crate::backup::Backups;
use crate::handle::Handle;
use crate::mirror::Mirror;
use crate::notices::Notice;
use crate::output::WorkerLogs;
use crate::peers::Roster;
use crate::recurring;
use crate::services::Blobs;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::Archive;
use dagmar_runs::{History, blobs};

const SWEEP_EVERY: Duration = Duration::from_secs(3600);
/// How often a coordinator looks for runs that another one has removed.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);
/// Sweeps from one look through all blobs to the next, since that reads every archive.
const SWEEPS_PER_LOOK: u32 = 24;

/// A sweeper at work. Its thread ends when this is dropped.
pub struct Sweeper {
    _working: Sender<()>,
}

/// The parts of a coordinator that keep something of old runs.
pub struct Kept {
    pub(crate) history: History,
    /// Shares the archives with other coordinators.
    pub(crate) mirror: Option<Arc<Mirror>>,
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) output: Arc<WorkerLogs>,
    pub(crate) driver: Handle,
    /// All runs, live and ended.
    pub(crate) runs: Runs<ClusterBackend>,
    pub(crate) blobs: Blobs,
}

impl Kept {
    pub fn of(
        (history, mirror, backups): (History, Option<Arc<Mirror>>, Option<Arc<Backups>>),
        output: &Arc<WorkerLogs>,
        driver: &Handle,
        runs: &Runs<ClusterBackend>,
        blobs: &Blobs,
    ) -> Kept {
        let (output, driver) = (output.clone(), driver.clone());
        Kept { history, mirror, backups, output, driver, runs: runs.clone(), blobs: blobs.clone() }
    }

    /// Those of these blobs that no schedule names, and no run but the `gone` ones.
    pub(crate) fn unnamed(
        &self,
        mut left: HashSet<Digest>,
        gone: &BTreeSet<RunId>,
    ) -> Result<HashSet<Digest>, Error> {
        let read = |blob| self.blobs.read(blob);
        for run in self.runs.0.all_runs()?.into_iter().filter(|run| !gone.contains(&run.run_id)) {
            if left.is_empty() {
                return Ok(left);
            }
            let run_log = self.runs.run_log(&run.run_id)?;
            let newest = run_log.record.generation;
            blobs::each(run_log, &read, &mut |blob| _ = left.remove(&blob))?;
            let archives = Archive::all(&self.history, &run.run_id)?;
            for archive in archives.iter().filter(|it| it.manifest.record.generation != newest) {
                blobs::each(archive.run_log()?, &read, &mut |blob| _ = left.remove(&blob))?;
            }
        }
        self.blobs.each_kept(|run| !gone.contains(run), &mut |blob| _ = left.remove(&blob))?;
        for project in recurring::projects(&self.driver)? {
            blobs::each_of_project(project, &read, &mut |blob| _ = left.remove(&blob))?;
        }
        Ok(left)
    }

    /// Removes the files that no run names and that nobody has needed within the grace period.
    pub(crate) fn sweep_files(&self, asked: v1::FileSweep) -> Result<v1::SweptFiles, Error> {
        let (now, runs) = (clock::wall(), self.runs.0.all_runs()?);
        blobs::check_readable(&self.history.list(|name| Some(RunId::new(name)))?.damage)?;
        let back = |time: WallTime, micros| WallTime(time.0.saturating_sub_unsigned(micros).max(0));
        // A run that goes on names its files when their steps have ended.
        let live = runs.iter().filter(|run| run.ended.is_none()).map(|run| run.submitted);
        let needed = live.fold(back(now, asked.grace_micros), WallTime::min);
        // In a shared store a file that was needed since then can look older by this much.
        let added_micros = match self.blobs.is_shared() && needed < now {
            true => REUPLOAD_AFTER.as_micros() as u64,
            false => 0,
        };
        let before = back(needed, added_micros);
        let old = self.blobs.older_than(clock::system(before))?;
        let mut left = self.unnamed(old.into_iter().collect(), &BTreeSet::new())?;
        for run in &runs {
            if !left.is_empty() {
                // Another coordinator may have the last note on a folder that a step keeps.
                self.blobs.each_ever_kept(&run.run_id, &mut |blob| _ = left.remove(&blob))?;
            }
        }
        let left = self.blobs.unneeded_since(before, left);
        let bytes = self.blobs.sizes(&left)?.iter().map(|(_, bytes)| bytes).sum();
        if !asked.only_count {
            self.remove_blobs(&left)?;
        }
        Ok(v1::SweptFiles { files: left.len() as u64, bytes, added_micros })
    }

    fn remove_blobs(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.blobs.remove(blobs)?;
        if !blobs.is_empty() {
            // Workers may have copies.
            let (attempts, blobs) = (BTreeSet::new(), blobs.iter().copied().collect());
            self.output.notices.add(&Notice { attempts, blobs, since: clock::wall() })?;
        }
        Ok(())
    }
}

impl Sweeper {
    /// Removes runs that ended more than `keep` ago: now, and then every hour. None keeps them all.
    /// Files that no run names, and what other coordinators have removed, go in any case.
    pub fn start(
        kept: Arc<Kept>,
        keep: Option<Span>,
        roster: Option<Arc<Roster>>,
    ) -> io::Result<Sweeper> {
        let (working, until_dropped) = bounded(0);
        let work = move || serve(&kept, keep, roster.as_deref(), &until_dropped);
        std::thread::Builder::new().name("sweeper".to_owned()).spawn(work)?;
        Ok(Sweeper { _working: working })
    }
}

fn serve(kept: &Kept, keep: Option<Span>, roster: Option<&Roster>, until_dropped: &Receiver<()>) {
    let pause = if kept.mirror.is_some() { FOLLOW_EVERY } else { SWEEP_EVERY };
    let (mut sweeps, mut swept) = (0_u32, None::<Instant>);
    loop {
        if let Err(error) = isolated(|| kept.follow()) {
            tracing::warn!("runs that others have removed stay here: {error}; tries again");
        }
        let is_due = swept.is_none_or(|at| at.elapsed() >= SWEEP_EVERY);
        // One clock that is ahead would take everything for old.
        let now = roster.map_or_else(|| Some(clock::wall()), Roster::agreed_time);
        if let Some(now) = now.filter(|_| is_due) {
            sweep_all(kept, keep, now, sweeps);
            (sweeps, swept) = (sweeps.wrapping_add(1), Some(Instant::now()));
        }
        if until_dropped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

fn sweep_all(kept: &Kept, keep: Option<Span>, now: WallTime, sweeps: u32) {
    if let Some(keep) = keep {
        let keep = i64::try_from(keep.0).unwrap_or(i64::MAX);
        match isolated(|| sweep(kept, WallTime(now.0.saturating_sub(keep)))) {
            Ok(0) => {}
            Ok(runs) => tracing::info!(runs, "old runs are removed"),
            Err(error) => tracing::warn!("old runs cannot be removed: {error}"),
        }
    }
    // Another coordinator than the leader may not know yet which runs name a file.
    let knows_all = kept.mirror.as_ref().is_none_or(|mirror| mirror.is_complete());
    // The files of a quarantined run are known only to those who read its record.
    let may_read_all = kept.driver.quarantine().is_empty();
    if sweeps.is_multiple_of(SWEEPS_PER_LOOK) && knows_all && may_read_all {
        match isolated(|| sweep_blobs(kept, now)) {
            Ok(0) => {}
            Ok(files) => tracing::info!(files, "old files are removed, which no run names"),
            Err(error) => tracing::warn!("old files cannot be removed: {error}"),
        }
    }
}

/// Removes what ended before `horizon`, and returns the number of removed runs.
fn sweep(kept: &Kept, horizon: WallTime) -> Result<usize, Error> {
    let live = kept.driver.read(|state| {
        let runs = state.runs().map(|run| (run.run_id().clone(), run.record().submitted));
        runs.collect::<BTreeMap<_, _>>()
    });
    let live = live.map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))?;
    let old = remove(&kept.history, &kept.output, &live, horizon)?;
    if let Some(mirror) = kept.mirror.as_ref().filter(|_| !old.is_empty()) {
        mirror.forget(&old)?;
    }
    if !old.is_empty() {
        kept.blobs.forget_results(&old)?;
        kept.blobs.forget_kept(&old)?;
    }
    Ok(old.len())
}

/// Removes old blobs that no run names, and returns their number. One run that cannot be read keeps
/// them all.
fn sweep_blobs(kept: &Kept, now: WallTime) -> Result<usize, Error> {
    let left = kept.unnamed(kept.blobs.old(now)?.into_iter().collect(), &BTreeSet::new())?;
    let left: Vec<Digest> = left.into_iter().collect();
    kept.remove_blobs(&left).map(|()| left.len())
}

/// `live` has the runs that have not ended, with the times at which they were submitted. A retried
/// one has archives of earlier generations meanwhile.
fn remove(
    history: &History,
    output: &WorkerLogs,
    live: &BTreeMap<RunId, WallTime>,
    horizon: WallTime,
) -> Result<BTreeSet<RunId>, Error> {
    let ended = history.list(|name| Some(RunId::new(name)))?.runs;
    let (old, young): (Vec<_>, Vec<_>) = ended.into_iter().partition(|run| {
        run.ended.is_some_and(|ended| ended < horizon) && !live.contains_key(&run.run_id)
    });
    let old: BTreeSet<RunId> = old.into_iter().map(|run| run.run_id).collect();
    history.remove(&old)?;
    // Output that was written before the oldest remaining run began belongs to removed ones.
    let begins = young.iter().map(|run| run.submitted).chain(live.values().copied());
    let oldest = begins.fold(horizon, WallTime::min);
    output.remove_before(oldest)?;
    Ok(old)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use dagmar_common::ids::WorkerId;
    use dagmar_common::record::{RunStatus, RunSummary};
    use tempfile::TempDir;

    use super::*;
    use dagmar_fixtures::summary;
    use dagmar_runs::index;

    const WORKER: WorkerId = WorkerId(7);
    const DAY: i64 = 24 * 3_600 * 1_000_000;

    /// A run with an archive that began and ended on these days.
    fn ended(history: &History, run: &str, began: i64, ended: i64) {
        let (submitted, ended) = (WallTime(began * DAY), Some(WallTime(ended * DAY)));
        let summary = RunSummary { submitted, ended, ..summary(run, RunStatus::Failed) };
        index::append(history, &summary).unwrap();
        fs::create_dir_all(history.runs().join(run)).unwrap();
    }

    /// A segment of output that was last written on this day.
    fn written(scratch: &TempDir, number: u32, text: &str, day: u64) {
        let directory = scratch.path().join(format!("output/{:032x}", WORKER.0));
        fs::create_dir_all(&directory).unwrap();
        let path = dagmar_storage::segments::segment_path(&directory, number);
        fs::write(&path, text).unwrap();
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(day * 24 * 3_600);
        fs::File::options().write(true).open(path).unwrap().set_modified(at).unwrap();
    }

    #[test]
    fn old_runs_go_and_take_the_output_along_that_nobody_else_needs() {
        let scratch = TempDir::new().unwrap();
        let history = History::at(scratch.path());
        for (run, began, end) in
            [("old", 1, 2), ("long", 4, 20), ("young", 19, 20), ("again", 4, 5)]
        {
            ended(&history, run, began, end);
        }
        let logs = WorkerLogs::open(&scratch.path().join("output")).unwrap();
        for (number, text, day) in [(1, "text", 3), (2, "", 5), (3, "", 12)] {
            written(&scratch, number, text, day);
        }
        let live = BTreeMap::from([(RunId::new("again"), WallTime(15 * DAY))]);
        let sweep = || remove(&history, &logs, &live, WallTime(10 * DAY)).map(|old| old.len());
        assert_eq!(sweep(), Ok(1));
        let left = history.list(|name| Some(RunId::new(name))).unwrap();
        let names: Vec<&str> = left.runs.iter().map(|run| run.run_id.as_str()).collect();
        assert_eq!((names, left.damage), (vec!["long", "young", "again"], Vec::new()));
        assert!(!history.runs().join("old").exists() && history.runs().join("again").exists());
        // "long" may have written on day 5.
        let directory = scratch.path().join(format!("output/{:032x}", WORKER.0));
        assert_eq!(dagmar_storage::segments::segments_in(&directory).unwrap(), [2, 3]);
        // A worker that still has the first segment does not send it again.
        assert_eq!(logs.stored(WORKER).unwrap()[0], (1, 4));
        assert_eq!(sweep(), Ok(0));
    }
}
