//! What happens to a step that adds work to its run (`owner`).
//!
//! A request that cannot be granted fails the owner for good. Its process could not continue
//! without the work, and a further attempt would ask for the same.

use std::sync::Arc;

use dagmar_run_log::NodeStatus;
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::Fence;

use crate::rules::RunTurn;
use crate::state::node::EndReason;

impl RunTurn<'_> {
    /// Makes the leader tell the step at `owner` how far its requests and their work have come.
    pub fn report_progress(&mut self, owner: u32) {
        let fence = Fence(self.run.nodes.get(owner).fence);
        let Some(lease) = self.leases.get(fence) else {
            return;
        };
        let effect = Effect::Progress {
            worker: lease.worker,
            fence,
        };
        if self.out.effects.last() != Some(&effect) {
            self.out.effects.push(effect);
        }
    }

    /// Fails the task at `owner`, which must have started, with this reason.
    pub fn fail_owner(&mut self, owner: u32, reason: impl Into<Arc<str>>) {
        let status = self.run.nodes.get(owner).status;
        if status.has_ended() || self.run.refused_steps.contains(&owner) {
            return;
        }

        self.record_reason(owner, reason.into());
        if status == NodeStatus::Leased {
            // The step fails when its process has ended, so that its output is on record, and its
            // failure handler does not run beside it.
            self.run.refused_steps.insert(owner);
            self.cancel_trial(owner);
        } else {
            self.end_waiting(owner, NodeStatus::Failed, EndReason::RequestRefused);
        }
    }
}
