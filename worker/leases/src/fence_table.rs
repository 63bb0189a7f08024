//! The fence table: every lease that this worker has seen and the leader has not yet answered.
//!
//! A fence is the number of a lease. One trial can have several here, for example when its lease
//! expired during a network outage and was granted again while the first process still runs.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{
    BarrierNotice, LeaseState, Outcome, ResidentFunction, StartTrial, TenantId,
};
use dagmar_types::step_path::rank_path;
use dagmar_types::time::WallTime;

use crate::io::StopCause;

/// The identity of a trial across its attempts. Two fences with the same key never run at once.
///
/// The hash of the path is the first field so that most comparisons compare numbers only.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TrialKey {
    path_hash: u64,
    run: RunNo,
    path: Arc<str>,
}

impl TrialKey {
    pub fn new(run: RunNo, path: Arc<str>) -> Self {
        // FNV-1a. Collisions are harmless, because the run and the path are compared too.
        let seed = 0xcbf2_9ce4_8422_2325 ^ run.0;
        let mix = |sum: u64, byte: u8| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        TrialKey {
            path_hash: path.bytes().fold(seed, mix),
            run,
            path,
        }
    }

    pub fn of(start: &StartTrial) -> Self {
        let path = match start.local_rank() {
            // These trials of one step have to run side by side.
            Some(rank) => rank_path(&start.name.path, rank.index as usize),
            None => start.name.path.clone(),
        };
        TrialKey::new(start.name.run, path)
    }
}

/// The state of one fence: `Queued → Running → Finished | Gone`, or `Queued → Gone`. A no-op is
/// `NoOp` from the start.
#[derive(Debug)]
pub(crate) enum LeasePhase {
    Queued,
    /// The executor has the trial; its process runs, or waits for CPUs.
    Running {
        /// None until the executor reports the start of the process.
        started_at: Option<WallTime>,
        stopping: Option<StopCause>,
    },
    /// The outcome is kept until the leader has answered it.
    Finished(Box<Outcome>),
    /// A finished no-op; its outcome is rebuilt from this time whenever it is sent.
    NoOp(WallTime),
    /// The trial ended without an outcome and will be returned to the leader.
    Gone {
        started: bool,
    },
    /// This host could not stage the trial, for this reason; it is returned like one that is gone.
    NotStaged(Box<str>),
}

impl LeasePhase {
    pub const DISPATCHED: LeasePhase = LeasePhase::Running {
        started_at: None,
        stopping: None,
    };

    /// Whether only the leader's answer is missing.
    pub fn has_ended(&self) -> bool {
        !matches!(self, LeasePhase::Queued | LeasePhase::Running { .. })
    }

    pub fn as_held(&self) -> LeaseState {
        match self {
            LeasePhase::Queued => LeaseState::Queued,
            LeasePhase::Running { .. } => LeaseState::Running,
            LeasePhase::Finished(_) | LeasePhase::NoOp(_) => LeaseState::Finished,
            LeasePhase::Gone { .. } | LeasePhase::NotStaged(_) => LeaseState::Gone,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Lease {
    /// None for fences that never have a process: no-ops, starts that this worker refused, and
    /// cancels whose start never came.
    pub(crate) trial: Option<TrialKey>,
    pub(crate) tenant: TenantId,
    pub(crate) cpu_millis: u32,
    /// The CPUs that the process has given up while it waits. They are not in `cpu_millis`.
    pub(crate) released_millis: u32,
    /// The CPUs that it has taken back after waiting. They are in neither of the two.
    pub(crate) resumed_millis: u32,
    /// The trial's start has been reported on this stream, and its end has not.
    pub(crate) start_reported: bool,
    /// The executor was asked to run the trial, so the disk may hold records of it.
    pub(crate) is_recorded: bool,
    /// The trial is exclusive, or was adopted from an earlier daemon, whose records do not say.
    pub(crate) may_be_exclusive: bool,
    /// The resident processes and fork servers that may stay after it.
    pub(crate) residents: Vec<ResidentFunction>,
    /// The process that it shares with other leases, if its task has `concurrency`.
    pub(crate) process: Option<Fence>,
    /// The trial is one of the processes of a step with `nodes`.
    pub(crate) is_rank: bool,
    /// The rank was stopped because this worker is leaving.
    pub(crate) is_evicted_rank: bool,
    /// The barrier at which it waits for the other ranks.
    pub(crate) barrier: Option<Box<BarrierNotice>>,
    pub(crate) phase: LeasePhase,
}

impl Lease {
    pub fn new(trial: Option<TrialKey>, cpu_millis: u32, phase: LeasePhase) -> Self {
        Lease {
            trial,
            tenant: TenantId::Unconfined,
            cpu_millis,
            released_millis: 0,
            resumed_millis: 0,
            start_reported: false,
            is_recorded: false,
            may_be_exclusive: false,
            residents: Vec::new(),
            process: None,
            is_rank: false,
            is_evicted_rank: false,
            barrier: None,
            phase,
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.phase, LeasePhase::Running { .. })
    }
}

/// The recorded state of one fence, read when the worker's daemon starts again.
#[derive(Debug)]
pub struct RecoveredLease {
    pub fence: Fence,
    pub tenant: TenantId,
    pub run: RunNo,
    /// The same as [`dagmar_types::lease::TrialName::path`].
    pub path: Arc<str>,
    pub cpu_millis: u32,
    /// See [`StartTrial::sequential_process`].
    pub sequential_process: Option<Fence>,
    pub state: RecoveredState,
}

#[derive(Debug)]
pub enum RecoveredState {
    /// The supervisor is still running the process. It also remembers why it is stopping it: the
    /// daemon that requested the stop may be gone, and such a process yields no outcome.
    Running {
        stopping: Option<StopCause>,
    },
    Finished(Outcome),
    /// A start record without an exit record, and no process.
    Gone {
        started: bool,
    },
}

/// All fences in order, with an index by trial.
#[derive(Debug, Default)]
pub(crate) struct FenceTable {
    leases: SortedMap<Fence, Lease>,
    trials: SortedSet<(TrialKey, Fence)>,
}

impl FenceTable {
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub fn get(&self, fence: Fence) -> Option<&Lease> {
        self.leases.get(&fence)
    }

    pub fn get_mut(&mut self, fence: Fence) -> Option<&mut Lease> {
        self.leases.get_mut(&fence)
    }

    /// Iterates in the order of fences.
    pub fn iter(&self) -> impl Iterator<Item = (Fence, &Lease)> {
        self.leases.iter().map(|(fence, lease)| (*fence, lease))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (Fence, &mut Lease)> {
        self.leases.iter_mut().map(|(fence, lease)| (*fence, lease))
    }

    /// The fences of the trials that have not been dispatched yet, in order.
    pub fn queued(&self) -> Vec<Fence> {
        self.iter()
            .filter(|(_, lease)| matches!(lease.phase, LeasePhase::Queued))
            .map(|(fence, _)| fence)
            .collect()
    }

    /// Adds a fence. Returns false, and changes nothing, if the table has it already.
    pub fn insert(&mut self, fence: Fence, lease: Lease) -> bool {
        let dagmar_types::collections::map::Entry::Vacant(vacant) = self.leases.entry(fence) else {
            return false;
        };
        if let Some(trial) = &lease.trial {
            self.trials.insert((trial.clone(), fence));
        }
        vacant.insert(lease);
        true
    }

    pub fn remove(&mut self, fence: Fence) -> Option<Lease> {
        let mut lease = self.leases.remove(&fence)?;
        if let Some(trial) = lease.trial.take() {
            // Lend the key to the lookup, to avoid cloning it.
            let entry = (trial, fence);
            self.trials.remove(&entry);
            lease.trial = Some(entry.0);
        }
        Some(lease)
    }

    /// All fences of `trial`, in order.
    pub fn fences_of(&self, trial: &TrialKey) -> impl Iterator<Item = Fence> {
        let all = (trial.clone(), Fence(0))..=(trial.clone(), Fence(u64::MAX));
        self.trials.range(all).map(|(_, fence)| *fence)
    }

    /// The fence of `trial` whose process may still run on this host.
    pub fn running_fence(&self, trial: &TrialKey) -> Option<Fence> {
        self.fences_of(trial)
            .find(|fence| self.get(*fence).is_some_and(Lease::is_running))
    }

    pub fn check(&self) {
        for (fence, lease) in &self.leases {
            let listed = lease
                .trial
                .as_ref()
                .map(|trial| self.trials.contains(&(trial.clone(), *fence)));
            assert_ne!(listed, Some(false), "fence {fence} is not under its trial");
            let needs_trial =
                matches!(lease.phase, LeasePhase::Queued | LeasePhase::Running { .. });
            assert!(
                listed.is_some() || !needs_trial,
                "fence {fence} has no trial"
            );
        }

        let with_trial = self
            .leases
            .values()
            .filter(|lease| lease.trial.is_some())
            .count();
        assert_eq!(
            with_trial,
            self.trials.len(),
            "a trial lists a fence that is not held"
        );

        let mut running = SortedSet::new();
        for lease in self.leases.values().filter(|lease| lease.is_running()) {
            assert!(
                running.insert(&lease.trial),
                "two processes of {:?}",
                lease.trial
            );
        }
    }
}
