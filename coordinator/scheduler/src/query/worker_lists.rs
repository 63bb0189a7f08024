//! Counts and lists workers for the API. The results come from counters and sorted lists that
//! `apply` keeps up to date, so no query visits every worker.
//!
//! A parameter `is_visible` selects workers by the namespaces that they serve.

use std::ops::Bound;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::NamespaceSet;

use crate::state::SchedulerState;
use crate::state::census::{ConditionChange, WorkerCondition, WorkerPosition, WorkerSums};

/// Sums over the workers in each condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerCounts(SortedMap<WorkerCondition, WorkerSums>);

#[derive(Clone, Debug, Default)]
pub struct WorkerQuery {
    pub name_prefix: String,
    /// Leaves out the workers that are connected and healthy.
    pub only_unavailable: bool,
    /// The last worker of the previous page. It need not exist any more.
    pub after: Option<WorkerPosition>,
    pub limit: usize,
}

impl WorkerCounts {
    pub fn of(&self, conditions: &[WorkerCondition]) -> WorkerSums {
        let mut total = WorkerSums::default();
        for (condition, sums) in &self.0 {
            if conditions.contains(condition) {
                total.include(*sums);
            }
        }
        total
    }

    pub fn all(&self) -> WorkerSums {
        let mut total = WorkerSums::default();
        for sums in self.0.values() {
            total.include(*sums);
        }
        total
    }
}

impl WorkerQuery {
    fn start(&self) -> Bound<WorkerPosition> {
        let first_with_prefix = WorkerPosition {
            name: self.name_prefix.as_str().into(),
            number: WorkerNo(0),
        };
        match &self.after {
            Some(after) if *after >= first_with_prefix => Bound::Excluded(after.clone()),
            _ => Bound::Included(first_with_prefix),
        }
    }
}

impl SchedulerState {
    pub fn worker_counts(&self, is_visible: impl Fn(&NamespaceSet) -> bool) -> WorkerCounts {
        let mut counts = WorkerCounts::default();
        for (key, group) in &self.census.workers.groups {
            if is_visible(&key.namespaces) {
                counts
                    .0
                    .entry(key.condition)
                    .or_default()
                    .include(group.sums);
            }
        }
        counts
    }

    /// The first workers that match, in the order of their names.
    pub fn worker_page(
        &self,
        query: &WorkerQuery,
        is_visible: impl Fn(&NamespaceSet) -> bool,
    ) -> Vec<WorkerPosition> {
        let start = query.start();
        let mut page = SortedSet::new();
        for (key, group) in &self.census.workers.groups {
            let is_available = key.condition == WorkerCondition::Connected;
            if (query.only_unavailable && is_available) || !is_visible(&key.namespaces) {
                continue;
            }
            let matching = group
                .members
                .range((start.clone(), Bound::Unbounded))
                .take_while(|worker| worker.name.starts_with(&query.name_prefix));
            for worker in matching {
                page.insert(worker);
                // The group is sorted, so once a worker falls off the page, all later ones would.
                if page.len() > query.limit && page.pop_last() == Some(worker) {
                    break;
                }
            }
        }
        page.into_iter().cloned().collect()
    }

    /// The workers in a condition, starting with the one that joined last.
    pub fn workers_in(&self, condition: WorkerCondition) -> impl Iterator<Item = WorkerNo> {
        let range = (condition, WorkerNo(0))..=(condition, WorkerNo(u32::MAX));
        let workers = self.census.workers.by_condition.range(range);
        workers.rev().map(|(_, worker)| *worker)
    }

    /// The workers whose condition has changed after `seen`, oldest change first. Each worker
    /// appears once, with its current condition.
    pub fn condition_changes(
        &self,
        seen: Option<ConditionChange>,
    ) -> impl DoubleEndedIterator<Item = (&ConditionChange, &WorkerCondition)> {
        let start = seen.map_or(Bound::Unbounded, Bound::Excluded);
        self.census.workers.changes.range((start, Bound::Unbounded))
    }
}
