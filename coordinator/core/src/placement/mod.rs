//! The scheduler: classes of equal requirements, and one round of grants in every entry.
//!
//! Tasks of one namespace with the same requirements form a *class*, so the scheduler matches
//! classes with workers instead of examining every ready trial. Start reading at `State::schedule`
//! in `grant`. `fair_share` picks the namespace, and `worker_selection` the worker. Large steps are
//! protected from starvation by `reservations` within a namespace, and by `claims` across them.

mod anti_affinity;
pub(crate) mod claims;
pub(crate) mod class;
pub(crate) mod fair_share;
mod grant;
mod interning;
pub(crate) mod locality;
pub(crate) mod pool_slots;
pub(crate) mod quota;
mod recall;
mod reservations;
mod resident_affinity;
mod worker_selection;

use std::collections::{BTreeMap, BTreeSet};

use claims::Claim;
pub(crate) use class::{ClassNo, SchedulingClass, WaitingRun};
use dagmar_common::ids::WorkerNo;
use dagmar_common::namespace::Namespace;
use dagmar_common::time::LogTime;
use fair_share::Account;
use pool_slots::Pools;

/// The classes that have ready trials at the start of a round.
type WaitingClasses = BTreeMap<Namespace, Vec<ClassNo>>;

/// All classes, and where the last entry stopped scheduling.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scheduler {
    /// Indexed by [`ClassNo`]. A class stays after its runs have ended, so that later runs know its
    /// mean run time. It is replaced only when its namespace has reached the limit on classes.
    pub classes: Vec<SchedulingClass>,
    /// Workers that may have gained capacity since they were last examined.
    pub candidates: BTreeSet<WorkerNo>,
    /// Whether another round is needed at once. The last round has either reached a limit on its
    /// work, or changed a claim or a reservation after some classes had had their turn.
    pub is_unfinished: bool,
    pub pools: Pools,
    /// When a round is needed even if nothing else happens: a trial stops avoiding an idle worker,
    /// or a window for claims opens or closes.
    pub recheck_at: Option<LogTime>,
    pub accounts: BTreeMap<Namespace, Account>,
    /// The time up to which the leads in the accounts are counted.
    pub accounted_until: LogTime,
    /// The claims of the latest round, in the order in which they were made.
    pub claims: Vec<Claim>,
}

impl Scheduler {
    /// The class with the same requirements whose trials run in isolation.
    pub fn intern_isolated(&mut self, class: ClassNo, now: LogTime) -> ClassNo {
        let mut isolated = self.new_class_like(class, now);
        isolated.is_isolated = true;
        self.intern_class(isolated)
    }

    /// The class with the same requirements, but more memory. It is never isolated.
    pub fn intern_with_memory(&mut self, class: ClassNo, memory: u64, now: LogTime) -> ClassNo {
        let mut larger = self.new_class_like(class, now);
        larger.placement = larger.placement.with_memory(memory);
        self.intern_class(larger)
    }

    /// A new class that is not isolated, and has the namespace and the requirements of `original`.
    fn new_class_like(&self, original: ClassNo, now: LogTime) -> SchedulingClass {
        let original = &self.classes[original];
        let namespace = original.namespace.clone();
        SchedulingClass {
            pool: original.pool.clone(),
            placement: original.placement.clone(),
            ..SchedulingClass::new(namespace, original.resources, original.guarantees, now)
        }
    }

    fn intern_class(&mut self, new_class: SchedulingClass) -> ClassNo {
        let is_same_class = |class: &SchedulingClass| {
            class.resources == new_class.resources
                && class.guarantees == new_class.guarantees
                && class.is_isolated == new_class.is_isolated
                && class.namespace == new_class.namespace
                && class.placement == new_class.placement
                && class.pool == new_class.pool
        };

        let existing = self.classes.iter().position(is_same_class);
        let index = existing.unwrap_or_else(|| {
            self.classes.push(new_class);
            self.classes.len() - 1
        });
        ClassNo(index as u32)
    }

    /// Copies the classes without what is derived from the runs.
    pub fn freeze(&self) -> Self {
        Scheduler {
            classes: self.classes.iter().map(SchedulingClass::freeze).collect(),
            candidates: self.candidates.clone(),
            is_unfinished: self.is_unfinished,
            pools: self.pools.clone(),
            recheck_at: self.recheck_at,
            accounts: self.accounts.clone(),
            accounted_until: self.accounted_until,
            claims: self.claims.clone(),
        }
    }

    fn waiting_classes(&self) -> WaitingClasses {
        let mut waiting = WaitingClasses::new();
        for (number, class) in (0..).map(ClassNo).zip(&self.classes) {
            if !class.waiting.is_empty() {
                waiting
                    .entry(class.namespace.clone())
                    .or_default()
                    .push(number);
            }
        }
        waiting
    }

    /// Requests another round of scheduling no later than `at`.
    pub fn recheck(&mut self, at: LogTime) {
        self.recheck_at = Some(self.recheck_at.map_or(at, |previous| previous.min(at)));
    }

    pub fn cpu_millis(&self, class: ClassNo) -> u32 {
        self.classes[class].cpu_millis()
    }
}
