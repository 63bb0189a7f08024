//! Prevents a cache hit when a step's files may have been written by another step.
//!
//! A step that finds the files of its own cached result is normally up to date. But if an earlier
//! step has just written the same checkpoint, "train five more epochs" must still run. The cache
//! lookup uses this module to tell the two apart.
//!
//! The preconditions of a trace are the paths that the step examined before it changed them. A step
//! that runs in place uses the project directory and not a copy. A retry keeps some steps, with
//! their results, without running them.

use dagmar_cache::CachedResult;
use dagmar_environment::host::run_as;
use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::trace::{Trace, TracedPath};
use dagmar_types::step_path::wildcard_path;

use super::key::Trial;
use super::view::StepView;

impl Trial<'_> {
    /// Whether the files of a result, if they exist, may be the work of another step, item or
    /// iteration.
    pub(super) fn is_left_by_other(
        &self,
        result: &CachedResult,
        trace: &Trace,
        view: &StepView<'_>,
    ) -> bool {
        // A step that looks at none of its files does not care who has left them.
        if trace.preconditions.is_empty() {
            return false;
        }
        // The index does not count: a result with this key is from the same item, which has moved.
        if wildcard_path(&result.step) != wildcard_path(&self.start.name.path) {
            return true;
        }
        if self.workspaces.remote.is_none() && !self.is_from_this_pipeline(result) {
            return true;
        }
        // A kept iteration may have written the same content as this one did in an earlier run.
        let surroundings = &self.start.surroundings;
        if surroundings.is_in_loop && surroundings.has_kept_steps {
            return true;
        }
        // All files of a copy are new, so their times say nothing.
        if !self.is_in_place() {
            return false;
        }

        let is_dry_run = view.predicted.is_some();
        let mut tested = trace.preconditions.iter();
        !is_dry_run && tested.any(|one| self.is_written_in_run(&one.path))
    }

    /// Whether the result is in this pipeline's history of its step. If it has dropped out of the
    /// history, the only consequence is a cache miss.
    fn is_from_this_pipeline(&self, result: &CachedResult) -> bool {
        let history = self.workspaces.read_entry(self.history_entry(&result.step));
        history.is_ok_and(|history| history.results.iter().any(|own| own.trace == result.trace))
    }

    /// Whether a file has changed since the run began. Its timestamp reveals even a writer that has
    /// no trace, or that ran before a retry.
    fn is_written_in_run(&self, path: &TracedPath) -> bool {
        let location = self.project.join(path.as_path());
        run_as::impersonate(|| location.symlink_metadata()).is_ok_and(|found| {
            found.is_file() && FileStamp::of(&found).is_changed_since(self.start.name.origin)
        })
    }
}
