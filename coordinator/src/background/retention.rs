//! The retention thread: applies removals, and periodically removes expired runs, old copies of
//! output and unreferenced blobs.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_common::error::Error;
use dagmar_common::time::{Span, WallTime};
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;

use crate::ClusterBackend;
use crate::raft::peers::Roster;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a coordinator checks for runs that another one has removed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(5);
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
    let (mut sweeps, mut last_sweep) = (0_u32, None::<Instant>);
    loop {
        if let Err(error) = isolated(|| backend.apply_removals()) {
            tracing::warn!("cannot delete runs that were removed elsewhere; will retry: {error}");
        }
        let is_due = last_sweep.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL);
        // A single clock that is ahead would expire everything.
        let now = roster.map_or_else(|| Some(clock::wall()), Roster::quorum_time);
        if let Some(now) = now.filter(|_| is_due && backend.has_current_history()) {
            let horizon = retention.map(|it| WallTime(now.0.saturating_sub_unsigned(it.0)));
            if let Some(horizon) = horizon {
                report("runs", isolated(|| backend.expire_runs(horizon)));
            }
            report("logs", isolated(|| backend.expire_output(now, horizon).map(|()| 0)));
            if sweeps.is_multiple_of(SWEEPS_PER_COLLECTION) {
                report("files", isolated(|| backend.expire_blobs(now)));
            }
            (sweeps, last_sweep) = (sweeps.wrapping_add(1), Some(Instant::now()));
        }
        if stopped.recv_timeout(REMOVAL_POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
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
