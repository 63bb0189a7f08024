//! The workers, counted and ordered by their condition.
//!
//! A user may know only of the workers that serve one of their namespaces. Workers are therefore
//! grouped by the namespaces that they serve, and a query combines the groups that its caller sees.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{LogIndex, WorkerNo};
use dagmar_types::namespace::NamespaceSet;

use crate::state::worker::{LeaderEpoch, Readiness, WorkerRow};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkerCondition {
    Connected,
    /// Connected, but it has reported a fault and takes no steps.
    Unhealthy,
    Disconnected,
    /// Disconnected on purpose: it has no steps, and was drained or has retired.
    Departed,
    Lost,
}

/// Sums over some workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerSums {
    pub workers: u32,
    pub draining: u32,
    pub cpu_millis: u64,
    pub used_cpu_millis: u64,
    pub leases: u64,
}

/// The place of a worker in lists. Names need not be unique, so the number breaks ties.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerPosition {
    pub name: Arc<str>,
    pub number: WorkerNo,
}

/// The entry of the log in which a worker got its current condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConditionChange {
    index: LogIndex,
    pub worker: WorkerNo,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerGroupKey {
    pub(crate) namespaces: NamespaceSet,
    pub(crate) condition: WorkerCondition,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerGroup {
    pub(crate) members: SortedSet<WorkerPosition>,
    pub(crate) sums: WorkerSums,
}

#[derive(Debug, Default)]
pub(crate) struct WorkerCensus {
    counted: SortedMap<WorkerNo, CountedWorker>,
    /// No group is empty.
    pub(crate) groups: SortedMap<WorkerGroupKey, WorkerGroup>,
    pub(crate) by_condition: SortedSet<(WorkerCondition, WorkerNo)>,
    /// The latest change of each worker. Loading a snapshot counts as a change of all workers.
    pub(crate) changes: SortedMap<ConditionChange, WorkerCondition>,
}

/// A worker as it was last counted.
#[derive(Debug)]
struct CountedWorker {
    group: WorkerGroupKey,
    position: WorkerPosition,
    unhealthy_reason: Option<Arc<str>>,
    change: ConditionChange,
    sums: WorkerSums,
}

impl WorkerCensus {
    /// Counts a worker that may have changed in the entry `index`. A removed worker has no row.
    pub fn recount(
        &mut self,
        number: WorkerNo,
        row: Option<&WorkerRow>,
        leader_epoch: LeaderEpoch,
        index: LogIndex,
    ) {
        let Some(row) = row else {
            self.remove(number);
            return;
        };
        let condition = WorkerCondition::of(row, leader_epoch);
        let sums = WorkerSums::of(row);

        // Usually only the load has changed, and the worker keeps its place in every list.
        if let Some(counted) = self.counted.get_mut(&number)
            && counted.differs_only_in_sums(row, condition)
            && let Some(group) = self.groups.get_mut(&counted.group)
        {
            group.sums.subtract(counted.sums);
            group.sums.include(sums);
            counted.sums = sums;
            return;
        }

        self.remove(number);
        self.insert(CountedWorker {
            group: WorkerGroupKey {
                namespaces: row.namespaces.clone(),
                condition,
            },
            position: WorkerPosition {
                name: row.name.clone(),
                number,
            },
            unhealthy_reason: row.unhealthy_reason.clone(),
            change: ConditionChange {
                index,
                worker: number,
            },
            sums,
        });
    }

    fn insert(&mut self, worker: CountedWorker) {
        let group = self.groups.entry(worker.group.clone()).or_default();
        group.members.insert(worker.position.clone());
        group.sums.include(worker.sums);

        let number = worker.position.number;
        self.by_condition.insert((worker.group.condition, number));
        self.changes.insert(worker.change, worker.group.condition);
        self.counted.insert(number, worker);
    }

    fn remove(&mut self, number: WorkerNo) {
        let Some(worker) = self.counted.remove(&number) else {
            return;
        };
        self.by_condition.remove(&(worker.group.condition, number));
        self.changes.remove(&worker.change);
        if let Some(group) = self.groups.get_mut(&worker.group) {
            group.members.remove(&worker.position);
            group.sums.subtract(worker.sums);
            if group.members.is_empty() {
                self.groups.remove(&worker.group);
            }
        }
    }
}

impl CountedWorker {
    fn differs_only_in_sums(&self, row: &WorkerRow, condition: WorkerCondition) -> bool {
        self.group.condition == condition
            && self.group.namespaces == row.namespaces
            && self.position.name == row.name
            && self.unhealthy_reason == row.unhealthy_reason
    }
}

impl WorkerCondition {
    fn of(row: &WorkerRow, leader_epoch: LeaderEpoch) -> Self {
        if row.is_ready(leader_epoch) {
            return match row.unhealthy_reason {
                Some(_) => WorkerCondition::Unhealthy,
                None => WorkerCondition::Connected,
            };
        }

        // A worker retires by advertising no CPUs.
        let is_leaving = row.is_leaving();
        if row.readiness == Readiness::Lost {
            WorkerCondition::Lost
        } else if is_leaving && row.leases == 0 {
            WorkerCondition::Departed
        } else {
            WorkerCondition::Disconnected
        }
    }
}

impl WorkerSums {
    fn of(row: &WorkerRow) -> Self {
        WorkerSums {
            workers: 1,
            draining: row.is_draining.into(),
            cpu_millis: row.cpu_millis.into(),
            used_cpu_millis: row.used_cpu_millis,
            leases: row.leases.into(),
        }
    }

    pub(crate) fn include(&mut self, other: WorkerSums) {
        self.workers += other.workers;
        self.draining += other.draining;
        self.cpu_millis += other.cpu_millis;
        self.used_cpu_millis += other.used_cpu_millis;
        self.leases += other.leases;
    }

    fn subtract(&mut self, other: WorkerSums) {
        self.workers -= other.workers;
        self.draining -= other.draining;
        self.cpu_millis -= other.cpu_millis;
        self.used_cpu_millis -= other.used_cpu_millis;
        self.leases -= other.leases;
    }
}
