//! Placement: classes of equal requirements, and one round of grants in every entry.
//!
//! The scheduler matches classes with workers instead of examining every ready trial. Start reading
//! at `SchedulerState::schedule` in `grant`. `fair_share` picks the namespace, and
//! `worker_selection` the worker. Large steps are protected from starvation by `reservations`
//! within a namespace, and by `claims` across them.
//!
//! A round scans neither the workers nor the classes. It searches `worker_index` and `class_index`,
//! which `changes` keeps up to date.
//!
//! `docs/design/scheduling.md` gives the reasons for this design.

mod anti_affinity;
mod backpressure;
mod blockages;
pub(crate) mod changes;
pub(crate) mod claims;
pub(crate) mod class;
mod class_index;
pub(crate) mod deadlocks;
pub(crate) mod exclusion;
pub(crate) mod fair_share;
pub(crate) mod gang_reservation;
mod gangs;
mod grant;
mod interning;
pub(crate) mod local_pools;
pub(crate) mod locality;
mod occupancy;
pub(crate) mod other_runs;
mod parking;
pub(crate) mod pool_rates;
pub(crate) mod pool_slots;
pub(crate) mod quota;
mod recall;
mod reservations;
pub(crate) mod resident_affinity;
mod resident_prefetch;
mod room;
pub(crate) mod shared_processes;
mod stream_stages;
mod summary_tree;
pub(crate) mod wait_graph;
mod waiting_steps;
mod worker_index;
mod worker_selection;

use claims::Claim;
pub(crate) use class::{SchedulingClass, WaitingRun};
use class_index::ClassIndex;
use dagmar_interpreter::state::class::ClassNo;
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};
use deadlocks::DeadlockCheck;
use exclusion::RecentFailures;
use fair_share::Account;
use gang_reservation::GangReservation;
use interning::ClassDirectory;
use pool_slots::Pools;
use reservations::NamespaceReservations;
use shared_processes::OpenProcess;
use worker_index::WorkerIndex;

/// All classes, and where the last entry stopped scheduling.
#[derive(Clone, Debug, Default)]
pub struct Placer {
    /// Indexed by [`ClassNo`]. A class stays after its runs have ended, so that later runs know its
    /// mean run time. It is replaced only when its namespace has reached the limit on classes.
    pub classes: Vec<SchedulingClass>,
    /// Workers that may have gained capacity since they were last examined.
    pub(crate) candidates: SortedSet<WorkerNo>,
    /// Whether another round is needed at once. The last round has either reached a limit on its
    /// work, or changed a claim or a reservation after some classes had had their turn.
    pub(crate) is_unfinished: bool,
    pub(crate) pools: Pools,
    /// When a round is needed even if nothing else happens: a trial stops avoiding an idle worker,
    /// or a window for claims opens or closes.
    pub(crate) recheck_at: Option<LogTime>,
    pub(crate) accounts: SortedMap<Namespace, Account>,
    /// The time up to which the leads in the accounts are counted.
    pub(crate) accounted_until: LogTime,
    /// The claims of the latest round, in the order in which they were made.
    pub(crate) claims: Vec<Claim>,
    /// The workers on which each namespace keeps room for a step with `nodes`.
    pub(crate) gang_reservations: SortedMap<Namespace, GangReservation>,
    /// Whether exclusive steps had to wait in the latest round, because of a restore.
    pub(crate) withholds_exclusive: bool,
    pub(crate) deadlock_check: DeadlockCheck,
    /// The classes whose ready trials have yet to look for room in a process.
    pub(crate) classes_to_fill: SortedSet<ClassNo>,
    pub(crate) failures: SortedMap<Namespace, RecentFailures>,
    /// This and all further fields are derived.
    pub(crate) workers: WorkerIndex,
    pub(crate) waiting: ClassIndex,
    pub(crate) directory: ClassDirectory,
    /// The live leases whose processes wait for other steps.
    pub(crate) waiting_leases: SortedSet<Fence>,
    pub(crate) open_processes: SortedSet<OpenProcess>,
    /// The leases that wait for a busy resident process. No set is empty.
    pub(crate) awaiting_process: SortedMap<ClassNo, SortedSet<Fence>>,
    pub reservations: PerNamespace<NamespaceReservations>,
    /// The classes whose queues, pools or quotas have changed. It is empty between entries.
    pub(crate) changed_classes: SortedSet<ClassNo>,
}

impl Placer {
    /// Returns a copy for a snapshot, without what is derived.
    pub fn freeze(&self) -> Self {
        Placer {
            classes: self.classes.iter().map(SchedulingClass::freeze).collect(),
            candidates: self.candidates.clone(),
            is_unfinished: self.is_unfinished,
            pools: self.pools.clone(),
            recheck_at: self.recheck_at,
            accounts: self.accounts.clone(),
            accounted_until: self.accounted_until,
            claims: self.claims.clone(),
            gang_reservations: self.gang_reservations.clone(),
            withholds_exclusive: self.withholds_exclusive,
            deadlock_check: self.deadlock_check,
            classes_to_fill: self.classes_to_fill.clone(),
            failures: self.failures.clone(),
            ..Placer::default()
        }
    }

    /// The classes that have ready trials.
    pub fn waiting_classes(&self) -> impl Iterator<Item = ClassNo> {
        self.waiting.by_namespace.values().flatten().copied()
    }

    /// Records the run time of a trial.
    pub fn add_sample(&mut self, class: ClassNo, duration: Span, ruleset: &Ruleset) {
        self.classes[class].add_sample(duration, ruleset);
        self.changed_classes.insert(class);
    }

    /// Makes the next round end the reservations that the namespace's new quota has no room for.
    pub fn note_new_quota(&mut self, namespace: &Namespace) {
        let reserved = &self.reservations[namespace].workers;
        self.candidates
            .extend(reserved.iter().map(|reserved| reserved.worker));
    }

    /// Requests another round of scheduling no later than `at`.
    pub fn recheck(&mut self, at: LogTime) {
        self.recheck_at = Some(self.recheck_at.map_or(at, |previous| previous.min(at)));
    }

    pub fn cpu_millis(&self, class: ClassNo) -> u32 {
        self.classes[class].cpu_millis()
    }
}

/// Removes a member from the group with this key, and the group with its last member.
fn remove_from_group<K: Ord, T: Ord>(groups: &mut SortedMap<K, SortedSet<T>>, key: &K, member: &T) {
    let Some(group) = groups.get_mut(key) else {
        return;
    };
    group.remove(member);
    if group.is_empty() {
        groups.remove(key);
    }
}
