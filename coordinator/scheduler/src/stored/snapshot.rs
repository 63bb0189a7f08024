//! Freezing the scheduler for a snapshot, writing it, and restoring it.
//!
//! `freeze` takes a copy that shares its memory with the original, so that `apply` can continue
//! while the copy is written. Indexes are not stored, but rebuilt from the rows.

use std::collections::VecDeque;

use dagmar_interpreter::stored::{pack_graphs, unpack_graphs};
use dagmar_state_types::cow_table::Freeze;
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;

use crate::run_table::archived::RecentArchives;
use crate::run_table::{RunLocation, RunTable};
use crate::state::SchedulerState;
use crate::state::census::Census;

/// A copy of runs with more leases than this shares the pages of all leases. For a few leases that
/// would cost more than copying them, because the next write to each page has to copy the page.
const COPIED_LEASES_MAX: u32 = 1_024;

impl SchedulerState {
    /// Freezes the state at the cost of one pointer per page, without blocking the live state.
    pub fn freeze(&mut self) -> SchedulerState {
        // The indexes are left out, because a snapshot does not store them.
        let runs = RunTable {
            rows: self.runs.rows.freeze(),
            free: self.runs.free.clone(),
            archived: self.runs.archived.freeze(RecentArchives::freeze),
            ..RunTable::default()
        };
        SchedulerState {
            ruleset: self.ruleset.clone(),
            cluster: self.cluster,
            time: self.time,
            last_applied: self.last_applied,
            leader_epoch: self.leader_epoch,
            last_run: self.last_run,
            ready_sequence: self.ready_sequence,
            is_in_maintenance: self.is_in_maintenance,
            namespaces: self.namespaces.clone(),
            runs,
            workers: self.workers.freeze(),
            leases: self.leases.freeze(),
            lost_processes: self.lost_processes.clone(),
            timers: self.timers.freeze(),
            staging: self.staging.freeze(|staging| staging.freeze()),
            next_expiry: self.next_expiry.clone(),
            validating: self.validating.clone(),
            placer: self.placer.freeze(),
            external_footprints: PerNamespace::default(),
            events: VecDeque::new(),
            file_holders: self.file_holders.clone(),
            run_queue: self.run_queue.clone(),
            touched: Vec::new(),
            census: Census::default(),
        }
    }

    /// Copies some live runs, with the workers and leases that their records mention, to be read on
    /// another thread. Unlike [`SchedulerState::freeze`], this costs nothing for other runs. A run
    /// that is not live is left out. The copy is incomplete, so it must never apply an entry. Its
    /// leases can only be looked up by the fences of its steps, because their `run_index` refers to
    /// the original.
    pub fn clone_runs(&mut self, namespace: &Namespace, runs: &[RunId]) -> SchedulerState {
        let mut copy = SchedulerState {
            ruleset: self.ruleset.clone(),
            cluster: self.cluster,
            time: self.time,
            last_applied: self.last_applied,
            leader_epoch: self.leader_epoch,
            workers: self.workers.freeze(),
            ..SchedulerState::default()
        };
        // Who may approve a step depends on whether its run is local.
        copy.placer.pools.are_external = self.is_local();
        let mut lease_count = 0;
        for run in runs {
            let Some(&RunLocation::Live(run_index)) = self.runs.by_id[namespace].get(run) else {
                continue;
            };
            // This bypasses `RunTable::get_mut`, because sharing its pages does not change the run.
            let Some(row) = self.runs.rows.get_mut(run_index).as_deref_mut() else {
                continue;
            };
            row.freeze();
            copy.runs.add(row.clone());
            lease_count += row.leases;
            if lease_count <= COPIED_LEASES_MAX {
                let leases = self
                    .leases
                    .of_run(run_index)
                    .filter(|(_, lease)| lease.is_live || row.gangs.contains_key(&lease.node));
                for (fence, lease) in leases {
                    copy.leases.load(fence, lease.clone());
                }
            }
        }
        if lease_count > COPIED_LEASES_MAX {
            copy.leases = self.leases.freeze();
        }
        copy
    }

    /// Checks what rebuilding the indexes relies on. It would panic otherwise.
    fn check_rows(&self) -> Result<(), &'static str> {
        if !self.has_valid_classes() {
            return Err("a reference to an undefined scheduling class");
        }
        for run in self.runs.rows.iter().flatten() {
            let mut heads = run.queues.iter().filter_map(|queue| queue.first_row());
            if heads.any(|row| row as usize >= run.nodes.len()) {
                return Err("a queue whose first node is missing");
            }
        }
        for (_, lease) in self.leases.iter() {
            let is_in_process = lease.is_live && lease.process.is_some();
            if is_in_process && self.workers.find(lease.worker).is_none() {
                return Err("a process whose worker is missing");
            }
        }
        for worker in self.workers.values() {
            if worker.charged > worker.leases {
                return Err("a worker that is charged for more leases than it has");
            }
        }
        Ok(())
    }

    fn has_valid_classes(&self) -> bool {
        let queues = self
            .runs
            .rows
            .iter()
            .flatten()
            .flat_map(|run| run.queues.iter());
        let leases = self.leases.iter().map(|(_, lease)| lease.class);
        let claims = self.placer.claims.iter().map(|claim| claim.class);
        let reserved = self
            .placer
            .accounts
            .values()
            .filter_map(|account| account.quota_reserved_for);
        let reservations = self
            .workers
            .values()
            .flat_map(|worker| worker.reserved_for.values());
        let mut classes = queues
            .map(|queue| queue.class)
            .chain(leases)
            .chain(claims)
            .chain(
                self.placer
                    .gang_reservations
                    .values()
                    .map(|gang| gang.class),
            )
            .chain(self.placer.classes_to_fill.iter().copied())
            .chain(reservations.map(|reservation| reservation.class))
            .chain(reserved);
        classes.all(|class| (class.0 as usize) < self.placer.classes.len())
    }

    /// Rebuilds everything that is derived from the stored rows.
    fn rebuild_indexes(&mut self) {
        self.runs.rebuild_indexes();
        self.runs.quotas = self.runs.count_quotas();
        self.runs.changed_quotas = self.runs.quotas.keys().cloned().collect();
        for number in self.workers.all_numbers() {
            let worker = self.workers.get_mut(number);
            worker.recount(&self.leases, &self.placer.classes);
        }
        self.reindex_changed_workers();

        self.census.queues = self.count_queues();
        self.timers.rebuild_indexes();
        for (namespace, staging) in self.staging.iter_mut() {
            staging.rebuild_assemblers();
            if staging.has_pending_validation() {
                self.validating.insert(namespace.clone());
            }
        }

        self.rebuild_placement();
    }
}

impl Pack for SchedulerState {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.cluster.pack(writer);
        self.time.pack(writer);
        self.last_applied.pack(writer);
        self.leader_epoch.pack(writer);
        self.last_run.pack(writer);
        self.ready_sequence.pack(writer);
        self.namespaces.pack(writer);
        // Graphs come before the runs, which share them and refer to them by digest.
        pack_graphs(self.runs.rows.iter().flatten().map(Box::as_ref), writer);
        self.runs.rows.pack(writer);
        self.runs.free.pack(writer);
        self.runs.archived.pack(writer);
        self.workers.pack(writer);
        self.leases.pack(writer);
        self.timers.pack(writer);
        self.staging.pack(writer);
        self.placer.pack(writer);
        self.run_queue.pack(writer);
        self.ruleset.pack(writer);
        self.file_holders.pack(writer);
        self.lost_processes.pack(writer);
        self.is_in_maintenance.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut state = SchedulerState {
            cluster: Pack::unpack(reader)?,
            time: Pack::unpack(reader)?,
            last_applied: Pack::unpack(reader)?,
            leader_epoch: Pack::unpack(reader)?,
            last_run: Pack::unpack(reader)?,
            ready_sequence: Pack::unpack(reader)?,
            namespaces: Pack::unpack(reader)?,
            ..SchedulerState::default()
        };

        unpack_graphs(reader)?;
        state.runs.rows = Pack::unpack(reader)?;
        state.runs.free = Pack::unpack(reader)?;
        state.runs.archived = Pack::unpack(reader)?;
        state.workers = Pack::unpack(reader)?;
        state.leases = Pack::unpack(reader)?;
        state.timers = Pack::unpack(reader)?;
        state.staging = Pack::unpack(reader)?;
        state.placer = Pack::unpack(reader)?;
        state.run_queue = Pack::unpack(reader)?;
        state.ruleset = Pack::unpack(reader)?;
        state.file_holders = Pack::unpack(reader)?;
        state.lost_processes = Pack::unpack(reader)?;
        state.is_in_maintenance = Pack::unpack(reader)?;

        state.check_rows().map_err(RestoreError::Malformed)?;
        state.rebuild_indexes();
        Ok(state)
    }
}
