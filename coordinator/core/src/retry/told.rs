//! The plan as it is told to people: for each task, whether it runs, and why.

use std::collections::BTreeMap;

use dagmar_common::record::again::StepPlan;
use dagmar_common::record::compare::general;
use dagmar_common::record::{NodeRecord, NodeStatus};

use super::changes::Changes;

const OTHER_ITEM: &str = "its item is new";

/// The steps of the earlier run that were read so far, by path without numbers of frames.
#[derive(Debug, Default)]
pub struct Told {
    steps: BTreeMap<String, Count>,
}

#[derive(Debug, Default)]
struct Count {
    kept: u64,
    again: u64,
    /// Why the first of them runs again.
    reason: &'static str,
}

impl Told {
    pub fn push(&mut self, node: &NodeRecord, runs_again: bool, changes: &Changes) {
        let count = self.steps.entry(general(&node.path)).or_default();
        let reason = match node.status {
            _ if changes.has_other_item(&node.path) => OTHER_ITEM,
            NodeStatus::Succeeded if !runs_again => {
                count.kept += 1;
                return;
            }
            NodeStatus::Succeeded => "a step before it runs again",
            NodeStatus::Failed => "it failed",
            NodeStatus::Cancelled if node.attempts.is_empty() => "the earlier run did not reach it",
            NodeStatus::Cancelled => "it was cancelled",
            _ => "it was skipped",
        };
        count.again += 1;
        if count.reason.is_empty() {
            count.reason = reason;
        }
    }

    pub fn of(&self, changes: &Changes) -> Vec<StepPlan> {
        let plan = |path: &String| {
            let nothing = Count::default();
            let Count { kept, again, reason } = self.steps.get(path).unwrap_or(&nothing);
            let growth = changes.list_around(path).map_or(0, |(_, edit)| edit.growth);
            let (kept, again) = (*kept, again.saturating_add_signed(growth));
            let reason = if reason.is_empty() { OTHER_ITEM } else { reason };
            let mut reasons = changes.why(path);
            if reasons.is_empty() && kept == 0 && again == 0 {
                reasons.push("the earlier run did not reach it".to_owned());
            } else if reasons.is_empty() && again > 0 {
                reasons.push(reason.to_owned());
            }
            StepPlan { path: path.clone(), kept, again, reasons }
        };
        changes.tasks.iter().map(plan).collect()
    }
}
