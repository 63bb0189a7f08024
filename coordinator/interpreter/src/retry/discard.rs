//! Discards the results that a retry was going to reuse, because its inputs have changed while it
//! was queued.
//!
//! [`ImportedSteps`] holds the encoded records that a retry takes over from the earlier run.
//! `apply` strips the results from them, unless that would repeat a step with `idempotent: false`.

use std::sync::Arc;

use dagmar_run_log::archive_format::{ArchiveDecodeError, decode_entry};
use dagmar_run_log::{NodeRecord, RunLogEntry, unfold};
use dagmar_types::graph::Graph;
use dagmar_types::step_path::wildcard_path;

use super::outcomes::non_idempotent_paths;
use super::{encode, encode_frame, without_result};
use crate::state::imported::ImportedSteps;

impl ImportedSteps {
    /// Keeps only the attempts of the steps, so that their numbering continues, and the numbers of
    /// calls and streamed items.
    pub fn without_results(&self) -> ImportedSteps {
        let mut attempts = ImportedSteps::default();
        self.for_each_step(|step| {
            if !step.attempts.is_empty() {
                let path = step.path.clone();
                attempts
                    .records
                    .insert(path, encode(without_result(step)).into());
            }
        });
        for (key, record) in &self.records {
            if let Ok((RunLogEntry::Frame(frame), _)) = decode_entry(record) {
                attempts
                    .records
                    .insert(key.clone(), encode_frame(frame.reserved()).into());
            }
        }
        attempts
    }

    /// The path of a step with `idempotent: false` that has run, and that was to keep its result.
    pub fn first_non_idempotent_result(&self, graph: &Graph) -> Option<Arc<str>> {
        let non_idempotent = non_idempotent_paths(graph);
        let mut first = None;
        self.for_each_step(|step| {
            let has_run = step.status.has_ended() && !step.attempts.is_empty();
            if has_run && non_idempotent.contains(&wildcard_path(&step.path)) {
                first.get_or_insert(step.path);
            }
        });
        first
    }

    pub fn for_each_step(&self, mut visit: impl FnMut(NodeRecord)) {
        let mut visit_entry = |entry| -> Result<(), ArchiveDecodeError> {
            if let RunLogEntry::Node(step) = entry {
                visit(step);
            }
            Ok(())
        };
        for record in self.records.values() {
            // A record that cannot be decoded gives no step a result, so it can be skipped.
            if let Ok((entry, _)) = decode_entry(record) {
                let _ = unfold(entry, &mut visit_entry);
            }
        }
    }
}
