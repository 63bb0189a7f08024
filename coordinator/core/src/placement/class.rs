//! A scheduling class: a resource requirement, its mean run time, and the runs waiting in it.
//!
//! Trials of one class need the same from a worker: if one does not fit, none does. The mean run
//! time decides how many leases a worker may *prefetch*, that is, queue beyond its free CPUs.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{Index, IndexMut};

use dagmar_common::graph::{
    ExecutionGuarantees, GPUS, MEMORY, PLACEMENT_WILDCARD, Placement, Resources, SecretLocation,
    amount_of, label_of,
};
use dagmar_common::ids::{RunNo, WorkerNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::pool::PoolId;
use dagmar_common::time::{LogTime, Span};

use super::quota::Allocation;
use crate::ruleset::Ruleset;
use crate::state::worker::WorkerRow;

/// The fixed-point scale of the mean, in parts per microsecond.
const MEAN_SCALE: u64 = 16;

/// The position of a [`SchedulingClass`] in the scheduler's list of classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassNo(pub u32);

#[derive(Clone, Debug)]
pub(crate) struct SchedulingClass {
    pub namespace: Namespace,
    pub resources: Resources,
    /// Requirements besides CPUs. Tasks of different priority are in different classes.
    pub placement: Placement,
    pub guarantees: ExecutionGuarantees,
    /// Whether each trial runs in isolation, because its workers were lost repeatedly.
    pub is_isolated: bool,
    /// The pool or mutex in which each of its leases holds a slot.
    pub pool: Option<PoolId>,
    /// Mean run time of its trials, in microseconds times [`MEAN_SCALE`]; None until one has ended.
    pub mean_duration: Option<u64>,
    /// Runs with ready trials of this class. Derived from their queues.
    pub waiting: BTreeSet<WaitingRun>,
    /// Log time since which no trial of the class could be placed.
    pub blocked_since: LogTime,
    /// Whether the next search must examine every worker, rather than only those that have just
    /// gained capacity. This is set, for example, when a new run starts to wait.
    pub needs_full_scan: bool,
    /// The worker at which an unfinished search continues.
    pub cursor: WorkerNo,
    /// The worker that is being drained for this class, because the class has waited too long.
    pub reserved: Option<WorkerNo>,
}

/// A run waiting in a class, in serving order: fewest leases first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitingRun {
    /// The value of `RunRow::serving_key`: the number of leases, raised for a backfill.
    pub leases: u32,
    pub run: RunNo,
    pub slot: u32,
}

impl SchedulingClass {
    pub fn new(
        namespace: Namespace,
        resources: Resources,
        guarantees: ExecutionGuarantees,
        now: LogTime,
    ) -> Self {
        SchedulingClass {
            namespace,
            resources,
            placement: Placement::default(),
            guarantees,
            is_isolated: false,
            pool: None,
            mean_duration: None,
            waiting: BTreeSet::new(),
            blocked_since: now,
            needs_full_scan: false,
            cursor: WorkerNo(0),
            reserved: None,
        }
    }

    /// A copy without the waiting runs, which are derived from the queues.
    pub fn freeze(&self) -> Self {
        SchedulingClass {
            namespace: self.namespace.clone(),
            placement: self.placement.clone(),
            pool: self.pool.clone(),
            waiting: BTreeSet::new(),
            ..*self
        }
    }

    /// Milli-CPUs that one trial occupies; at least 1, so that leases are bounded.
    pub fn cpu_millis(&self) -> u32 {
        self.resources.cpu_millis.max(1)
    }

    /// What one trial counts towards the quota and the share of its namespace.
    pub fn allocation(&self) -> Allocation {
        Allocation {
            cpu_millis: self.cpu_millis().into(),
            gpu_millis: self.placement.gpu_millis(),
            memory: amount_of(&self.placement.amounts, MEMORY),
        }
    }

    /// Whether an idle worker can run a trial of the class.
    pub fn fits(&self, worker: &WorkerRow) -> bool {
        worker.namespaces.contains(&self.namespace)
            && self.cpu_millis() <= worker.cpu_millis
            && self.lacking_resource(worker).is_none()
            && self.mismatched_label(worker).is_none()
    }

    /// The first resource of which a worker has too little even when it is idle.
    pub fn lacking_resource(&self, worker: &WorkerRow) -> Option<&str> {
        let lacking = self.placement.whole_amounts().find(|(name, amount)| {
            amount_of(&worker.resources, name) < *amount && !worker.fails_request(name, *amount)
        });
        lacking.map(|(name, _)| name)
    }

    /// The key of the first required label that a worker does not match, and the worker's value for
    /// that key. The value is None if the label is missing or hidden from the class's namespace.
    pub fn mismatched_label<'w>(&self, worker: &'w WorkerRow) -> Option<(&str, Option<&'w str>)> {
        let mut labels = self.placement.required_labels();
        labels.find_map(|(key, required)| {
            let found = label_of(&worker.labels, key)
                .and_then(|value| SecretLocation::label_in(&self.namespace, key, value));
            let is_match =
                found.is_some_and(|value| value == required || value == PLACEMENT_WILDCARD);
            (!is_match).then_some((key.as_str(), found))
        })
    }

    /// Whether the worker's remaining lifetime covers the time limit of a trial that starts now.
    pub fn fits_lifetime(&self, worker: &WorkerRow, now: LogTime) -> bool {
        let end = worker.terminates_at();
        end.zip(self.placement.required_lifetime())
            .is_none_or(|(end, time_limit)| now + time_limit <= end)
    }

    /// The number of trials of the class that a worker has free CPUs and resources for.
    pub fn free_slots(&self, worker: &WorkerRow) -> u64 {
        let mut slots = worker.free_cpu_millis() / u64::from(self.cpu_millis());
        for (name, _) in self.placement.whole_amounts() {
            slots = slots.min(self.slots_in(worker, name, worker.free_resource(name)));
        }
        slots
    }

    /// The number of trials that fit into the `free` amount of a resource that the class needs.
    pub fn slots_in(&self, worker: &WorkerRow, resource: &str, free: u64) -> u64 {
        let amount = self.placement.whole_amount(resource);
        if worker.fails_request(resource, amount) {
            return u64::MAX;
        }
        match self.placement.gpu_share() {
            Some(share) if resource == GPUS => {
                worker.gpu_shares.slots(&self.namespace, share, free)
            }
            _ => free / amount,
        }
    }

    /// Updates the exponential moving average of the run time, in integers so that replicas agree.
    pub fn add_sample(&mut self, span: Span, ruleset: &Ruleset) {
        let weight = u64::from(ruleset.mean_weight);
        let sample = span.0.saturating_mul(MEAN_SCALE);
        self.mean_duration = Some(match self.mean_duration {
            None => sample,
            Some(mean) if sample >= mean => mean + (sample - mean) / weight,
            Some(mean) => mean - (mean - sample) / weight,
        });
    }

    /// The number of leases a worker may prefetch beyond its capacity. Zero for exclusive and
    /// non-idempotent tasks: if their worker is lost, trials that were only queued on it would be
    /// blocked or end as unknown. Also zero for tasks that need other resources, since a queued
    /// lease can wait only for CPUs, and for tasks in a pool, whose slot would be idle meanwhile.
    pub fn prefetch_limit(&self, worker_cpu_millis: u32, ruleset: &Ruleset) -> u32 {
        let needs_more_than_cpus = !self.placement.amounts.is_empty() || self.pool.is_some();
        if self.is_isolated || !self.guarantees.is_none() || needs_more_than_cpus {
            return 0;
        }
        let Some(mean) = self.mean_duration else {
            return 0;
        };

        let mean_micros = (mean / MEAN_SCALE).max(1);
        if mean_micros > ruleset.prefetch_trial_time.0 {
            return 0;
        }
        // Enough trials to keep the worker busy for the prefetch window.
        let capacity = u64::from(worker_cpu_millis / self.cpu_millis());
        let limit = capacity.saturating_mul(ruleset.prefetch_window.0) / mean_micros;
        u32::try_from(limit)
            .unwrap_or(u32::MAX)
            .min(ruleset.prefetch_leases)
    }
}

impl fmt::Display for ClassNo {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl Index<ClassNo> for Vec<SchedulingClass> {
    type Output = SchedulingClass;

    #[inline]
    fn index(&self, class: ClassNo) -> &SchedulingClass {
        &self[class.0 as usize]
    }
}

impl IndexMut<ClassNo> for Vec<SchedulingClass> {
    #[inline]
    fn index_mut(&mut self, class: ClassNo) -> &mut SchedulingClass {
        &mut self[class.0 as usize]
    }
}
