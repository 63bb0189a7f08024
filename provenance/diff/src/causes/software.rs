//! Decides which changes of software can explain why a step differs.
//!
//! An upgrade changes hundreds of files, so it is reported as one change of a version.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. Arrays of two hold the
//! values of the left and the right run.

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_run_log::NodeRecord;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::inputs::{InputChange, StepInput};

use super::Search;
use super::files::file_kind;
use super::list::Blame;
use super::trace_pair::TracePair;
use crate::compare::Difference;
use crate::reads::{self, FileChange};
use crate::recorded_run::path_owner::PathOwner;
use crate::software::software_changes;

impl Search<'_> {
    /// Adds all software that differs, whether or not the step has used it.
    pub(super) fn compare_software(
        &mut self,
        blame: Blame<'_>,
        steps: [&NodeRecord; 2],
    ) -> Result<(), Error> {
        for change in software_changes(self.blobs, steps)? {
            self.causes.add_change(blame, &change);
        }
        Ok(())
    }

    /// Adds one cause for each changed package, however many of its files differ.
    pub(super) fn add_traced_packages(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        software: &[InputChange],
    ) {
        let upgrades = Vec::from_iter(software.iter().filter_map(|change| match &change.input {
            StepInput::Package(name) => Some((name.as_str(), change)),
            _ => None,
        }));
        let names = SortedSet::from_iter(upgrades.iter().map(|(name, _)| *name));
        let mut unattributed = reads::changed_packages(step.reads);
        unattributed.retain(|name| !names.contains(name));
        let is_used = |name: &str| step.reads.iter().any(|reads| reads.uses_package(name));

        // A module need not be named like its package (`sklearn` is in `scikit-learn`). If such a
        // module has changed, suspect the changed packages that appear unused. If there is only
        // one, it is taken to be the cause.
        let unused =
            blame.with_relevance(match names.iter().filter(|name| !is_used(name)).count() {
                _ if unattributed.is_empty() => Relevance::Unrelated,
                1 => Relevance::Input,
                _ => Relevance::Candidate,
            });
        for (name, change) in upgrades {
            let blame = if is_used(name) { blame } else { unused };
            self.causes.add_change(blame, change);
        }
        for name in unattributed {
            self.causes
                .changed(blame, StepInput::Package(name.to_owned()));
        }
    }

    /// Adds the other software that differs. A new version of Python or of the operating system is
    /// reported once, instead of each of its `files`.
    pub(super) fn add_traced_platform(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        software: &[InputChange],
        mut files: Vec<FileChange>,
    ) -> Result<(), Error> {
        let uses_python = step.reads.iter().any(|reads| reads.uses_python);
        for change in software {
            let mut blame = blame;
            match change.input {
                StepInput::Package(_) => continue,
                StepInput::OperatingSystem | StepInput::Architecture => files.clear(),
                StepInput::Python => {
                    files.retain(|file| PathOwner::of(file.path.as_path()) != PathOwner::Python);
                    if !uses_python {
                        blame.relevance = Relevance::Unrelated;
                    }
                }
                _ => {}
            }
            self.causes.add_change(blame, change);
        }
        files.sort_by_key(|change| file_kind(change) != CauseKind::Program);
        self.add_traced_files(blame, step, files)
    }

    pub(super) fn compare_workers(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        let values = steps.map(|step| Some(step.attempts.last()?.worker.to_string()));
        if !values.contains(&None) && values[0] != values[1] && !self.causes.is_all_unrelated {
            let name = "worker".to_owned();
            self.causes.add(
                blame,
                CauseKind::Worker,
                "worker",
                Difference { name, values },
            );
        }
    }
}
