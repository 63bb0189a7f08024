//! The state of the scheduler, and its table of workers.
//!
//! Tables refer to each other by row number. Derived fields can be rebuilt from the rows.

pub(crate) mod census;
pub(crate) mod gpu_shares;
pub(crate) mod worker;
pub(crate) mod worker_table;

use std::collections::VecDeque;

use census::Census;
use dagmar_interpreter::state::lease::Leases;
use dagmar_interpreter::state::lost_process::LostProcesses;
use dagmar_interpreter::state::staging::Staging;
use dagmar_interpreter::state::timer::Timers;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_state_types::effect::mix_hash;
use dagmar_state_types::per_namespace::{PerNamespace, TrackedPerNamespace};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{ClusterId, LogIndex, RunNo, WorkerId, WorkerNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::LogTime;
use worker::LeaderEpoch;
use worker_table::Workers;

use crate::event::SchedulerEvent;
use crate::namespaces::NamespaceTable;
use crate::placement::Placer;
use crate::placement::locality::FileHolders;
use crate::run_table::RunTable;

/// All runs, workers and leases. Once the state has a log, only its entries change it.
#[derive(Debug, Default)]
pub struct SchedulerState {
    /// The rules that the last leader wrote into the log.
    pub ruleset: Ruleset,
    /// Zero unless the state was restored from another cluster's backup.
    pub(crate) cluster: ClusterId,
    pub(crate) time: LogTime,
    pub(crate) last_applied: LogIndex,
    pub leader_epoch: LeaderEpoch,
    pub last_run: RunNo,
    /// Numbers nodes in the order in which they become ready.
    pub(crate) ready_sequence: u64,
    pub(crate) is_in_maintenance: bool,
    pub(crate) namespaces: NamespaceTable,
    pub runs: RunTable,
    pub workers: Workers,
    pub leases: Leases,
    pub(crate) lost_processes: LostProcesses,
    pub timers: Timers,
    pub staging: TrackedPerNamespace<Staging>,
    /// Derived: when the next staged payload of each namespace expires.
    pub(crate) next_expiry: Deadlines<Namespace, LogTime>,
    /// Derived: the namespaces with a staged graph that is still being checked.
    pub(crate) validating: SortedSet<Namespace>,
    pub placer: Placer,
    /// Derived: the memory that others keep for each namespace, which counts towards its limit.
    pub(crate) external_footprints: PerNamespace<u64>,
    /// Events that nobody has taken yet; empty between entries.
    pub(crate) events: VecDeque<SchedulerEvent>,
    /// The workers that have local copies of large files.
    pub(crate) file_holders: FileHolders,
    /// The indexes of the runs with an agenda (pending work); the next turn belongs to the first.
    pub run_queue: VecDeque<u32>,
    /// Runs whose queues or leases changed in this entry; empty between entries.
    pub(crate) touched: Vec<u32>,
    /// Derived: counts for monitoring and the API. Copies of the state leave it empty.
    pub(crate) census: Census,
}

impl SchedulerState {
    /// The id under which this cluster knows a worker. A restored cluster trusts no worker of the
    /// old one, so each gets a new id. The lower half of the id is unchanged.
    pub fn scoped_worker_id(&self, worker: WorkerId) -> WorkerId {
        // XOR is its own inverse, so the same call also recovers the worker's own id.
        let upper_half_of_cluster = self.cluster.0 >> 64 << 64;
        WorkerId(worker.0 ^ upper_half_of_cluster)
    }

    /// Whether this state belongs to a local run in a project directory, rather than to a cluster.
    ///
    /// No field records that, so it is inferred from who enforces pool limits. In a cluster,
    /// the scheduler does. Local runs have separate states, so their workers use shared locks.
    pub(crate) fn is_local(&self) -> bool {
        self.placer.pools.are_external
    }

    /// Whether new runs are refused.
    pub fn is_in_maintenance(&self) -> bool {
        self.is_in_maintenance
    }

    pub fn log_time(&self) -> LogTime {
        self.time
    }

    /// The level of the rules that the last leader wrote into the log.
    pub fn level(&self) -> u32 {
        self.ruleset.level
    }

    /// Mixes the counters of this state into a hash that replicas compare.
    pub fn hash_into(&self, hash: u64) -> u64 {
        [self.time.0, self.last_run.0, self.ready_sequence]
            .into_iter()
            .fold(hash, mix_hash)
    }

    /// The index of the last applied entry.
    pub fn last_applied(&self) -> LogIndex {
        self.last_applied
    }

    /// The next deadline in log time. This includes the time at which a disconnected worker may be
    /// declared lost, although the leader decides that, not a timer.
    pub fn next_deadline(&self) -> Option<LogTime> {
        // A loss that is overdue waits for the leader's decision, and needs no entry until then.
        let after_now = LogTime(self.time.0.saturating_add(1));
        let next_loss = self
            .workers
            .loss_times
            .earliest_from(after_now, WorkerNo(0));

        let placer = &self.placer;
        let deadlines = [
            next_loss,
            self.lost_processes.unknown_until,
            self.timers.earliest(),
            placer.recheck_at,
            placer.pools.next_release(),
            placer.pools.next_leases.earliest(),
            placer.pools.next_starts.earliest(),
            placer.deadlock_check.deadline(self.time),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Whether work is left that needs no further command: `Continue` gives it a turn.
    pub fn has_agenda(&self) -> bool {
        !self.run_queue.is_empty() || self.placer.is_unfinished || !self.validating.is_empty()
    }

    /// Whether trials are leased, whose outcomes should not wait for the agenda of other runs.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    pub fn namespaces(&self) -> &NamespaceTable {
        &self.namespaces
    }

    /// The number of a worker, even of one that has been removed.
    pub fn worker_no(&self, worker: WorkerId) -> Option<WorkerNo> {
        self.workers.number(worker)
    }
}
