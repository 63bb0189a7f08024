//! Connects the scheduler of a local run to the detection of deadlocks between runs (`wait_graph`).
//!
//! A step whose process waits for other steps keeps its pool slot and GPUs.
//! [`SchedulerState::local_waits`] describes this run's waiting steps, and `on_other_runs_observed`
//! applies the `WaitVerdict` that was computed from the reports of all runs on the host.
//!
//! A local trial normally gets its lease, and then waits on the worker for the locks and GPUs of
//! other runs. Meanwhile it occupies CPUs, and perhaps a GPU. If the holder of the lock is a
//! waiting step, its calls may need exactly those resources. We therefore take such a lease back,
//! and keep the trial in its ready queue.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{GPUS, WHOLE_GPU, amount_of};
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::step_path::format_step_reference;

use super::SchedulingClass;
use super::blockages::deadlock_reason;
use super::deadlocks::{QueueId, Waiter, idle_among};
use super::wait_graph::{StepNeed, WaitVerdict, WaitingStep};
use crate::state::SchedulerState;

/// The resources for which a local run competes with other runs, and its steps that hold them.
#[derive(Default)]
pub struct LocalWaits {
    /// The pools, mutexes and GPUs that any of its steps need.
    pub needs: SortedSet<StepNeed>,
    /// Empty unless a waiting step holds one of those.
    pub steps: Vec<WaitingStep>,
    /// [`WaitVerdict::kept`] of the latest verdict.
    pub kept: SortedMap<StepNeed, Vec<String>>,
    /// Whether that verdict has to be repeated, because the worker could not return a lease yet.
    pub has_leases_to_recall: bool,
}

impl SchedulingClass {
    /// Returns the requirements of this class that other local runs compete for.
    fn shared_needs(&self) -> Vec<StepNeed> {
        let mut needs = Vec::from_iter(self.pool.clone().map(StepNeed::Pool));
        let gpus = self.placement.whole_amount(GPUS);
        if gpus > 0 {
            needs.push(StepNeed::Gpus {
                millis: self.placement.gpu_share().unwrap_or(WHOLE_GPU),
                count: gpus.saturating_mul(self.placement.rank_count().into()),
            });
        }
        needs
    }
}

impl SchedulerState {
    pub fn local_waits(&self) -> LocalWaits {
        if !self.is_local() {
            return LocalWaits::default();
        }
        let classes = self.placer.classes.iter();
        LocalWaits {
            needs: classes.flat_map(SchedulingClass::shared_needs).collect(),
            steps: self.steps_to_report(),
            kept: self.placer.pools.kept_by_other_runs.clone(),
            has_leases_to_recall: !self.leases_blocked_by_other_runs().is_empty(),
        }
    }

    /// Describes all waiting steps, or none if they hold nothing that other runs could need.
    fn steps_to_report(&self) -> Vec<WaitingStep> {
        let leases = self
            .placer
            .waiting_leases
            .iter()
            .filter_map(|fence| Some((*fence, self.leases.live(*fence)?)));
        let holds_shared_resource = leases.clone().any(|(_, lease)| {
            let class = &self.placer.classes[lease.class];
            !class.shared_needs().is_empty()
        });
        if !holds_shared_resource {
            return Vec::new();
        }

        let waiters = self.list_waiters();
        let idle = idle_among(&waiters);
        let mut steps = Vec::new();
        for (fence, lease) in leases {
            let mut step = self.describe_holder(fence, lease);
            if idle.contains(&fence) {
                let waiter = &waiters[&fence];
                if waiter.waiting.iter().all(|inner| idle.contains(inner)) {
                    self.describe_work(waiter, lease.worker, &mut step);
                }
            }
            steps.push(step);
        }
        steps
    }

    fn describe_holder(&self, fence: Fence, lease: &LeaseRow) -> WaitingStep {
        let LeaseRow {
            run_index, class, ..
        } = *lease;
        let run = self.runs.get(run_index);
        WaitingStep {
            name: format_step_reference(&run.id, &run.path(lease.node)),
            fence,
            is_producer: run.produces_items(lease.node),
            holds: self.needs_in(QueueId { run_index, class }, lease.worker),
            ..WaitingStep::default()
        }
    }

    /// Adds to `step` the requirements of its calls or consumers that are ready to start.
    fn describe_work(&self, waiter: &Waiter, worker: WorkerNo, step: &mut WaitingStep) {
        for (queue, rows) in &waiter.ready {
            step.work.push(self.needs_in(*queue, worker));
            let nodes = &self.runs.get(queue.run_index).nodes;
            for row in rows {
                step.work_version = step.work_version.max(nodes.get(*row).ready_sequence());
            }
        }
    }

    /// Returns the resources that a step of this queue needs to start, and holds while it waits.
    fn needs_in(&self, id: QueueId, worker: WorkerNo) -> Vec<StepNeed> {
        let class = &self.placer.classes[id.class];
        let mut needs = class.shared_needs();
        for (name, amount) in class.placement.whole_amounts() {
            if name != GPUS {
                needs.push(StepNeed::WithinRun {
                    name: name.to_owned(),
                    amount,
                    total: amount_of(&self.workers.get(worker).resources, name),
                });
            }
        }

        let index = class.queue_in(id.run_index);
        let queue = &self.runs.get(id.run_index).queues[index];
        if queue.is_held {
            needs.push(StepNeed::WithinRun {
                name: format!("a place among the waiting steps of queue {index}"),
                amount: 1,
                total: queue.waiting_leases.into(),
            });
        }
        needs
    }

    /// Finds a resource that the class cannot get because waiting steps of other runs hold it.
    /// Returns it with the names of some holders.
    pub(crate) fn kept_by_other_runs(&self, class: ClassNo) -> Option<(&StepNeed, &Vec<String>)> {
        let mut kept = self.placer.pools.kept_by_other_runs.iter();
        kept.find(|(need, _)| self.placer.classes[class].shared_needs().contains(need))
    }

    fn leases_blocked_by_other_runs(&self) -> Vec<Fence> {
        if self.placer.pools.kept_by_other_runs.is_empty() {
            return Vec::new();
        }
        let is_blocked =
            |lease: &LeaseRow| !lease.is_waiting && self.kept_by_other_runs(lease.class).is_some();
        let workers = self.workers.all_numbers().into_iter();
        workers
            .flat_map(|worker| self.leases_of(worker))
            .filter(|fence| self.leases.live(*fence).is_some_and(is_blocked))
            .collect()
    }

    pub fn on_other_runs_observed(
        &mut self,
        entry: EntryContext,
        verdict: WaitVerdict,
        out: &mut ApplyOutput,
    ) -> Reply {
        if self.placer.pools.kept_by_other_runs != verdict.kept {
            self.placer.pools.kept_by_other_runs = verdict.kept;
            let waiting: Vec<ClassNo> = self.placer.waiting_classes().collect();
            self.placer.changed_classes.extend(waiting);
        }
        for fence in self.leases_blocked_by_other_runs() {
            self.recall_lease(fence, out);
        }
        if let Some(fence) = verdict.victim {
            self.break_deadlock_at(fence, entry, out);
        }
        Reply::Done
    }

    /// Resolves a deadlock at the waiting step with this lease. The producer of a stream stops
    /// waiting for its consumers. For a function, the calls that other runs block fail.
    fn break_deadlock_at(&mut self, fence: Fence, entry: EntryContext, out: &mut ApplyOutput) {
        let Some(waiter) = self.waiter(fence) else {
            return;
        };
        if waiter.is_producer {
            return self.let_producer_continue(fence, entry, out);
        }
        for (queue, rows) in &waiter.ready {
            if let Some((need, holders)) = self.kept_by_other_runs(queue.class) {
                let reason = deadlock_reason(&need.to_string(), holders);
                self.fail_blocked(queue.run_index, rows, &reason, entry, out);
            }
        }
    }
}
