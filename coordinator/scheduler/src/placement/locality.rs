//! Data locality: a step goes to the worker that already has the most bytes of its inputs.
//!
//! This only chooses among workers with capacity; no step waits for locality. Changing the
//! constants below needs a new rule level.

use std::cmp::Reverse;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::run::RunRow;
use dagmar_interpreter::state::scope;
use dagmar_types::artifact::{self, Artifact};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::DataRef;
use dagmar_types::ids::{Digest, LogIndex, WorkerNo};
use dagmar_types::lease::Outcome;
use dagmar_types::scope::Scope;
use dagmar_types::value::Value;

use super::class::ReadyTrial;
use crate::state::SchedulerState;

/// Smaller files are too quick to fetch for locality to matter.
const FILE_BYTES_MIN: u64 = 1 << 20;
/// The number of files tracked; beyond that, the least recently transferred one is evicted.
const FILES_MAX: usize = 4_096;
/// The number of workers tracked per file.
const HOLDERS_MAX: usize = 4;
/// The number of files examined per input pattern, and of values examined per step.
const FILES_READ_MAX: u32 = 256;

/// The workers that produced or fetched large files, by the prefix of each file's hash. Each worker
/// comes with the entry since which it has had the file, and the latest worker is listed last.
pub(crate) type FileHolders = SortedMap<u64, Vec<(WorkerNo, LogIndex)>>;

/// A file of at least [`FILE_BYTES_MIN`] that a step reads or writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LargeFile {
    /// The first eight bytes of the hash. A collision only leads to a worse choice of worker.
    hash_prefix: u64,
    size: u64,
}

impl SchedulerState {
    /// Records the large files that a worker produced.
    pub(crate) fn record_outputs(&mut self, worker: WorkerNo, outcome: &Outcome) {
        if !self.has_several_workers() {
            return;
        }
        let mut files = Vec::new();
        files.extend(outcome.artifacts.iter().filter_map(large_artifact));
        for output in &outcome.outputs {
            files.extend(large_data(&output.value));
        }
        self.record_holder(worker, &files, self.last_applied);
    }

    /// Among the workers with capacity that the trial does not avoid, chooses the one with the most
    /// bytes of its inputs. None if no worker has any.
    pub(super) fn best_by_locality(&self, trial: ReadyTrial, class: ClassNo) -> Option<WorkerNo> {
        if !self.has_several_workers() || self.file_holders.is_empty() {
            return None;
        }
        let run = self.runs.get(trial.run_index);
        let inputs = large_inputs(run, trial.row);
        let held = self.held_bytes(&inputs, self.last_applied).into_iter();
        let available = held.filter(|(worker, _)| {
            self.can_start_now(class, *worker)
                && self.avoided_until(run, trial.row, class, *worker).is_none()
        });
        let (best, _) = available.max_by_key(|(worker, bytes)| (*bytes, Reverse(*worker)))?;
        Some(best)
    }

    /// Records a worker as a holder of all inputs of the trial that it is about to get.
    pub(super) fn record_inputs(&mut self, trial: ReadyTrial, worker: WorkerNo) {
        let inputs = large_inputs(self.runs.get(trial.run_index), trial.row);
        // By the next entry the worker will have fetched the inputs that it lacks.
        self.record_holder(worker, &inputs, LogIndex(self.last_applied.0 + 1));
    }

    /// The bytes of a trial's inputs that its worker had when the trial was granted.
    pub(crate) fn local_input_bytes(
        &self,
        run: &RunRow,
        row: u32,
        worker: WorkerNo,
        granted: LogIndex,
    ) -> u64 {
        if self.file_holders.is_empty() {
            0
        } else {
            let held = self.held_bytes(&large_inputs(run, row), granted);
            held.get(&worker).copied().unwrap_or(0)
        }
    }

    /// Whether there is a choice between workers.
    fn has_several_workers(&self) -> bool {
        self.workers.len() > 1
    }

    /// How much of these files each worker had at an entry.
    fn held_bytes(&self, inputs: &[LargeFile], at: LogIndex) -> SortedMap<WorkerNo, u64> {
        let mut held = SortedMap::new();
        for file in inputs {
            let holders = self
                .file_holders
                .get(&file.hash_prefix)
                .into_iter()
                .flatten();
            for (worker, _) in holders.filter(|(_, since)| *since <= at) {
                // A reference may claim any size.
                let bytes: &mut u64 = held.entry(*worker).or_default();
                *bytes = bytes.saturating_add(file.size);
            }
        }
        held
    }

    fn record_holder(&mut self, worker: WorkerNo, files: &[LargeFile], since: LogIndex) {
        for file in files {
            let holders = self.file_holders.entry(file.hash_prefix).or_default();
            if holders.iter().any(|(holder, _)| *holder == worker) {
                continue;
            }
            if holders.len() == HOLDERS_MAX {
                holders.remove(0);
            }
            holders.push((worker, since));
        }
        self.evict_oldest_files();
    }

    fn evict_oldest_files(&mut self) {
        while self.file_holders.len() > FILES_MAX {
            let last_transfer =
                |holders: &[(WorkerNo, LogIndex)]| holders.last().map(|(_, since)| *since);
            let oldest = self
                .file_holders
                .iter()
                .min_by_key(|(_, holders)| last_transfer(holders));
            let Some(file) = oldest.map(|(file, _)| *file) else {
                return;
            };
            self.file_holders.remove(&file);
        }
    }
}

/// The large input files of a step. A pattern is approximated by its prefix before the first
/// wildcard.
fn large_inputs(run: &RunRow, row: u32) -> Vec<LargeFile> {
    let bound = run
        .task_of(row)
        .and_then(|task| run.bind(row, &run.graph.tasks[task.0 as usize]).ok());
    let mut patterns = bound
        .iter()
        .flat_map(|bound| bound.task.catalog.get.iter())
        .peekable();
    let mut files = Vec::new();
    if patterns.peek().is_some() {
        let scope = scope::of_node(run, row);
        for pattern in patterns {
            let mut remaining = FILES_READ_MAX;
            scope.artifacts_with_prefix(artifact::literal_prefix(pattern), &mut |file| {
                files.extend(large_artifact(file));
                remaining -= 1;
                remaining > 0
            });
        }
    }

    // Values can be files too. Only the worker learns which of them a function reads, so count all
    // that the step is given: those in its `with`, or else its whole scope.
    let mut remaining = FILES_READ_MAX;
    let arguments = bound.and_then(|bound| bound.arguments);
    let given = match arguments {
        Some(overlay) => Scope {
            overlay,
            base: None,
        },
        None => scope::of_node(run, row),
    };
    given.for_each_while(&mut |value| {
        files.extend(large_data(value));
        remaining -= 1;
        remaining > 0
    });
    files.sort_unstable();
    files.dedup();
    files
}

fn large_artifact(artifact: &Artifact) -> Option<LargeFile> {
    if !artifact.is_stored() {
        return None;
    }
    large_file(artifact.hash(), artifact.size())
}

/// A file, directory or object that is a whole value.
fn large_data(value: &Value) -> Option<LargeFile> {
    DataRef::from_value(value).and_then(|data| large_file(data.hash(), data.size()))
}

fn large_file(hash: Digest, size: u64) -> Option<LargeFile> {
    let [a, b, c, d, e, f, g, h, ..] = hash.0;
    let hash_prefix = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    (size >= FILE_BYTES_MIN).then_some(LargeFile { hash_prefix, size })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forged_sizes_do_not_overflow() {
        let mut state = SchedulerState::default();
        let inputs = [1, 2].map(|hash_prefix| LargeFile {
            hash_prefix,
            size: u64::MAX,
        });
        state.record_holder(WorkerNo(1), &inputs, LogIndex(1));
        assert_eq!(
            state.held_bytes(&inputs, LogIndex(1))[&WorkerNo(1)],
            u64::MAX
        );
    }
}
