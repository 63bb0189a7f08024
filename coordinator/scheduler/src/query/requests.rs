//! The requests of runs that the leader and the workers have yet to answer.

use dagmar_interpreter::query::DecisionRequest;
use dagmar_types::ids::{Fence, RunId, RunNo, WorkerNo};
use dagmar_types::lease::{ResidentFunction, StepProgress};

use crate::state::SchedulerState;

impl SchedulerState {
    /// The id of the run, if it still needs the values of its references.
    pub fn run_awaiting_references(&self, run: RunNo) -> Option<RunId> {
        let row = self.runs.get(self.runs.index_of(run)?);
        row.awaits_references().then(|| row.id.clone())
    }

    /// Whether the decision with this request number is still needed.
    pub fn awaits_decision(&self, run: RunNo, node: u32, ticket: u64) -> bool {
        let run_index = self.runs.index_of(run);
        run_index.is_some_and(|run_index| self.runs.get(run_index).awaits_decision(node, ticket))
    }

    /// The decision request of the node at this row; None if it is no longer pending.
    pub fn decision_request(&self, run: RunNo, node: u32) -> Option<DecisionRequest> {
        self.runs
            .get(self.runs.index_of(run)?)
            .decision_request(node)
    }

    /// The progress of the trial with the lease `fence`; None unless `worker` holds that lease.
    pub fn step_progress(
        &self,
        worker: WorkerNo,
        fence: Fence,
        from_delivery: u64,
        max_bytes: usize,
    ) -> Option<StepProgress> {
        let lease = self.own_lease(worker, fence)?;
        let run = self.runs.get(lease.run_index);
        Some(run.progress_of_requests(fence, lease, from_delivery, max_bytes))
    }

    /// Whether a step that has not ended may call the function, however long it still has to wait.
    /// Only open frames are examined, so the number of items in a map does not matter.
    pub fn may_call(&self, function: &ResidentFunction) -> bool {
        let run = self
            .runs
            .index_of(function.run)
            .map(|run_index| self.runs.get(run_index));
        let path = function.path.as_deref();
        run.is_some_and(|run| run.is_live() && path.is_none_or(|path| run.may_call(path)))
    }
}
