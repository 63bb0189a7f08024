//! The requests of runs that the leader and the workers have yet to answer.

use dagmar_interpreter::query::DecisionRequest;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::lease::ResidentFunction;

use crate::state::SchedulerState;

impl SchedulerState {
    /// The id of the run, if it still needs the values of its references.
    pub fn run_awaiting_references(&self, run: RunNo) -> Option<RunId> {
        let row = self.runs.get(self.runs.index_of(run)?);
        row.awaits_references().then(|| row.id.clone())
    }

    /// Whether the decision with this request number is still needed.
    pub fn awaits_decision(&self, run: RunNo, node: u32, ticket: u64) -> bool {
        let Some(run_index) = self.runs.index_of(run) else {
            return false;
        };
        let row = self.runs.get(run_index);
        row.deciding.contains(&node) && row.nodes.get(node).decision_ticket() == ticket
    }

    /// The decision request of the node at this row; None if it is no longer pending.
    pub fn decision_request(&self, run: RunNo, node: u32) -> Option<DecisionRequest> {
        self.runs
            .get(self.runs.index_of(run)?)
            .decision_request(node)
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
