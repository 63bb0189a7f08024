//! Decides which changes of software can explain why a step differs.
//!
//! An upgrade changes hundreds of files, so it is reported as one change of a version.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. Arrays of two hold the
//! values of the left and the right run.

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_run_log::NodeRecord;
use dagmar_types::error::Error;

use super::Search;
use super::files::file_kind;
use super::list::Blame;
use super::trace_pair::TracePair;
use crate::compare::Difference;
use crate::reads::{self, FileChange};
use crate::recorded_run::path_owner::PathOwner;
use crate::software::{
    Environments, IMAGE, gpu_changes, package_versions, python_change, system_changes,
};

pub(super) struct PlatformChanges {
    has_new_python: bool,
    has_new_system: bool,
}

impl Search<'_> {
    /// Adds every package whose version differs, whether or not the step has used it.
    pub(super) fn compare_all_packages(&mut self, blame: Blame<'_>, environments: &Environments) {
        for (name, values) in package_versions(environments, None) {
            self.causes
                .compare(blame, CauseKind::Package, &name, values);
        }
    }

    /// Adds one cause for each changed package, however many of its files differ.
    pub(super) fn compare_traced_packages(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        environments: &Environments,
    ) {
        let versions = package_versions(environments, Some(step.reads));
        let mut unattributed = reads::changed_packages(step.reads);
        unattributed.retain(|name| !versions.contains_key(*name));
        let is_used = |name: &str| step.reads.iter().any(|reads| reads.uses_package(name));

        // A module need not be named like its package (`sklearn` is in `scikit-learn`). If such a
        // module has changed, suspect the changed packages that appear unused. If there is only
        // one, it is taken to be the cause.
        let unused_relevance = match versions.keys().filter(|name| !is_used(name)).count() {
            _ if unattributed.is_empty() => Relevance::Unrelated,
            1 => Relevance::Input,
            _ => Relevance::Candidate,
        };

        for (name, values) in versions {
            let blame = if is_used(&name) {
                blame
            } else {
                blame.with_relevance(unused_relevance)
            };
            self.causes
                .compare(blame, CauseKind::Package, &name, values);
        }

        for name in unattributed {
            self.causes.changed(blame, CauseKind::Package, name);
        }
    }

    /// Adds the differences in installed software. A new version of Python or of the operating
    /// system is reported once, instead of each of its files.
    pub(super) fn compare_traced_software(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        environments: &Environments,
        mut changes: Vec<FileChange>,
    ) -> Result<(), Error> {
        let uses_python = step.reads.iter().any(|reads| reads.uses_python);
        let python = if uses_python {
            blame
        } else {
            blame.with_relevance(Relevance::Unrelated)
        };

        let PlatformChanges {
            has_new_python,
            has_new_system,
        } = self.compare_platforms(python, blame, environments);
        changes.retain(|change| match PathOwner::of(change.path.as_path()) {
            PathOwner::Python => !has_new_python && !has_new_system,
            _ => !has_new_system,
        });
        changes.sort_by_key(|change| file_kind(change) != CauseKind::Program);
        self.add_traced_files(blame, step, changes)
    }

    /// Adds the differences in Python, the operating system and the architecture.
    pub(super) fn compare_platforms(
        &mut self,
        python: Blame<'_>,
        system: Blame<'_>,
        environments: &Environments,
    ) -> PlatformChanges {
        let new_python = python_change(environments);
        let new_system = system_changes(environments);
        let changes = PlatformChanges {
            has_new_python: new_python.is_some(),
            has_new_system: !new_system.is_empty(),
        };
        if let Some(Difference { name, values }) = new_python {
            self.causes
                .compare(python, CauseKind::Python, &name, values);
        }
        for Difference { name, values } in new_system {
            self.causes
                .compare(system, CauseKind::System, &name, values);
        }
        changes
    }

    pub(super) fn compare_images(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        self.causes.compare(
            blame,
            CauseKind::Image,
            IMAGE,
            steps.map(|step| step.metadata.image()),
        );
    }

    pub(super) fn compare_gpus(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        for Difference { name, values } in gpu_changes(steps) {
            self.causes.compare(blame, CauseKind::System, &name, values);
        }
    }

    pub(super) fn compare_workers(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        let workers = steps.map(|step| Some(step.attempts.last()?.worker.to_string()));
        if workers.iter().all(Option::is_some) && !self.causes.is_all_unrelated {
            self.causes
                .compare(blame, CauseKind::Worker, "worker", workers);
        }
    }
}
