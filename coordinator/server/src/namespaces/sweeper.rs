//! The retention thread: applies removals, and periodically removes expired runs, the output of
//! lost runs and unreferenced blobs. It also finishes invalidations that were interrupted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_daemon::panics::isolated;
use dagmar_daemon::{clock, spawn_thread};
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_history::cluster::history::output::OUTPUT_GRACE_PERIOD;
use dagmar_raft_io::peers::Roster;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};

use super::NamespaceRegistry;
use crate::backend::ClusterBackend;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a coordinator checks for runs that another one has removed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// An attempt to finish an invalidation may read much of the history before it fails.
const REGISTRY_ERROR_INTERVAL: Duration = Duration::from_secs(60);
/// Garbage collection reads every archive, so it is part of only some sweeps.
const SWEEPS_PER_COLLECTION: u32 = 24;

/// Removes runs that ended more than `retention` ago, now and then every hour. Unreferenced blobs
/// and the runs that other coordinators have removed are deleted even without `retention`. The
/// thread ends with the process.
pub fn start(registry: Arc<NamespaceRegistry>, retention: Option<Span>) -> Result<(), Error> {
    spawn_thread("sweeper", move || serve(&registry, retention))
}

#[derive(Default)]
struct SweepSchedule {
    sweeps: u32,
    must_retry_collection: bool,
    last_sweep: Option<Instant>,
    last_registry_error: Option<Instant>,
}

impl SweepSchedule {
    fn is_due(&self) -> bool {
        self.last_sweep
            .is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL)
    }

    fn is_collection_due(&self) -> bool {
        self.must_retry_collection || self.sweeps.is_multiple_of(SWEEPS_PER_COLLECTION)
    }

    fn advance(&mut self) {
        self.sweeps = self.sweeps.wrapping_add(1);
        self.last_sweep = Some(Instant::now());
    }
}

fn serve(registry: &NamespaceRegistry, retention: Option<Span>) {
    let roster = registry.resources.roster.as_deref();
    let mut schedules = SortedMap::<Namespace, SweepSchedule>::new();
    loop {
        if let Err(error) = isolated(|| registry.delete_removed()) {
            tracing::warn!("cannot delete the files of a removed namespace; will retry: {error}");
        }

        // Use the majority's time: a single clock that is ahead would expire everything. Nothing
        // expires while that time is unknown.
        let now = roster.map_or_else(|| Some(clock::wall()), Roster::quorum_time);
        for (namespace, services) in registry.opened() {
            let _span = tracing::error_span!("sweep", %namespace).entered();
            let backend = &services.backend;
            let schedule = schedules.entry(namespace).or_default();
            if let Err(error) = isolated(|| backend.apply_removals()) {
                tracing::warn!(
                    "cannot delete runs that were removed elsewhere; will retry: {error}"
                );
            }
            if let Err(error) = isolated(|| backend.delete_deferred()) {
                tracing::warn!("cannot delete the files of removed runs; will retry: {error}");
            }
            maintain_registry(backend, schedule);

            if let Some(now) = now
                && schedule.is_due()
                && backend.has_current_history()
            {
                sweep(backend, &services.history, schedule, retention, now);
            }
        }

        std::thread::sleep(REMOVAL_POLL_INTERVAL);
    }
}

/// Removes the expired runs of one namespace, and collects its garbage if that is due.
fn sweep(
    backend: &ClusterBackend,
    history: &ClusterHistory,
    schedule: &mut SweepSchedule,
    retention: Option<Span>,
    now: WallTime,
) {
    if let Some(retention) = retention {
        let horizon = retention_horizon(now, retention);
        report("runs", isolated(|| backend.expire_runs(horizon)));
    }
    if schedule.is_collection_due() {
        let expired = isolated(|| backend.expire_blobs(now));
        schedule.must_retry_collection = expired
            .as_ref()
            .is_err_and(|error| error.code.is_transient());
        report("files", expired);
        sweep_output(history, now);
    }
    schedule.advance();
}

fn maintain_registry(backend: &ClusterBackend, schedule: &mut SweepSchedule) {
    let last_error = schedule.last_registry_error;
    if last_error.is_some_and(|at| at.elapsed() < REGISTRY_ERROR_INTERVAL) {
        return;
    }
    if let Err(error) = isolated(|| backend.maintain_registry()) {
        tracing::warn!("cannot save the aliases or finish an invalidation; will retry: {error}");
        schedule.last_registry_error = Some(Instant::now());
    }
}

fn sweep_output(history: &ClusterHistory, now: WallTime) {
    let before = now.minus(OUTPUT_GRACE_PERIOD);
    if history.is_leader()
        && let Err(error) = isolated(|| history.forget_orphaned_output(before))
    {
        tracing::warn!("cannot remove the logs of lost runs: {error}");
    }
}

/// Runs that ended before this time have expired.
fn retention_horizon(now: WallTime, retention: Span) -> WallTime {
    WallTime(now.0.saturating_sub_unsigned(retention.0))
}

fn report(kind: &str, removed: Result<usize, Error>) {
    match removed {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "removed expired {kind}"),
        Err(error) => tracing::warn!("cannot remove expired {kind}: {error}"),
    }
}
