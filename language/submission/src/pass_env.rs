//! The client's part of `pass_env`.
//!
//! `pass_env` lists the variables of the submitter's shell that steps get. Their values are
//! compiled into the graph.
//!
//! The record of a run may have been written by somebody else. So only a pipeline that the user has
//! named decides which variables are read, and recorded values are reused only from the user's own
//! runs.

use dagmar_api::Notices;
use dagmar_compiler::{CompiledPipeline, PipelineSource};
use dagmar_types::error::{Error, sanitize};
use dagmar_types::graph::{PassedVariables, has_pass_env};
use dagmar_types::ids::RunId;
use dagmar_types::inherited_variables;

use crate::SubmissionBuilder;

/// Together, these keep the names far below the size limit of a run's context.
const SHELL_VARIABLES_MAX: usize = 1_000;
const NAME_BYTES_MAX: usize = 128;
/// Every shell sets these again, so no step misses them.
const SET_BY_SHELLS: [&str; 4] = ["_", "OLDPWD", "PWD", "SHLVL"];

impl SubmissionBuilder<'_> {
    /// Like [`Self::load`], for a pipeline that continues or repeats `run`. A passed variable that
    /// is not set now keeps the value that it had in that run.
    pub fn load_like(&self, source: &mut PipelineSource, run: &RunId) -> Result<(), Error> {
        // Only the loaded pipeline shows which variables it passes. Keep the source as it is now,
        // in case it has to be loaded again with recorded values.
        let mut unloaded = source.clone();
        self.load(source)?;

        let run_log = self.service.run_log(run)?;
        if has_pass_env(&run_log.graph) != Ok(true) {
            return Ok(());
        }
        let recorded = run_log
            .decode_graph()?
            .passed_variables()
            .unwrap_or_default();

        // The program that has produced an inline pipeline cannot be run again with other values.
        let is_inline = unloaded.text.is_some();
        let may_keep_recorded = !is_inline && self.origin(&run_log.record)?.own().is_some();
        for (name, current) in passed_by(source).iter() {
            let earlier = recorded.value(name);
            if current == earlier || !recorded.contains(name) {
                continue;
            }

            let before = describe(name, earlier);
            if may_keep_recorded
                && current.is_none()
                && let Some(value) = earlier
            {
                self.notices.info(format!("keeping {before} from {run}"));
                unloaded
                    .recorded_variables
                    .insert(name.to_owned(), value.to_owned());
            } else {
                let now = describe(name, current);
                self.notices
                    .warn(format!("passing {now}, but {run} had {before}"));
            }
        }

        // A program must define its pipeline with the values that its steps will get.
        if !unloaded.recorded_variables.is_empty() {
            *source = unloaded;
            self.load(source)?;
        }
        Ok(())
    }
}

/// The variables that a pipeline passes, with their current values. The result is empty if the
/// pipeline has errors, which are reported when it is compiled for the submission.
fn passed_by(source: &PipelineSource) -> PassedVariables {
    let source = PipelineSource {
        is_graph_only: true,
        rejects_undeclared: false,
        ..source.clone()
    };
    let compiled = source.compile().ok();
    compiled
        .and_then(|pipeline| pipeline.passed)
        .unwrap_or_default()
}

/// Tells the user which values a deployment or an export keeps for all of its runs.
pub(crate) fn report_stored(pipeline: &CompiledPipeline, notices: &Notices) {
    for (name, value) in pipeline.passed.iter().flat_map(PassedVariables::iter) {
        notices.info(format!("every run will have {}", describe(name, value)));
    }
}

fn describe(name: &str, value: Option<&str>) -> String {
    match value {
        Some(value) => format!("{name}={}", sanitize(value)),
        None => format!("no {name}"),
    }
}

/// The variables of this process that a local step with `pass_env` gets only if it lists them.
pub(crate) fn shell_variables() -> Vec<String> {
    let mut names: Vec<String> = std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| is_withheld_unless_listed(name))
        .collect();
    names.sort();
    names.truncate(SHELL_VARIABLES_MAX);
    names
}

/// Whether a step that does not list this variable in `pass_env` would lack it. Names that are too
/// long to record are left out.
fn is_withheld_unless_listed(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !inherited_variables::is_kept_locally(name)
        && !PassedVariables::is_reserved(name)
        && !SET_BY_SHELLS.contains(&name)
}
