//! The scheduler's indexes of the classes that have ready trials.
//!
//! A class is a set of trials with equal requirements. Its `WaitStatus` says which event can help
//! it, and decides in which index it is. Everything here is derived from the classes and the queues
//! of the runs, and `ClassIndex::update` is the only place that derives it.

use std::cmp::{Ordering, Reverse};

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::PoolId;
use dagmar_types::time::{LogTime, Span};

use super::class::WaitStatus;
use super::quota::Allocation;
use super::room::Room;
use super::summary_tree::{Summary, SummaryTree};
use super::{SchedulingClass, remove_from_group};
use crate::state::SchedulerState;

pub(super) type ClassTree = SummaryTree<ClassNo, ClassSummary>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClassIndex {
    /// All classes with ready trials. No set is empty.
    pub(super) by_namespace: SortedMap<Namespace, SortedSet<ClassNo>>,
    pub(crate) by_pool: SortedMap<(Namespace, PoolId), SortedSet<ClassNo>>,
    /// The classes that compete for workers: those that are neither parked nor withheld.
    pub(super) competing: SortedMap<Namespace, ClassTree>,
    pub(super) parked: ClassTree,
}

/// The place of a class among the waiting classes of its namespace; lower ones come first.
///
/// A higher priority goes first. Otherwise the first waiting run of each class decides: the run
/// with fewer leases, then the older run, and within one run the step that became ready first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServingOrder {
    priority: Reverse<i32>,
    leases: u32,
    run: RunNo,
    /// Steps of this class already wait for other steps of the run, so those go before any more.
    has_waiting_leases: bool,
    /// Items finish a chain of streams before further ones enter it.
    stream_stage: Reverse<u32>,
    ready_sequence: Option<u64>,
}

/// Describes one waiting class, or all classes in a subtree of the index. For a subtree, a flag is
/// set if it is set for any class, and other fields have the lowest value unless they say
/// otherwise.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ClassSummary {
    lowest_number: ClassNo,
    highest_number: ClassNo,
    pub(crate) is_unsearched: bool,
    pub(crate) is_blocked: bool,
    /// Quota is set aside for the class.
    holds_quota: bool,
    pub(crate) need: Room,
    /// What a trial counts towards a quota; the highest amounts among several classes.
    pub(crate) allocation: Allocation,
    /// The mean run time, if the trials may queue on a busy worker.
    pub(crate) prefetch_duration: Option<Span>,
    pub(crate) order: ServingOrder,
    /// The `order`, if the class has more ready trials than reservations.
    pub(crate) order_if_unreserved: Option<ServingOrder>,
    /// Since when the class has got no lease, if it has a reservation against all priorities.
    pub(crate) protected_since: Option<LogTime>,
    /// The same time, if it has no such reservation.
    pub(crate) unprotected_since: Option<LogTime>,
    /// From when its reservation against all priorities has to yield, if it has one.
    pub(crate) turn_ends_at: Option<LogTime>,
    /// Since when the class has got no lease, if its steps have `nodes`. Such a class makes none of
    /// the reservations above.
    pub(crate) gang_since: Option<LogTime>,
}

impl ServingOrder {
    pub fn priority(&self) -> i32 {
        self.priority.0
    }
}

impl ClassSummary {
    /// Whether a trial may fit into this free quota, or into what is set aside for it.
    pub fn may_fit_quota(&self, free: Allocation) -> bool {
        self.holds_quota || free.covers(self.smallest_allocation())
    }

    /// False if this class is certainly not among the summarised ones.
    pub fn may_include(&self, number: ClassNo, class: &SchedulingClass) -> bool {
        (self.lowest_number..=self.highest_number).contains(&number)
            && self.allocation.covers(class.allocation())
            && Room::needed_by(class).covers(&self.need)
    }

    pub fn smallest_allocation(&self) -> Allocation {
        Allocation {
            cpu_millis: self.need.cpu_millis,
            gpu_millis: self.need.gpu_millis,
            memory: self.need.memory,
        }
    }

    pub fn blocked_since(&self) -> Option<LogTime> {
        lowest(
            lowest(self.protected_since, self.unprotected_since),
            self.gang_since,
        )
    }
}

impl Summary for ClassSummary {
    fn compare(&self, other: &Self) -> Ordering {
        let position = |class: &Self| (class.is_blocked, class.need.labels, class.need);
        position(self).cmp(&position(other))
    }

    fn merge(&mut self, other: &Self) {
        self.lowest_number = self.lowest_number.min(other.lowest_number);
        self.highest_number = self.highest_number.max(other.highest_number);
        self.is_unsearched |= other.is_unsearched;
        self.is_blocked |= other.is_blocked;
        self.holds_quota |= other.holds_quota;
        self.need.narrow(&other.need);
        self.allocation = self.allocation.combine(other.allocation, u64::max);
        self.prefetch_duration = lowest(self.prefetch_duration, other.prefetch_duration);
        self.order = self.order.min(other.order);
        self.order_if_unreserved = lowest(self.order_if_unreserved, other.order_if_unreserved);
        self.protected_since = lowest(self.protected_since, other.protected_since);
        self.unprotected_since = lowest(self.unprotected_since, other.unprotected_since);
        self.turn_ends_at = lowest(self.turn_ends_at, other.turn_ends_at);
        self.gang_since = lowest(self.gang_since, other.gang_since);
    }
}

/// The lower of the values that are present.
fn lowest<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        (first, second) => first.or(second),
    }
}

impl ClassIndex {
    pub(super) fn build(state: &SchedulerState) -> ClassIndex {
        let mut index = ClassIndex::default();
        for class in (0..state.placer.classes.len() as u32).map(ClassNo) {
            index.update(state, class);
        }
        index
    }

    fn update(&mut self, state: &SchedulerState, class_no: ClassNo) {
        let class = &state.placer.classes[class_no];
        let namespace = &class.namespace;
        let pool = class.pool.clone().map(|pool| (namespace.clone(), pool));
        if class.waiting.is_empty() {
            remove_from_group(&mut self.by_namespace, namespace, &class_no);
            if let Some(pool) = pool {
                remove_from_group(&mut self.by_pool, &pool, &class_no);
            }
        } else {
            self.by_namespace
                .entry(namespace.clone())
                .or_default()
                .insert(class_no);
            if let Some(pool) = pool {
                self.by_pool.entry(pool).or_default().insert(class_no);
            }
        }

        let (competing, parked) = match class.status {
            WaitStatus::Unsearched | WaitStatus::Blocked => (state.summary_of(class_no), None),
            WaitStatus::Parked => (None, state.summary_of(class_no)),
            WaitStatus::Withheld => (None, None),
        };
        self.parked.set(class_no, parked);
        let tree = self.competing.entry(namespace.clone()).or_default();
        tree.set(class_no, competing);
        if tree.len() == 0 {
            self.competing.remove(namespace);
        }
    }
}

impl SchedulerState {
    /// Indexes a class as it is now.
    pub(super) fn index_class(&mut self, class: ClassNo) {
        // The index is moved out only for the borrow checker.
        let mut index = std::mem::take(&mut self.placer.waiting);
        index.update(self, class);
        self.placer.waiting = index;
    }

    pub(super) fn set_wait_status(&mut self, class: ClassNo, status: WaitStatus) {
        self.placer.classes[class].status = status;
        self.index_class(class);
    }

    /// None if the class has no ready trial.
    pub(super) fn serving_order(&self, class: ClassNo) -> Option<ServingOrder> {
        let class = &self.placer.classes[class];
        let head = class.waiting.first()?;
        let run = self.runs.get(head.run_index);
        let queue = &run.queues[class.queue_in(head.run_index)];
        let first_row = queue.first_row();
        Some(ServingOrder {
            priority: Reverse(class.placement.priority),
            leases: head.leases,
            run: head.run,
            has_waiting_leases: queue.waiting_leases > 0,
            stream_stage: Reverse(class.stream_stage),
            ready_sequence: first_row.map(|row| run.nodes.get(row).ready_sequence()),
        })
    }

    fn summary_of(&self, class_no: ClassNo) -> Option<ClassSummary> {
        let order = self.serving_order(class_no)?;
        let class = &self.placer.classes[class_no];
        let account = self.placer.account(&class.namespace);
        let is_protected = class.protected_worker().is_some();
        Some(ClassSummary {
            lowest_number: class_no,
            highest_number: class_no,
            is_unsearched: class.status == WaitStatus::Unsearched,
            is_blocked: class.status == WaitStatus::Blocked,
            holds_quota: account.quota_reserved_for == Some(class_no),
            need: Room::needed_by(class),
            allocation: class.attempt_allocation(),
            prefetch_duration: class.prefetch_duration(),
            order,
            order_if_unreserved: (!class.is_gang() && class.ready > class.reserved.len() as u64)
                .then_some(order),
            protected_since: is_protected.then_some(class.blocked_since),
            turn_ends_at: is_protected.then_some(class.turn_ends_at),
            unprotected_since: (!is_protected && !class.is_gang()).then_some(class.blocked_since),
            gang_since: class.is_gang().then_some(class.blocked_since),
        })
    }

    /// Among the classes of a namespace that lack nothing but a worker, the accepted one with the
    /// lowest rank. `SummaryTree::best` says what `rank` must do.
    pub(super) fn best_startable<R: Ord>(
        &self,
        namespace: &Namespace,
        rank: impl Fn(&ClassSummary) -> Option<R>,
        accept: impl Fn(ClassNo) -> bool,
    ) -> Option<ClassNo> {
        let classes = self.placer.waiting.competing.get(namespace)?;
        let quota = self.free_quota(namespace);
        classes.best(
            |summary| {
                if summary.may_fit_quota(quota) {
                    rank(summary)
                } else {
                    None
                }
            },
            |class| self.may_lease(class) && accept(class),
        )
    }
}
