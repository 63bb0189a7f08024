//! Builds the submission for an exported pipeline.
//!
//! A [`Submission`] holds everything that is needed to start a run. For an export it serves as a
//! template, from which another engine, such as Argo Workflows, starts runs later.

use dagmar_compiler::CompiledPipeline;
use dagmar_daemon::clock;
use dagmar_run_log::Submission;
use dagmar_types::error::Error;

use crate::{SubmissionBuilder, code_snapshot, pass_env};

impl SubmissionBuilder<'_> {
    /// Stores the project's code, and returns the template. No run starts, so no MLflow run is
    /// created.
    pub fn build_export(mut self, pipeline: CompiledPipeline) -> Result<Submission, Error> {
        self.options.is_isolated = true;
        code_snapshot::check_modules(self.project, &pipeline.graph)?;
        pass_env::report_stored(&pipeline, &self.notices);

        let mut submission = self.with_code(pipeline)?;
        submission.context.export_time = Some(clock::wall());
        // The names of the shell's variables must not leave this machine, as with a cluster.
        submission.context.shell_variables.clear();
        submission.context.pinned_modules.clear();
        Ok(submission)
    }
}
