//! What the scheduler does to a run as a whole: it creates, admits, pauses and stops it.
//!
//! What happens to its steps is in [`rules`](crate::rules).

use std::sync::Arc;

use dagmar_run_log::{NodeCounts, RunStatus};
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_types::context::RunContext;
use dagmar_types::ids::{LogIndex, RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::{FileEntry, Scope};
use dagmar_types::time::LogTime;
use dagmar_types::value::Value;

use super::budget::NamespaceUsage;
use super::footprint;
use super::graph::SharedGraph;
use super::imported::ImportedSteps;
use super::node::NONE;
use super::ready_queues::ReadyQueues;
use super::run::{AgendaItem, RunQuotaStatus, RunRow, StopReason, StoredContext};
use super::timer::{TimerEvent, Timers};
use crate::retry::KeptResults;

impl RunRow {
    /// A run that is submitted in `entry`. Call [`Self::with_inputs`] next.
    pub fn new(
        number: RunNo,
        namespace: Namespace,
        id: RunId,
        tag: Arc<str>,
        graph: Arc<SharedGraph>,
        context: StoredContext,
        entry: EntryContext,
    ) -> Self {
        let counts = NodeCounts {
            waiting: graph.step_counts[0],
            ..NodeCounts::default()
        };
        RunRow {
            number,
            id,
            tag,
            graph,
            queues: ReadyQueues::default(),
            queue_of: Arc::default(),
            initial_scope: Arc::default(),
            context,
            namespace,
            status: RunStatus::Running,
            stop: None,
            submitted: entry.wall,
            ended: None,
            generation: 0,
            imported: None,
            first_index: entry.index,
            last_index: LogIndex::default(),
            counts,
            leases: 0,
            time_limit_timer: NONE,
            nodes: Default::default(),
            frames: Default::default(),
            trials: Default::default(),
            groups: Default::default(),
            deciding: Default::default(),
            awaiting_content: Default::default(),
            streams: Default::default(),
            awaiting_approval: Default::default(),
            waits: Default::default(),
            approvals: Default::default(),
            wait_ends: Default::default(),
            child_results: Default::default(),
            lists: Default::default(),
            decision_errors: Default::default(),
            finalizer_timers: Default::default(),
            is_force_cancelled: false,
            paused_by: None,
            retried_by: Default::default(),
            memory_increases: Default::default(),
            avoidances: Default::default(),
            gangs: Default::default(),
            resident_workers: Default::default(),
            ended_nodes: Default::default(),
            open_frames: Default::default(),
            free_frames: Default::default(),
            agenda: Vec::new(),
            awaits_admission: false,
            quota_status: RunQuotaStatus::Uncounted,
            is_queued: false,
            is_touched: false,
            footprint: 0,
            open_steps: 0,
            accepted_requests: Default::default(),
            refused_steps: Default::default(),
            has_lost_submitter: false,
            throttled_maps: Default::default(),
            last_resumed_map: 0,
            is_abandoned: false,
        }
    }

    /// Gives a new run its parameters and the steps of earlier generations, and charges it for all
    /// that was submitted.
    pub fn with_inputs(
        mut self,
        parameters: &[(Arc<str>, Value)],
        generation: u32,
        imported: Option<ImportedSteps>,
    ) -> Self {
        self.footprint = footprint::RUN
            + self.graph.footprint
            + self.tag.len() as u64
            + self.context.footprint()
            + imported.as_ref().map_or(0, ImportedSteps::footprint);
        let mut scope = Scope::default();
        for (name, value) in parameters {
            self.footprint += footprint::of_value(name, value);
            scope.overlay = scope.overlay.with(name, 0, value.clone());
        }
        for (artifact, rank) in self.context.fields.initial_artifacts().into_iter().zip(0..) {
            let file = FileEntry::artifact(artifact);
            self.footprint += footprint::ENTRY + footprint::of_file(&file);
            scope.overlay = scope.overlay.with_entry(file.into(), rank);
        }
        self.initial_scope = Arc::new(scope);
        self.generation = generation;
        self.imported = imported.map(Arc::new);
        self
    }

    /// The same run before its first step, with the results that it keeps.
    pub fn restarted(&self, kept: KeptResults, entry: EntryContext) -> RunRow {
        let mut parameters = Vec::new();
        self.initial_scope
            .overlay
            .for_each_value(&mut |name, _, value| {
                parameters.push((name.clone(), value.clone()));
            });
        let fresh = RunRow::new(
            self.number,
            self.namespace.clone(),
            self.id.clone(),
            self.tag.clone(),
            self.graph.clone(),
            self.context.clone(),
            entry,
        );
        let mut run = RunRow {
            initial_scope: self.initial_scope.clone(),
            stop: self.stop.clone(),
            submitted: self.submitted,
            first_index: self.first_index,
            time_limit_timer: self.time_limit_timer,
            is_force_cancelled: self.is_force_cancelled,
            paused_by: self.paused_by.clone(),
            retried_by: self.retried_by.clone(),
            quota_status: self.quota_status,
            is_queued: self.is_queued,
            is_touched: self.is_touched,
            ..fresh.with_inputs(&parameters, self.generation, Some(kept.steps))
        };
        let class_of_queue = |queue: &u32| self.queues[*queue as usize].class;
        run.add_queues(&Vec::from_iter(self.queue_of.iter().map(class_of_queue)));

        // Without these entries, an approval that was refused would be requested again.
        for path in kept.failed_waits {
            run.wait_ends.insert(path, entry.wall);
        }
        run.footprint += footprint::ENTRY * run.wait_ends.len() as u64;
        run
    }

    /// Keeps the run from working on its agenda, until it is started.
    pub fn await_admission(&mut self) {
        self.awaits_admission = true;
    }

    pub fn set_quota_status(&mut self, status: RunQuotaStatus) {
        self.quota_status = status;
    }

    /// Lets the run work on its agenda. Its time limit counts from `now`.
    pub fn start(&mut self, now: LogTime, timers: &mut Timers) {
        self.awaits_admission = false;
        if let Some(limit) = self.graph.graph.time_limit
            && self.is_live()
        {
            let event = TimerEvent::RunTimeLimit { run: self.number };
            self.time_limit_timer = timers.set(now + limit, event);
        }
    }

    /// Returns whether the run has work, and is not yet among those that take turns. It counts as
    /// one of them from now on.
    #[inline]
    pub fn join_run_queue(&mut self) -> bool {
        let joins = !self.is_queued && !self.awaits_admission && !self.agenda.is_empty();
        self.is_queued |= joins;
        joins
    }

    #[inline]
    pub fn leave_run_queue(&mut self) {
        self.is_queued = false;
    }

    /// Lists the run, once, among those whose queues or leases have changed in this entry.
    #[inline]
    pub fn touch(&mut self, run_index: u32, touched: &mut Vec<u32>) {
        if !self.is_touched {
            self.is_touched = true;
            touched.push(run_index);
        }
    }

    /// The scheduler has seen the changes since the run was touched.
    #[inline]
    pub fn on_reviewed(&mut self) {
        self.is_touched = false;
    }

    /// Pauses the run in the name of the user `by`, or resumes it if `by` is `None`.
    pub fn on_pause_request(&mut self, by: Option<String>) {
        self.paused_by = by.map(Arc::from);
    }

    pub fn on_submitter_lost(&mut self) {
        self.has_lost_submitter = true;
    }

    pub fn on_time_limit_fired(&mut self) {
        self.time_limit_timer = NONE;
    }

    /// Queues a sweep, which ends waiting nodes and cancels running ones.
    pub fn request_stop(&mut self, reason: StopReason) {
        self.stop = Some(reason);
        // Admit a queued run, because it can end only by working on its agenda.
        self.awaits_admission = false;
        self.agenda.push(AgendaItem::Sweep { row: 0 });
    }

    /// Also ends the finalizers and cleanups, which survive the first stop. Returns false if there
    /// are none left to end.
    pub fn force_cancel(&mut self) -> bool {
        if !self.has_work_after_cancel() || self.is_force_cancelled {
            return false;
        }
        self.is_force_cancelled = true;
        self.agenda.push(AgendaItem::Sweep { row: 0 });
        true
    }

    /// Takes the status with which the run has ended after the backup that this state comes from.
    pub fn adopt_final_status(&mut self, status: RunStatus) {
        self.status = status;
    }

    /// Makes a retry that has not started run all of its steps again. Fails with the path of a step
    /// that must not run twice.
    pub fn discard_kept_steps(
        &mut self,
        usage: &mut PerNamespace<NamespaceUsage>,
    ) -> Result<(), Arc<str>> {
        let Some(imported) = &self.imported else {
            return Ok(());
        };
        if let Some(path) = imported.first_non_idempotent_result(&self.graph.graph) {
            return Err(path);
        }
        let attempts = imported.without_results();
        self.grow(
            attempts.footprint().saturating_sub(imported.footprint()),
            usage,
        );
        self.imported = Some(Arc::new(attempts));
        Ok(())
    }

    /// Replaces the context, and charges the run for what that adds.
    pub fn replace_context(
        &mut self,
        fields: RunContext,
        usage: &mut PerNamespace<NamespaceUsage>,
    ) {
        let context = StoredContext {
            encoded: Arc::from(&*fields.to_bytes()),
            fields: Arc::new(fields),
        };
        self.grow(
            context.footprint().saturating_sub(self.context.footprint()),
            usage,
        );
        self.context = context;
    }

    fn grow(&mut self, bytes: u64, usage: &mut PerNamespace<NamespaceUsage>) {
        usage[&self.namespace].remove(self);
        self.footprint += bytes;
        usage[&self.namespace].add(self);
    }
}
