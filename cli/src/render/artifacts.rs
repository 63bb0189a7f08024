//! The table of files in `dagmar show`: the artifacts that each step received and stored, and the
//! files that it wrote without storing them.
//!
//! The caller passes each step of the run log to `push`, and then prints `lines`.

use dagmar_run_log::NodeRecord;
use dagmar_types::artifact::Artifact;
use dagmar_types::formatting::{format_artifact, format_first_names};

use super::map_items::RowLimit;
use super::table::{Cell, Table};
use super::text::escaped;
use super::{Screen, unstored_files};

/// Rows of the table; `-o json` has all files.
const STEPS_MAX: usize = 50;
/// Files named in one cell; the others are counted.
const LISTED_MAX: usize = 3;

#[derive(Default)]
pub struct Files {
    rows: Vec<Vec<Cell>>,
    omitted: u64,
    limit: RowLimit,
}

impl Files {
    /// `label` is the text by which the table names the step.
    pub fn push(&mut self, node: &NodeRecord, label: &str) {
        // Skip composites, which have no attempts: they only repeat the artifacts of their frames.
        let Some(attempt) = node.attempts.last() else {
            return;
        };

        // An input reads "from DIR", because the step may have selected only some of its files.
        let inputs = list_files(&attempt.artifacts, "from ");
        let outputs = list_files(&node.artifacts, "");
        let unstored = unstored_files::unstored_files(node);
        if inputs.is_empty() && outputs.is_empty() && unstored.is_empty() {
            return;
        }

        if self.rows.len() < STEPS_MAX && self.limit.try_add(&node.path) {
            self.rows.push(vec![
                Cell::plain(label),
                Cell::plain(&outputs),
                Cell::plain(&inputs),
                Cell::plain(&unstored),
            ]);
        } else {
            self.omitted += 1;
        }
    }

    pub fn lines(self, screen: &Screen) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let mut table = Table::new(&["STEP", "OUTPUTS", "INPUTS", "NOT STORED"]);
        for row in self.rows {
            table.row(row);
        }

        let mut lines = vec![String::new()];
        lines.extend(table.lines(screen));
        if self.omitted > 0 {
            lines.push(format!(
                "and {} more steps with files (use -o json to see all)",
                self.omitted
            ));
        }
        lines
    }
}

/// `a.csv (1.2 kB), images/ (20 files, 3.0 MB) and 4 more`.
/// `tree_prefix` precedes each directory.
fn list_files(artifacts: &[Artifact], tree_prefix: &str) -> String {
    let mut files = Vec::from_iter(artifacts);
    files.sort_by_key(|artifact| artifact.path());
    let mut names = Vec::new();
    for artifact in files.iter().take(LISTED_MAX) {
        let prefix = if matches!(artifact, Artifact::Tree(_)) {
            tree_prefix
        } else {
            ""
        };
        let name = escaped(&format_artifact(artifact));
        names.push(format!("{prefix}{name}"));
    }
    format_first_names(&names, files.len() as u64)
}
