//! A scheduling class: a resource requirement, its mean run time, and the runs waiting in it.
//!
//! Trials of one class need the same from a worker: if one does not fit, none does. The mean run
//! time decides how many leases a worker may prefetch, that is, queue beyond its free CPUs.

use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    ExecutionGuarantees, GPUS, MEMORY, PLACEMENT_WILDCARD, Placement, Resources, SecretLocation,
    Task, amount_of, label_of,
};
use dagmar_types::ids::{RunNo, WorkerNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::PoolId;
use dagmar_types::time::{LogTime, Span};

use super::quota::Allocation;
use crate::state::worker::WorkerRow;

/// The fixed-point scale of the mean, in parts per microsecond.
const MEAN_SCALE: u64 = 16;
/// For resident trials up to this long, one prefetched lease does not cover a slow commit, so they
/// queue for CPUs like other short trials. Changing this needs a new rule level.
const SHORT_RESIDENT_TRIAL_MAX: Span = Span::from_millis(100);
/// No priority is higher, so every step has to respect a reservation up to this one.
pub(crate) const ALL_PRIORITIES: i32 = i32::MAX;

#[derive(Clone, Debug)]
pub struct SchedulingClass {
    pub(crate) namespace: Namespace,
    pub(crate) resources: Resources,
    /// Requirements besides CPUs. Tasks of different priority are in different classes.
    pub(crate) placement: Placement,
    pub(crate) guarantees: ExecutionGuarantees,
    /// Whether each trial runs in isolation, because its workers were lost repeatedly.
    pub(crate) is_isolated: bool,
    /// The pool or mutex in which each of its leases holds a slot.
    pub(crate) pool: Option<PoolId>,
    pub(crate) concurrency: Option<Concurrency>,
    /// Whether its trials take turns in resident processes. That excludes `concurrency`.
    pub(crate) is_resident: bool,
    /// Set if its trials can wait for other steps: the number of composites around them.
    pub(crate) waiting_depth: Option<u32>,
    /// The number of maps that the items of its trials have passed through in a chain of streams.
    pub(crate) stream_stage: u32,
    /// Mean run time of its trials, in microseconds times [`MEAN_SCALE`]; None until one has ended.
    pub(crate) mean_duration: Option<u64>,
    /// Log time since which no trial of the class could be placed.
    pub(crate) blocked_since: LogTime,
    pub(crate) status: WaitStatus,
    /// Until this time, its reservation against all priorities yields to no other class.
    pub(crate) turn_ends_at: LogTime,
    /// How often that reservation has had to yield since the class last got a lease.
    pub(crate) turns_lost: u8,
    /// Runs with ready trials of this class. This and all further fields are derived.
    pub(crate) waiting: SortedSet<WaitingRun>,
    /// The ready trials of those runs.
    pub(crate) ready: u64,
    /// The queue of every run that has steps of this class, by the index of the run.
    pub(crate) queues: SortedMap<u32, ListedQueue>,
    /// The workers that keep room for its trials; the weakest reservation comes first.
    pub(crate) reserved: SortedSet<ReservedWorker>,
}

/// Which trials can share a process, and how many of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Concurrency {
    pub(crate) function: Arc<str>,
    pub(crate) limit: u32,
}

impl Concurrency {
    pub fn of(task: &Task) -> Option<Concurrency> {
        Some(Concurrency {
            function: task.resident_function()?.into(),
            limit: task.concurrency()?,
        })
    }
}

/// What the scheduler knows about a class with ready trials, and so where it has to look next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitStatus {
    /// Any worker may have room for it.
    Unsearched,
    /// No worker had room, so only one that has gained capacity since can take it.
    Blocked,
    /// No worker could run it even when idle, so only a new or changed worker can.
    Parked,
    /// It waits for a slot or a turn in its pool, or for exclusive processes from before a restore.
    Withheld,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedQueue {
    /// The position among the queues of its run.
    pub(crate) index: usize,
    /// The trials with which it counts in [`SchedulingClass::ready`].
    pub(crate) ready: u32,
}

/// Room on a worker for one trial of a class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    pub(crate) class: ClassNo,
    /// The highest priority that has to leave the room free. A higher one is a stronger reservation.
    pub(crate) up_to: i32,
}

/// A [`Reservation`] as its class and its namespace list it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReservedWorker {
    pub(crate) up_to: i32,
    pub(crate) worker: WorkerNo,
}

impl Reservation {
    pub fn on(self, worker: WorkerNo) -> ReservedWorker {
        ReservedWorker {
            up_to: self.up_to,
            worker,
        }
    }
}

/// A run waiting in a class, in serving order: fewest leases first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitingRun {
    /// The value of `changes::listing_key`: the number of leases, raised for a backfill.
    pub(crate) leases: u32,
    pub(crate) run: RunNo,
    pub(crate) run_index: u32,
}

/// Identifies a step that is ready to run, and waits for a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadyTrial {
    /// The index of its run in the run table.
    pub(crate) run_index: u32,
    /// The index of its node within that run.
    pub(crate) row: u32,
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
            concurrency: None,
            is_resident: false,
            waiting_depth: None,
            stream_stage: 0,
            mean_duration: None,
            waiting: SortedSet::new(),
            blocked_since: now,
            status: WaitStatus::Unsearched,
            turn_ends_at: now,
            turns_lost: 0,
            ready: 0,
            queues: SortedMap::new(),
            reserved: SortedSet::new(),
        }
    }

    /// A copy without what is derived.
    pub fn freeze(&self) -> Self {
        SchedulingClass {
            namespace: self.namespace.clone(),
            placement: self.placement.clone(),
            pool: self.pool.clone(),
            concurrency: self.concurrency.clone(),
            waiting: SortedSet::new(),
            ready: 0,
            queues: SortedMap::new(),
            reserved: SortedSet::new(),
            ..*self
        }
    }

    /// The position of this class's queue among the queues of the run at `run_index`.
    pub fn queue_in(&self, run_index: u32) -> usize {
        self.queues[&run_index].index
    }

    /// Records how many trials the run at `run_index` has waiting in this class.
    pub fn set_ready(&mut self, run_index: u32, ready: u32) {
        if let Some(queue) = self.queues.get_mut(&run_index) {
            self.ready = self.ready - u64::from(queue.ready) + u64::from(ready);
            queue.ready = ready;
        }
    }

    /// Prepares for a run that starts to wait in this class.
    pub fn note_new_run(&mut self, now: LogTime) {
        if self.waiting.is_empty() {
            self.blocked_since = now;
            self.turns_lost = 0;
        }
        // A class misses all changes of the workers while nothing waits in it. A blocked class
        // searches again too, because its mean run time may allow prefetching by now.
        if self.waiting.is_empty() || self.status == WaitStatus::Blocked {
            self.status = WaitStatus::Unsearched;
        }
    }

    /// The worker that the class has reserved against all priorities.
    pub fn protected_worker(&self) -> Option<WorkerNo> {
        let strongest = self.reserved.last()?;
        (strongest.up_to == ALL_PRIORITIES).then_some(strongest.worker)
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
    pub fn free_capacity(&self, worker: &WorkerRow) -> u64 {
        let mut trials = worker.free_cpu_millis_for(&self.namespace) / u64::from(self.cpu_millis());
        for (name, _) in self.placement.whole_amounts() {
            trials = trials.min(self.capacity_in(worker, name, worker.free_resource(name)));
        }
        trials
    }

    /// Like [`Self::free_capacity`], if room for one trial of each of the `others` must stay free.
    pub fn capacity_beside(&self, worker: &WorkerRow, others: &[&SchedulingClass]) -> u64 {
        // An isolated trial needs the whole worker, so there is no remainder to share.
        if self.is_isolated || others.iter().any(|other| other.is_isolated) {
            return 0;
        }

        let cpu_millis_left = others
            .iter()
            .map(|other| u64::from(other.cpu_millis()))
            .fold(
                worker.free_cpu_millis_for(&self.namespace),
                u64::saturating_sub,
            );
        let mut trials = cpu_millis_left / u64::from(self.cpu_millis());
        for (name, _) in self.placement.whole_amounts() {
            let kept = others
                .iter()
                .map(|other| other.placement.whole_amount(name))
                .fold(0, u64::saturating_add);
            // While the others lack a GPU, not even a shared one is refilled, or it would never be
            // free.
            let Some(left) = worker.free_resource(name).checked_sub(kept) else {
                return 0;
            };
            trials = trials.min(self.capacity_in(worker, name, left));
        }
        trials
    }

    /// The number of trials that fit into the `free` amount of a resource that the class needs.
    pub fn capacity_in(&self, worker: &WorkerRow, resource: &str, free: u64) -> u64 {
        let amount = self.placement.whole_amount(resource);
        if worker.fails_request(resource, amount) {
            return u64::MAX;
        }
        match self.placement.gpu_share() {
            Some(share) if resource == GPUS => {
                worker.gpu_shares.capacity(&self.namespace, share, free)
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

    /// Whether its trials may be leased before they can start.
    ///
    /// Exclusive and non-idempotent tasks may not: if their worker is lost, trials that were only
    /// queued on it would be blocked or end as unknown. Nor may tasks in a pool, whose slot would be
    /// idle.
    pub fn is_prefetchable(&self) -> bool {
        if self.is_isolated || self.is_gang() || !self.guarantees.is_none() || self.pool.is_some() {
            return false;
        }
        // The run time of these trials does not say how long they keep a CPU from the next one.
        self.concurrency.is_none() && self.waiting_depth.is_none()
    }

    /// The mean run time, if it is known and the trials may queue for the CPUs of a worker. Tasks
    /// that need other resources may not, since such a lease can wait only for CPUs.
    pub fn prefetch_duration(&self) -> Option<Span> {
        if !self.is_prefetchable() || !self.placement.amounts.is_empty() {
            return None;
        }
        let mean = Span((self.mean_duration? / MEAN_SCALE).max(1));
        (!self.is_resident || mean <= SHORT_RESIDENT_TRIAL_MAX).then_some(mean)
    }
}

/// The number of leases that may queue on a worker which runs `trials` trials at once, given their
/// [`SchedulingClass::prefetch_duration`].
pub(super) fn prefetch_limit(duration: Option<Span>, trials: u64, ruleset: &Ruleset) -> u32 {
    let Some(duration) = duration.filter(|mean| *mean <= ruleset.prefetch_trial_time) else {
        return 0;
    };
    // Enough trials to keep the worker busy for the prefetch window.
    let limit = trials.saturating_mul(ruleset.prefetch_window.0) / duration.0;
    u32::try_from(limit)
        .unwrap_or(u32::MAX)
        .min(ruleset.prefetch_leases)
}
