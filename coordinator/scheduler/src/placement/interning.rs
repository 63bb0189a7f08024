//! Assigns each task of a new run or generated section to a class.
//!
//! A namespace has a limited number of classes. At that limit, new classes replace those that no
//! run uses.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_state_types::exceeded::{LimitExceeded, NamespaceLimit};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{ExecutionGuarantees, Graph, Placement, Resources, Task};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::PoolId;
use dagmar_types::time::LogTime;

use super::class::Concurrency;
use super::resident_prefetch::is_resident;
use super::stream_stages::stream_stages;
use super::waiting_steps::waiting_depths;
use super::{Placer, SchedulingClass, remove_from_group};
use crate::state::SchedulerState;

/// Finds classes without a scan. It is derived from the classes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClassDirectory {
    numbers: SortedMap<Namespace, SortedMap<Requirements, ClassNo>>,
    /// The classes in which no run has a queue.
    unused: SortedMap<Namespace, SortedSet<ClassNo>>,
}

/// What distinguishes the classes of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Requirements {
    resources: Resources,
    guarantees: ExecutionGuarantees,
    pool: Option<PoolId>,
    placement: Placement,
    is_isolated: bool,
    concurrency: Option<Concurrency>,
    is_resident: bool,
    waiting_depth: Option<u32>,
    stream_stage: u32,
}

impl Requirements {
    fn of_task(task: &Task, waiting_depth: Option<u32>, stream_stage: u32) -> Self {
        Requirements {
            resources: task.resources,
            guarantees: task.guarantees,
            pool: PoolId::of(task),
            placement: task.requirements(),
            is_isolated: false,
            concurrency: Concurrency::of(task),
            is_resident: is_resident(task),
            waiting_depth,
            stream_stage,
        }
    }

    fn of_class(class: &SchedulingClass) -> Self {
        Requirements {
            resources: class.resources,
            guarantees: class.guarantees,
            pool: class.pool.clone(),
            placement: class.placement.clone(),
            is_isolated: class.is_isolated,
            concurrency: class.concurrency.clone(),
            is_resident: class.is_resident,
            waiting_depth: class.waiting_depth,
            stream_stage: class.stream_stage,
        }
    }

    fn into_class(self, namespace: &Namespace, now: LogTime) -> SchedulingClass {
        SchedulingClass {
            pool: self.pool,
            placement: self.placement,
            is_isolated: self.is_isolated,
            concurrency: self.concurrency,
            is_resident: self.is_resident,
            waiting_depth: self.waiting_depth,
            stream_stage: self.stream_stage,
            ..SchedulingClass::new(namespace.clone(), self.resources, self.guarantees, now)
        }
    }
}

impl ClassDirectory {
    pub(super) fn build(classes: &[SchedulingClass]) -> Self {
        let mut directory = ClassDirectory::default();
        for (class_no, class) in (0..).map(ClassNo).zip(classes) {
            directory.add(class_no, class);
        }
        directory
    }

    fn find(&self, namespace: &Namespace, requirements: &Requirements) -> Option<ClassNo> {
        self.numbers.get(namespace)?.get(requirements).copied()
    }

    fn count(&self, namespace: &Namespace) -> usize {
        self.numbers.get(namespace).map_or(0, SortedMap::len)
    }

    fn add(&mut self, class_no: ClassNo, class: &SchedulingClass) {
        let numbers = self.numbers.entry(class.namespace.clone()).or_default();
        numbers.insert(Requirements::of_class(class), class_no);
        self.update_use(class_no, class);
    }

    fn remove(&mut self, class: &SchedulingClass) {
        if let Some(numbers) = self.numbers.get_mut(&class.namespace) {
            numbers.remove(&Requirements::of_class(class));
        }
    }

    /// Records whether any run has a queue in the class.
    pub(super) fn update_use(&mut self, class_no: ClassNo, class: &SchedulingClass) {
        if class.queues.is_empty() {
            self.unused
                .entry(class.namespace.clone())
                .or_default()
                .insert(class_no);
        } else {
            remove_from_group(&mut self.unused, &class.namespace, &class_no);
        }
    }
}

impl Placer {
    /// The class with the same requirements whose trials run in isolation.
    pub fn intern_isolated(&mut self, class: ClassNo, now: LogTime) -> ClassNo {
        let mut isolated = self.new_class_like(class, now);
        isolated.is_isolated = true;
        self.intern_class(isolated)
    }

    /// The class with the same requirements, but a larger placement. It is never isolated.
    pub fn intern_larger(&mut self, class: ClassNo, placement: Placement, now: LogTime) -> ClassNo {
        let mut larger = self.new_class_like(class, now);
        larger.placement = placement;
        self.intern_class(larger)
    }

    /// A new class that is not isolated, and has the namespace and the requirements of `original`.
    fn new_class_like(&self, original: ClassNo, now: LogTime) -> SchedulingClass {
        let original = &self.classes[original];
        let namespace = original.namespace.clone();
        SchedulingClass {
            pool: original.pool.clone(),
            concurrency: original.concurrency.clone(),
            is_resident: original.is_resident,
            waiting_depth: original.waiting_depth,
            stream_stage: original.stream_stage,
            placement: original.placement.clone(),
            ..SchedulingClass::new(namespace, original.resources, original.guarantees, now)
        }
    }

    fn intern_class(&mut self, class: SchedulingClass) -> ClassNo {
        let existing = self
            .directory
            .find(&class.namespace, &Requirements::of_class(&class));
        existing.unwrap_or_else(|| self.store_class(class, None))
    }

    /// Stores a new class in the place of an evicted one, or else at the end of the list.
    fn store_class(&mut self, class: SchedulingClass, evicted: Option<ClassNo>) -> ClassNo {
        let class_no = evicted.unwrap_or(ClassNo(self.classes.len() as u32));
        self.directory.add(class_no, &class);
        if evicted.is_some() {
            self.directory.remove(&self.classes[class_no]);
            self.classes[class_no] = class;
        } else {
            self.classes.push(class);
        }
        class_no
    }

    /// The classes of a namespace to which nothing in the state refers.
    fn unused_classes(&self, namespace: &Namespace) -> impl Iterator<Item = ClassNo> {
        let holds_quota = self.account(namespace).quota_reserved_for;
        let without_runs = self.directory.unused.get(namespace).into_iter().flatten();
        without_runs.copied().filter(move |class| {
            holds_quota != Some(*class) && self.claims.iter().all(|claim| claim.class != *class)
        })
    }
}

impl SchedulerState {
    /// Returns the class of each task, and creates the missing ones in the order of the tasks.
    /// `depth` is the number of composites around the graph, which is 0 unless it was generated.
    pub(crate) fn intern_classes(
        &mut self,
        namespace: &Namespace,
        graph: &Graph,
        depth: u32,
        now: LogTime,
    ) -> Result<Vec<ClassNo>, LimitExceeded> {
        // Many tasks have equal requirements. Give each distinct set a position in `classes`.
        let mut distinct = SortedMap::new();
        let mut task_positions = Vec::with_capacity(graph.tasks.len());
        let depths = waiting_depths(graph, depth);
        let stages = stream_stages(graph);
        for (index, task) in graph.tasks.iter().enumerate() {
            let requirements = Requirements::of_task(task, depths[index], stages[index]);
            let next = distinct.len();
            task_positions.push(*distinct.entry(requirements).or_insert(next));
        }
        // Each placeholder is overwritten below, with either an existing class or a new one.
        let mut classes = vec![ClassNo(0); distinct.len()];

        let directory = &self.placer.directory;
        let mut existing = SortedSet::new();
        let mut missing = Vec::new();
        for (requirements, position) in distinct {
            if let Some(class) = directory.find(namespace, &requirements) {
                classes[position] = class;
                existing.insert(class);
            } else {
                missing.push((requirements, position));
            }
        }

        // Check the limit before changing anything, so that a refusal has nothing to undo.
        let limit = self.ruleset.namespace_classes;
        let excess = (directory.count(namespace) + missing.len()).saturating_sub(limit as usize);
        // A namespace may be over the limit already, since classes for isolation and for more
        // memory are added regardless. It then only has to make room for its new classes.
        let evictions_needed = excess.min(missing.len());
        let mut evictable: SortedSet<ClassNo> = self
            .placer
            .unused_classes(namespace)
            .filter(|class| !existing.contains(class))
            .take(evictions_needed)
            .collect();
        if evictable.len() < evictions_needed {
            return Err(LimitExceeded::new(
                namespace,
                NamespaceLimit::Requirements(limit),
            ));
        }

        missing.sort_by_key(|(_, position)| *position);
        for (requirements, position) in missing {
            let class = requirements.into_class(namespace, now);
            classes[position] = self.placer.store_class(class, evictable.pop_first());
        }

        Ok(task_positions
            .into_iter()
            .map(|position| classes[position])
            .collect())
    }
}
