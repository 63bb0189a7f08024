//! The submission of an export: a template from which another engine, such as Argo, starts runs.

use dagmar_common::error::Error;
use dagmar_common::record::Submission;
use dagmar_compiler::CompiledPipeline;
use dagmar_daemon::clock;

use crate::{SubmissionBuilder, code_snapshot, pass_env};

impl SubmissionBuilder<'_> {
    /// Stores the code in the service. No run starts, so no MLflow run is created.
    pub fn build_export(mut self, pipeline: CompiledPipeline) -> Result<Submission, Error> {
        self.options.is_isolated = true;
        code_snapshot::check_modules(self.project, &pipeline.graph)?;
        pass_env::report_stored(&pipeline, &self.notices);

        let mut submission = self.with_code(pipeline)?;
        submission.context.export_time = Some(clock::wall());
        // As with a cluster, these names stay on this machine.
        submission.context.shell_variables.clear();
        Ok(submission)
    }
}
