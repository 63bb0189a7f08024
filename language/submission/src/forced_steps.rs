//! Checks the names given to `dagmar run --force-step`. A mistyped name would otherwise leave the
//! step to the cache without any sign.

use dagmar_compiler::CompiledPipeline;
use dagmar_types::context::ForcedSteps;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{self, Composite};

use crate::SubmissionBuilder;

/// An error lists this many steps.
const LISTED_STEPS_MAX: usize = 20;

impl SubmissionBuilder<'_> {
    /// Makes steps of the pipeline run even if the cache has their results.
    pub fn force(&self, pipeline: &mut CompiledPipeline, forced: ForcedSteps) -> Result<(), Error> {
        let graph = graph::decode(&pipeline.graph)
            .map_err(|error| Error::from_cause(Code::BadGraph, error))?;
        let tasks = graph.task_names();
        let generates_steps = graph.composites.iter().any(Composite::is_dynamic);

        for name in &forced.names {
            if tasks.contains(name.as_str()) {
                continue;
            }
            let message = format!("--force-step: no task is named `{}`", sanitize(name));
            if !generates_steps {
                let listed = Vec::from_iter(tasks.into_iter().take(LISTED_STEPS_MAX));
                return Err(Error::new(Code::Usage, message)
                    .with_detail(format!("tasks: {}", listed.join(", ")))
                    .with_help("--force    runs all steps"));
            }
            self.notices
                .warn(format!("{message}, unless the run generates one"));
        }
        pipeline.context.forced_steps = Some(forced);
        Ok(())
    }
}
