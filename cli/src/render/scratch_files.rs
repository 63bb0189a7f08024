//! What has become of the files that failed steps left in their scratch directories.

use dagmar_run_log::NodeRecord;
use dagmar_types::data::TreeRef;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::{format_bytes, format_count};
use dagmar_types::scratch_files::{DIRECTORY, ScratchFiles};
use dagmar_types::step_path::format_step_path;

use super::text::escaped;

/// The steps whose dropped files are named; the others are counted.
const STEPS_MAX: usize = 3;

#[derive(Debug, Default)]
pub struct ScratchReport {
    kept_files: u64,
    kept_bytes: u64,
    dropped: Vec<String>,
    omitted_steps: u64,
}

impl ScratchReport {
    pub fn push(&mut self, node: &NodeRecord) {
        let Some(ScratchFiles { kept, dropped }) = node.metadata.scratch_files.as_deref() else {
            return;
        };
        if let Some(TreeRef { files, size, .. }) = *kept {
            self.kept_files = self.kept_files.saturating_add(files);
            self.kept_bytes = self.kept_bytes.saturating_add(size);
        }
        let Some(dropped) = dropped else { return };
        if self.dropped.len() < STEPS_MAX {
            let step = format_step_path(&node.path);
            self.dropped.push(escaped(&format!("{step}: {dropped}")));
        } else {
            self.omitted_steps += 1;
        }
    }

    pub fn lines(&self, run: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for step in &self.dropped {
            lines.push(format!("  lost   scratch files of {step}"));
        }
        if self.omitted_steps > 0 {
            let steps = format_count(self.omitted_steps, "more step");
            lines.push(format!("  lost   scratch files of {steps}"));
        }
        if self.kept_files > 0 {
            let command = format!("dagmar catalog get {} {DIRECTORY}", shell_quote(run));
            let files = format_count(self.kept_files, "scratch file");
            let size = format_bytes(self.kept_bytes);
            lines.push(format!("  kept   {command}    {files}, {size}"));
        }
        lines
    }
}
