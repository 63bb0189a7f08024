//! The retention thread: periodically removes expired runs and unreferenced blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::time::{Span, WallTime};
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_runs::RunHistory;

use crate::ClusterBackend;
use crate::raft::peers::Roster;
use crate::worker_logs::WorkerLogs;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a coordinator checks for runs that another one has removed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Garbage collection reads every archive, so it is part of only some sweeps.
const SWEEPS_PER_COLLECTION: u32 = 24;

/// Dropping this stops the thread.
pub struct Sweeper {
    _stop: Sender<()>,
}

impl Sweeper {
    /// Removes runs that ended more than `retention` ago, now and then every hour. Unreferenced
    /// blobs and the runs that other coordinators have removed are deleted even without
    /// `retention`.
    pub fn start(
        backend: ClusterBackend,
        retention: Option<Span>,
        roster: Option<Arc<Roster>>,
    ) -> io::Result<Sweeper> {
        let (stop, stopped) = bounded(0);
        let work = move || serve(&backend, retention, roster.as_deref(), &stopped);
        std::thread::Builder::new().name("sweeper".to_owned()).spawn(work)?;
        Ok(Sweeper { _stop: stop })
    }
}

fn serve(
    backend: &ClusterBackend,
    retention: Option<Span>,
    roster: Option<&Roster>,
    stopped: &Receiver<()>,
) {
    let interval = if backend.shares_archives() { REMOVAL_POLL_INTERVAL } else { SWEEP_INTERVAL };
    let (mut sweeps, mut last_sweep) = (0_u32, None::<Instant>);
    loop {
        if let Err(error) = isolated(|| backend.apply_remote_removals()) {
            tracing::warn!("cannot delete runs that were removed elsewhere; will retry: {error}");
        }
        let is_due = last_sweep.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        // A single clock that is ahead would expire everything.
        let now = roster.map_or_else(|| Some(clock::wall()), Roster::quorum_time);
        if let Some(now) = now.filter(|_| is_due) {
            if let Some(retention) = retention {
                let horizon = WallTime(now.0.saturating_sub_unsigned(retention.0));
                report("runs", isolated(|| backend.expire_runs(horizon)));
            }
            if sweeps.is_multiple_of(SWEEPS_PER_COLLECTION) {
                report("files", isolated(|| backend.expire_blobs(now)));
            }
            (sweeps, last_sweep) = (sweeps.wrapping_add(1), Some(Instant::now()));
        }
        if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

fn report(kind: &str, removed: Result<usize, Error>) {
    match removed {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "removed expired {kind}"),
        Err(error) => tracing::warn!("cannot remove expired {kind}: {error}"),
    }
}

/// Deletes the archives and the output of runs that ended before `horizon`. `live` has the runs in
/// the state, with their submission times: one that is being retried also has archives.
pub(crate) fn expire(
    history: &RunHistory,
    output: &WorkerLogs,
    live: &BTreeMap<RunId, WallTime>,
    horizon: WallTime,
) -> Result<BTreeSet<RunId>, Error> {
    let ended = history.list()?.runs;
    let (old, recent): (Vec<_>, Vec<_>) = ended.into_iter().partition(|run| {
        run.ended_at.is_some_and(|ended| ended < horizon) && !live.contains_key(&run.run_id)
    });
    let old: BTreeSet<RunId> = old.into_iter().map(|run| run.run_id).collect();
    history.remove(&old)?;
    // Output written before the oldest remaining run started belongs to removed runs.
    let start_times = recent.iter().map(|run| run.submitted_at).chain(live.values().copied());
    let oldest = start_times.fold(horizon, WallTime::min);
    output.remove_before(oldest)?;
    Ok(old)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use dagmar_common::ids::WorkerId;
    use dagmar_common::record::{RunStatus, RunSummary};
    use dagmar_fixtures::summary;
    use dagmar_runs::index;
    use tempfile::TempDir;

    use super::*;

    const WORKER: WorkerId = WorkerId(7);
    const DAY: i64 = 24 * 3_600 * 1_000_000;

    /// An archived run that started and ended on these days.
    fn archive_run(history: &RunHistory, run: &str, start_day: i64, ended: i64) {
        let (submitted, ended) = (WallTime(start_day * DAY), Some(WallTime(ended * DAY)));
        let summary = RunSummary {
            submitted_at: submitted,
            ended_at: ended,
            ..summary(run, RunStatus::Failed)
        };
        index::append(history, &summary).unwrap();
        fs::create_dir_all(history.runs_dir().join(run)).unwrap();
    }

    /// A segment of output that was last written on this day.
    fn write_segment(dir: &TempDir, number: u32, text: &str, day: u64) {
        let directory = dir.path().join(format!("output/{:032x}", WORKER.0));
        fs::create_dir_all(&directory).unwrap();
        let path = dagmar_storage::log_segments::segment_path(&directory, number);
        fs::write(&path, text).unwrap();
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(day * 24 * 3_600);
        fs::File::options().write(true).open(path).unwrap().set_modified(at).unwrap();
    }

    #[test]
    fn expired_runs_are_removed_with_output_that_no_other_run_needs() {
        let dir = TempDir::new().unwrap();
        let history = RunHistory::at(dir.path());
        for (run, start_day, end) in
            [("old", 1, 2), ("long", 4, 20), ("young", 19, 20), ("again", 4, 5)]
        {
            archive_run(&history, run, start_day, end);
        }
        let logs = WorkerLogs::open(&dir.path().join("output")).unwrap();
        for (number, text, day) in [(1, "text", 3), (2, "", 5), (3, "", 12)] {
            write_segment(&dir, number, text, day);
        }
        let live = BTreeMap::from([(RunId::new("again"), WallTime(15 * DAY))]);
        let sweep = || expire(&history, &logs, &live, WallTime(10 * DAY)).map(|old| old.len());
        assert_eq!(sweep(), Ok(1));
        let remaining = history.list().unwrap();
        let names: Vec<&str> = remaining.runs.iter().map(|run| run.run_id.as_str()).collect();
        assert_eq!((names, remaining.damage), (vec!["long", "young", "again"], Vec::new()));
        assert!(
            !history.runs_dir().join("old").exists() && history.runs_dir().join("again").exists()
        );
        // "long" may have written on day 5.
        let directory = dir.path().join(format!("output/{:032x}", WORKER.0));
        assert_eq!(dagmar_storage::log_segments::segments_in(&directory).unwrap(), [2, 3]);
        // A worker that still has the first segment does not send it again.
        assert_eq!(logs.segment_lengths(WORKER).unwrap()[0], (1, 4));
        assert_eq!(sweep(), Ok(0));
    }
}
