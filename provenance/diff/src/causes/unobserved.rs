//! Notes the inputs that can change a step's result but cannot be compared: the network, ignored
//! files, checkpoints, and files that changed while the step ran.
//!
//! The [`Search`] for causes behind `dagmar diff` adds these as candidates, after it has compared
//! the inputs that the traces of the two runs record.

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_run_log::NodeRecord;
use dagmar_run_log::definition_changes::DefinitionChange;
use dagmar_storage::trace::Doubt;
use dagmar_types::collections::SortedSet;
use dagmar_types::inputs::StepInput;
use dagmar_types::step_path::format_step_path;

use super::Search;
use super::list::Blame;
use super::trace_pair::TracePair;

/// How many addresses or paths one cause names.
const NAMES_MAX: usize = 5;

impl Search<'_> {
    pub(super) fn note_unobserved_inputs(&mut self, blame: Blame<'_>, step: &TracePair<'_>) {
        let candidate = blame.with_relevance(Relevance::Candidate);
        self.add_upstream_changes(candidate);
        self.note_checkpoints(candidate, step.steps);

        let connections = step.traces.iter().flat_map(|trace| &trace.connections);
        if let Some(addresses) = first_names(connections) {
            let sentence = format!("the step used the network ({addresses})");
            self.causes
                .note(candidate, CauseKind::Network, &addresses, sentence);
        }
        let ignored = step.traces.iter().flat_map(|trace| &trace.ignored.read);
        if let Some(paths) = first_names(ignored) {
            let sentence = format!("the step read files that it ignores ({paths})");
            self.causes
                .note(candidate, CauseKind::NotComparable, &paths, sentence);
        }

        // A policy, such as a timeout, can decide whether a step succeeds, but not what it
        // computes.
        if step.steps[0].status != step.steps[1].status {
            self.add_definition_changes(candidate, DefinitionChange::is_policy);
        }
        self.note_doubts(candidate, step);

        if step.traces[0].key.salt != step.traces[1].key.salt {
            let sentence = "variables, secrets and credential files cannot be compared: the runs \
                            hashed them with different salts";
            self.causes
                .note(candidate, CauseKind::NotComparable, "", sentence.to_owned());
        }
    }

    /// Notes the inputs whose content a trace does not know for certain.
    fn note_doubts(&mut self, blame: Blame<'_>, step: &TracePair<'_>) {
        for doubt in step.traces.iter().flat_map(|trace| &trace.doubts) {
            let path = match doubt {
                // Both traces have the content from before the change, which has been compared.
                Doubt::ModifiedInput(path)
                    if step.reads.iter().all(|reads| reads.contains(path)) =>
                {
                    continue;
                }
                Doubt::ModifiedInput(path)
                | Doubt::ChangedWhileRunning(path)
                | Doubt::ReadSpecialFile(path) => path.to_string(),
                _ => continue,
            };
            self.causes
                .note(blame, CauseKind::NotComparable, &path, doubt.to_string());
        }
    }

    /// Explains a step for which nothing else was found.
    pub(super) fn note_lack_of_causes(&mut self, mut blame: Blame<'_>, step: &TracePair<'_>) {
        // The directory of a reproduction always differs, and rarely matters.
        let has_moved = step.has_changed(&StepInput::Directory);
        if has_moved {
            blame.relevance = Relevance::Candidate;
        }
        let sentence = "no recorded input differs: the step is not deterministic (clock, \
                        randomness, network)";
        self.causes
            .note(blame, CauseKind::NotDeterministic, "", sentence.to_owned());
        if has_moved {
            self.causes.changed(blame, StepInput::Directory);
        }
    }

    /// Notes a restored checkpoint. It cannot be compared, because no record says which code and
    /// files have made it.
    pub(super) fn note_checkpoints(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        for (side, step) in self.sides.into_iter().zip(steps) {
            if step.metadata.has_restored_checkpoint() && !self.causes.is_all_unrelated {
                let run = &side.record.run_id;
                let name = format_step_path(&step.path);
                let sentence = format!("{run}/{name} continued from a checkpoint");
                self.causes
                    .note(blame, CauseKind::NotComparable, "checkpoint", sentence);
            }
        }
    }
}

/// Joins the first distinct names. None if there are no names.
pub(super) fn first_names(names: impl Iterator<Item = impl ToString>) -> Option<String> {
    let distinct: SortedSet<String> = names.map(|name| name.to_string()).collect();
    let first = Vec::from_iter(distinct.into_iter().take(NAMES_MAX));
    (!first.is_empty()).then(|| first.join(", "))
}
