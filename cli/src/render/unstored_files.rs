//! Files that steps wrote in their workspaces without storing them, reported when a run ends.
//!
//! On a cluster or with `--isolated`, a step runs in a temporary copy of the project. Files that it
//! does not `put` are discarded, which surprises users whose pipeline worked in place.

use dagmar_run_log::{NodeRecord, RunLogEntry};

use super::map_items::Items;
use super::text::escaped;

/// Steps that are listed; `dagmar show` has the others.
const STEPS_MAX: usize = 3;

const HINT: &str =
    "  fix    return dg.File(PATH) from the task, or in YAML add catalog: {put: [PATH]}";

#[derive(Debug, Default)]
pub struct UnstoredReport {
    steps: Vec<String>,
    omitted: usize,
    items: Items,
}

impl UnstoredReport {
    pub fn push(&mut self, entry: &RunLogEntry) {
        self.items.push(entry);
        let RunLogEntry::Node(node) = entry else {
            return;
        };
        let files = unstored_files(node);
        if files.is_empty() {
            return;
        }

        if self.steps.len() < STEPS_MAX {
            self.steps
                .push(format!("{} wrote {files}", self.items.name(&node.path)))
        } else {
            self.omitted += 1
        }
    }

    pub fn lines(&self) -> Vec<String> {
        if self.steps.is_empty() {
            return Vec::new();
        }
        let mut lines = Vec::new();
        for step in &self.steps {
            lines.push(format!("not stored: {step}"));
        }
        if self.omitted > 0 {
            lines.push(format!("not stored: files of {} more steps", self.omitted));
        }
        lines.push(HINT.to_owned());
        lines
    }
}

/// The files that a step discarded; empty if there are none.
pub fn unstored_files(node: &NodeRecord) -> String {
    let files = node.metadata.unstored_files.as_ref();
    files.map_or_else(String::new, |files| escaped(&files.to_string()))
}
