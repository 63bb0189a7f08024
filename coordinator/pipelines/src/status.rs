//! Shares the status of a namespace's partitions between the launcher, the API and the metrics.
//!
//! The status of a partition (waiting, done, stale and so on) is not stored: the [`Reconciler`]
//! derives it from the replicated state and caches it. Each reader first updates the reconciler, on
//! its own thread. So users see the same status from which the launcher starts runs, and the Raft
//! thread evaluates no calendars.

use std::sync::Arc;

use dagmar_automation::deployment::ON_TIME;
use dagmar_automation::reconciler::{PartitionCounts, Reconciler};
use dagmar_daemon::budgets::abandonment::lock_unless_abandoned;
use dagmar_daemon::clock;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::peers::{LeaderLocation, Roster};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::time::WallTime;
use parking_lot::Mutex;

use crate::Pipelines;

type CountsByPipeline = SortedMap<Arc<str>, PartitionCounts>;

pub struct SharedReconciler {
    /// Unlike that of `std`, this mutex is fair, so a busy launcher cannot starve the API.
    reconciler: Mutex<Reconciler>,
    /// A copy from the last update, which can be read during the next one.
    unfinished: Mutex<CountsByPipeline>,
    /// None for a coordinator without peers.
    roster: Option<Arc<Roster>>,
}

impl SharedReconciler {
    pub fn new(roster: Option<Arc<Roster>>) -> Self {
        SharedReconciler {
            reconciler: Mutex::default(),
            unfinished: Mutex::default(),
            roster,
        }
    }

    /// The time by which schedules and partitions are judged.
    pub(crate) fn now(&self) -> WallTime {
        let agreed = self.roster.as_ref().and_then(|roster| roster.quorum_time());
        trusted_time(clock::wall(), agreed)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.roster
            .as_ref()
            .is_none_or(|roster| roster.leader() == LeaderLocation::Local)
    }

    /// See [`Pipelines::with_local_status`].
    pub fn read<T>(
        &self,
        driver: &NamespaceHandle,
        read: impl FnOnce(&Reconciler) -> T,
    ) -> Result<T, Error> {
        let mut reconciler = lock_unless_abandoned(&self.reconciler)?;
        let seen = reconciler.seen();
        let changes = driver
            .monotonic()
            .read(move |state| state.automation().changes_since(seen))?;

        // If the time goes back, the reconciler evaluates all partitions again. Avoid that for a
        // small correction of the clock.
        let mut now = self.now();
        if reconciler.now().since(now) <= ON_TIME {
            now = now.max(reconciler.now());
        }

        // A panic must leave an empty reconciler, because half of an update could hide stale data.
        let mut updated = std::mem::take(&mut *reconciler);
        updated.update(changes, now);
        *reconciler = updated;

        *self.unfinished.lock() = unfinished_counts(&reconciler);
        Ok(read(&reconciler))
    }

    /// Frees the memory. The next reader derives everything again.
    pub(crate) fn clear(&self) {
        *self.reconciler.lock() = Reconciler::default();
        self.unfinished.lock().clear();
    }
}

impl Pipelines {
    /// Reads a status that includes every change that was acknowledged before this call. The
    /// launcher waits while `read` runs, so it must not do I/O or call this method again.
    pub fn with_status<T>(&self, read: impl FnOnce(&Reconciler) -> T) -> Result<T, Error> {
        // This waits for a quorum, which must not happen under the lock.
        self.driver.read(|_| ())?;
        self.with_local_status(read)
    }

    /// Like [`Self::with_status`], for the state as far as this coordinator has applied it.
    pub fn with_local_status<T>(&self, read: impl FnOnce(&Reconciler) -> T) -> Result<T, Error> {
        self.status.read(&self.driver, read)
    }

    /// The pipelines whose partitions were not all current at the last update, which the launcher
    /// makes every second. This never waits for an update, so that one busy namespace cannot hold
    /// up the metrics of the whole cluster.
    pub fn last_unfinished_counts(&self) -> CountsByPipeline {
        self.status.unfinished.lock().clone()
    }
}

/// Leaves out the pipelines that a release has withdrawn, because nobody waits for their data.
pub(crate) fn counts_in_service(
    reconciler: &Reconciler,
) -> impl Iterator<Item = (&Arc<str>, PartitionCounts)> {
    reconciler.all_counts().filter(|(name, _)| {
        reconciler
            .pipeline(name)
            .is_some_and(|pipeline| !pipeline.rollout.is_withdrawn())
    })
}

fn unfinished_counts(reconciler: &Reconciler) -> CountsByPipeline {
    counts_in_service(reconciler)
        .filter(|(_, counts)| counts.unfinished() > 0)
        .map(|(name, counts)| (name.clone(), counts))
        .collect()
}

/// This host's time, unless it is far from the time that a majority of coordinators has reached.
fn trusted_time(local: WallTime, agreed: Option<WallTime>) -> WallTime {
    match agreed {
        Some(agreed) if agreed.0.abs_diff(local.0) > ON_TIME.0 => agreed,
        _ => local,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_far_from_the_majority_is_not_trusted() {
        let now = WallTime(1 << 50);
        let minute = ON_TIME;
        assert_eq!(trusted_time(now, None), now);
        assert_eq!(trusted_time(now.plus(minute), Some(now)), now.plus(minute));
        assert_eq!(trusted_time(now.plus(minute).plus(minute), Some(now)), now);
        assert_eq!(
            trusted_time(now.minus(minute).minus(minute), Some(now)),
            now
        );
    }
}
