//! The scheduling classes of a new run or section. A namespace has a limited number of them, and at
//! that limit new ones take the places of those that no run uses.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::graph::{ExecutionGuarantees, Placement, Resources, Task};
use dagmar_common::namespace::Namespace;
use dagmar_common::pool::PoolId;
use dagmar_common::time::LogTime;

use super::{ClassNo, SchedulingClass};
use crate::exceeded::{LimitExceeded, NamespaceLimit};
use crate::state::State;

/// What distinguishes the classes of a namespace that are not isolated.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Requirements {
    resources: Resources,
    guarantees: ExecutionGuarantees,
    pool: Option<PoolId>,
    placement: Placement,
}

impl Requirements {
    fn of_task(task: &Task) -> Self {
        Requirements {
            resources: task.resources,
            guarantees: task.guarantees,
            pool: PoolId::of(task),
            placement: task.requirements(),
        }
    }

    fn of_class(class: &SchedulingClass) -> Self {
        Requirements {
            resources: class.resources,
            guarantees: class.guarantees,
            pool: class.pool.clone(),
            placement: class.placement.clone(),
        }
    }

    fn into_class(self, namespace: &Namespace, now: LogTime) -> SchedulingClass {
        SchedulingClass {
            pool: self.pool,
            placement: self.placement,
            ..SchedulingClass::new(namespace.clone(), self.resources, self.guarantees, now)
        }
    }
}

impl State {
    /// Returns the class of each task, and creates the missing ones in the order of the tasks.
    pub(crate) fn intern_classes(
        &mut self,
        namespace: &Namespace,
        tasks: &[Task],
        now: LogTime,
    ) -> Result<Vec<ClassNo>, LimitExceeded> {
        // Many tasks have equal requirements. Give each distinct set a position in `classes`.
        let mut distinct = BTreeMap::new();
        let mut task_positions = Vec::with_capacity(tasks.len());
        for task in tasks {
            let next = distinct.len();
            task_positions.push(*distinct.entry(Requirements::of_task(task)).or_insert(next));
        }
        // Each placeholder is overwritten below, with either an existing class or a new one.
        let mut classes = vec![ClassNo(0); distinct.len()];

        // Find the classes that exist already. The namespace's others are candidates for eviction.
        let mut missing = distinct;
        let mut others = BTreeSet::new();
        for (class_no, class) in (0..).map(ClassNo).zip(&self.scheduler.classes) {
            if class.namespace != *namespace {
                continue;
            }
            if !class.is_isolated
                && let Some(position) = missing.remove(&Requirements::of_class(class))
            {
                classes[position] = class_no;
            } else {
                others.insert(class_no);
            }
        }

        // Check the limit before changing anything, so that a refusal has nothing to undo.
        let limit = self.ruleset.namespace_classes;
        let excess = (classes.len() + others.len()).saturating_sub(limit as usize);
        // A namespace may be over the limit already, since classes for isolation and for more
        // memory are added regardless. It then only has to make room for its new classes.
        let evictions_needed = excess.min(missing.len());
        let mut evictable = if evictions_needed > 0 {
            self.unused_classes(others)
        } else {
            BTreeSet::new()
        };
        if evictable.len() < evictions_needed {
            return Err(LimitExceeded::new(
                namespace,
                NamespaceLimit::Requirements(limit),
            ));
        }

        let mut missing = Vec::from_iter(missing);
        missing.sort_by_key(|(_, position)| *position);
        for (requirements, position) in missing {
            let class = requirements.into_class(namespace, now);
            classes[position] = self.store_class(class, evictable.pop_first());
        }

        Ok(task_positions
            .into_iter()
            .map(|position| classes[position])
            .collect())
    }

    /// Stores a new class in the place of an evicted one, or else at the end of the list.
    fn store_class(&mut self, class: SchedulingClass, evicted: Option<ClassNo>) -> ClassNo {
        if let Some(class_no) = evicted {
            self.scheduler.classes[class_no] = class;
            return class_no;
        }
        self.scheduler.classes.push(class);
        ClassNo(self.scheduler.classes.len() as u32 - 1)
    }

    /// Those of the classes to which nothing in the state refers.
    fn unused_classes(&self, mut classes: BTreeSet<ClassNo>) -> BTreeSet<ClassNo> {
        let scheduler = &self.scheduler;
        let queues = self
            .runs
            .unarchived()
            .flat_map(|(_, run)| &run.queues)
            .map(|queue| queue.class);
        let claims = scheduler.claims.iter().map(|claim| claim.class);
        let quotas = scheduler
            .accounts
            .values()
            .filter_map(|account| account.quota_reserved_for);
        for class in queues.chain(claims).chain(quotas) {
            classes.remove(&class);
        }
        classes.retain(|class| scheduler.classes[*class].reserved.is_none());
        classes
    }
}
