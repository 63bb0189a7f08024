//! Tells the user at the end of a run which steps continued from a checkpoint, and how to run them
//! from scratch.
//!
//! The caller passes each entry of the run log to `push`, and then prints `lines`.

use dagmar_run_log::{NodeStatus, RunLogEntry};
use dagmar_types::error::shell_quote;
use dagmar_types::ids::RunId;

use super::text::step_name;

/// Steps that are listed; `dagmar show` has the others.
const STEPS_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct RestoredSteps {
    names: Vec<String>,
    omitted: usize,
    /// Whether the first step in `names` has succeeded.
    has_first_succeeded: bool,
}

impl RestoredSteps {
    pub fn push(&mut self, entry: &RunLogEntry) {
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        if !node.metadata.has_restored_checkpoint() {
            return;
        }

        if self.names.is_empty() {
            self.has_first_succeeded = node.status == NodeStatus::Succeeded;
        }
        if self.names.len() < STEPS_MAX {
            self.names.push(step_name(&node.path));
        } else {
            self.omitted += 1;
        }
    }

    pub fn lines(&self, run: &RunId) -> Vec<String> {
        let Some(first) = self.names.first() else {
            return Vec::new();
        };
        let first = shell_quote(first);
        let mut steps = self.names.join(", ");
        if self.omitted > 0 {
            steps += &format!(" and {} more", self.omitted);
        }
        // A step discards its checkpoint only when it succeeds. A retry of any other step would
        // continue from the checkpoint again, so starting from scratch takes a new run.
        let redo = if self.has_first_succeeded {
            format!("dagmar retry {run} --step {first}")
        } else {
            format!("dagmar run --from {run}")
        };
        vec![
            format!("{steps} continued from a checkpoint"),
            format!("  redo   {redo}    starts from scratch"),
        ]
    }
}
