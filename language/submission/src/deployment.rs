//! Builds the submission for `dagmar deploy`.
//!
//! A [`Submission`] holds everything that is needed to start a run. For a deployed pipeline it
//! serves as a template, from which the coordinator starts runs later.

use dagmar_compiler::{CompiledPipeline, Diagnostics, PipelineSource};
use dagmar_run_log::Submission;
use dagmar_types::error::Error;

use crate::{SubmissionBuilder, code_snapshot, pass_env};

/// Prepares a source for deployment, before it is loaded. Parameters may be missing, and those in
/// the environment are dropped: a variable of one shell must not end up in every future run.
pub fn template(source: PipelineSource) -> PipelineSource {
    PipelineSource {
        is_template: true,
        environment: Vec::new(),
        ..source
    }
}

/// The pipeline's `name`, else its name in a Python program, else the stem of its file.
pub fn default_name(source: &PipelineSource, pipeline: &CompiledPipeline) -> String {
    if !pipeline.context.pipeline_name.is_empty() {
        return pipeline.context.pipeline_name.clone();
    }
    if let Some(python) = &source.python
        && !python.name.is_empty()
    {
        return python.name.clone();
    }
    let stem = source.file.file_stem().unwrap_or_default();
    stem.to_string_lossy().into_owned()
}

impl SubmissionBuilder<'_> {
    /// Shows each notice only once. Pipelines that are deployed together would otherwise repeat the
    /// same notices about their project.
    #[must_use]
    pub fn without_repeated_notices(mut self) -> Self {
        self.notices = self.notices.without_repeats();
        self
    }

    /// Compiles a loaded [`template`], and checks that a cluster can run it.
    pub fn compile_deployment(
        &self,
        source: &PipelineSource,
    ) -> Result<CompiledPipeline, Diagnostics> {
        let pipeline = self.compile(source)?;
        self.check_place(source, &pipeline)?;
        Ok(pipeline)
    }

    /// Uploads the data and the code of a compiled [`template`].
    pub fn build_deployment(
        &self,
        source: &PipelineSource,
        mut pipeline: CompiledPipeline,
    ) -> Result<Submission, Error> {
        if pipeline.is_inline {
            code_snapshot::check_modules(self.project, &pipeline.graph)?;
        }
        // The next version of a deployment inherits the parameters that are marked as explicit.
        // Mark the values from a parameters file too, so that they are inherited like `-p` values.
        let explicit = &mut pipeline.context.explicit_parameters;
        explicit.extend(source.given_values().into_keys());
        explicit.sort();
        explicit.dedup();
        pass_env::report_stored(&pipeline, &self.notices);
        self.with_code(pipeline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_needs_no_values_and_ignores_the_environment() {
        let compile = |head: &str| {
            let source = template(PipelineSource {
                file: "jobs/etl.yaml".into(),
                text: Some(format!(
                    "{head}parameters: {{n: {{type: int}}}}\nsteps: {{a: {{command: echo $n}}}}"
                )),
                environment: vec![("DAGMAR_PRM_n".into(), "1".into())],
                ..PipelineSource::default()
            });
            let pipeline = source.compile().unwrap();
            assert!(pipeline.parameters.is_empty());
            default_name(&source, &pipeline)
        };
        assert_eq!(compile(""), "etl");
        assert_eq!(compile("name: nightly\n"), "nightly");
    }
}
