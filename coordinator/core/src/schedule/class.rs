//! A scheduling class: a resource requirement, its mean run time, and the runs waiting in it.

use std::collections::BTreeSet;

use dagmar_common::graph::{ExecutionGuarantees, Placement, Resources};
use dagmar_common::ids::{RunNo, WorkerNo};
use dagmar_common::time::{LogTime, Span};

use crate::ruleset::Ruleset;
use crate::state::worker::WorkerRow;

/// The fixed-point scale of the mean, in parts per microsecond.
const MEAN_SCALE: u64 = 16;

#[derive(Clone, Debug)]
pub(crate) struct Class {
    pub resources: Resources,
    /// Requirements besides CPUs. Tasks of different priority are in different classes.
    pub placement: Placement,
    pub care: ExecutionGuarantees,
    /// Whether each trial runs alone on its worker, because its workers were lost repeatedly.
    pub is_alone: bool,
    /// The hash of the name of its mutex; 0: none.
    pub mutex: u64,
    /// Mean run time of its trials; None before the first one ended.
    pub mean: Option<u64>,
    /// Runs with ready trials of this class. Derived from their queues.
    pub waiting: BTreeSet<Head>,
    /// Log time since which no trial of the class could be placed.
    pub stuck_since: LogTime,
    /// Whether new runs are waiting, so that every worker must be examined.
    pub is_new: bool,
    /// The worker at which an unfinished search continues.
    pub cursor: WorkerNo,
    pub reserved: Option<WorkerNo>,
}

/// A run waiting in a class, in serving order: fewest leases first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Head {
    pub leases: u32,
    pub run: RunNo,
    pub slot: u32,
}

impl Class {
    pub fn new(resources: Resources, care: ExecutionGuarantees, now: LogTime) -> Self {
        Class {
            resources,
            placement: Placement::default(),
            care,
            is_alone: false,
            mutex: 0,
            mean: None,
            waiting: BTreeSet::new(),
            stuck_since: now,
            is_new: false,
            cursor: WorkerNo(0),
            reserved: None,
        }
    }

    /// Milli-CPUs that one trial occupies; at least 1, so that leases are bounded.
    pub fn need(&self) -> u32 {
        self.resources.cpu_millis.max(1)
    }

    /// Whether an idle worker can run a trial of the class.
    pub fn fits(&self, worker: &WorkerRow) -> bool {
        self.need() <= worker.cpu_millis && self.placement.fits(&worker.resources, &worker.labels)
    }

    /// Whether the worker's remaining lifetime covers the time limit of a trial that starts now.
    pub fn has_time(&self, worker: &WorkerRow, now: LogTime) -> bool {
        let end = worker.leaves_at();
        end.zip(self.placement.stay()).is_none_or(|(end, stay)| now + stay <= end)
    }

    /// The number of trials of the class that a worker has free CPUs and resources for.
    pub fn free_slots(&self, worker: &WorkerRow) -> u64 {
        let capacity = |(name, need): &(String, u64)| worker.free_of(name) / need;
        let capacities = self.placement.amounts.iter().map(capacity);
        capacities.chain([worker.free() / u64::from(self.need())]).min().unwrap_or(0)
    }

    pub fn add_sample(&mut self, span: Span, ruleset: &Ruleset) {
        let weight = u64::from(ruleset.mean_weight);
        let sample = span.0.saturating_mul(MEAN_SCALE);
        self.mean = Some(match self.mean {
            None => sample,
            Some(mean) if sample >= mean => mean + (sample - mean) / weight,
            Some(mean) => mean - (mean - sample) / weight,
        });
    }

    /// The number of leases a worker may hold ahead of its capacity. Zero for exclusive and
    /// non-idempotent tasks: if their worker is lost, trials that were only queued on it would be
    /// blocked or end as unknown. Also zero for tasks that need other resources, since a queued
    /// lease can wait only for CPUs.
    pub fn ahead(&self, cpu_millis: u32, ruleset: &Ruleset) -> u32 {
        if self.is_alone || !self.care.is_none() || !self.placement.amounts.is_empty() {
            return 0;
        }
        let Some(mean) = self.mean else { return 0 };
        let mean = (mean / MEAN_SCALE).max(1);
        if mean > ruleset.ahead_trial.0 {
            return 0;
        }
        let capacity = u64::from(cpu_millis / self.need());
        let ahead = capacity.saturating_mul(ruleset.ahead_span.0) / mean;
        u32::try_from(ahead).unwrap_or(u32::MAX).min(ruleset.ahead)
    }
}
