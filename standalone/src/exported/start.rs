//! Starts a run that was exported to Argo Workflows or Step Functions. What the export left in the
//! shared store is combined with this run's inputs into a submission. That is stored too, so that
//! all processes of the run use the same one.
//!
//! A workflow begins with a process that does only this, so no two processes start a run at once.
//! If that process never ran, as in a workflow that was stopped early, the next one does it.

use dagmar_api::Notices;
use dagmar_compiler::{CompiledPipeline, PipelineSource, graph_file};
use dagmar_integrations::destinations::Destinations;
use dagmar_integrations::mlflow;
use dagmar_run_log::Submission;
use dagmar_storage::files;
use dagmar_submission::source;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::parameter;
use serde::{Deserialize, Serialize};

use super::inputs::GivenInputs;
use super::records::claim_name;
use super::store::to_json;
use super::submission::{self, StoredSubmission};
use super::{ExportPlan, ExportStore, Invocation};
use crate::Project;

/// The object `submissions/RUN`.
#[derive(Serialize, Deserialize)]
struct StartedRun {
    submission: StoredSubmission,
    inputs_hash: String,
    /// See [`Invocation::execution`].
    execution: Option<String>,
}

/// The submission of a run, which is made now if this is its first process.
pub fn submission_of(
    project: &Project,
    store: &ExportStore,
    invocation: &Invocation<'_>,
    notices: &Notices,
) -> Result<Submission, Error> {
    let run = &invocation.run;
    let plan = ExportPlan::fetch(store, invocation.plan_hash)?;
    let inputs = plan.chosen_inputs(&invocation.inputs)?;
    let inputs_hash = Digest::of(&to_json(&inputs)?).to_string();
    claim_name(store, run, invocation.plan_hash)?;

    let name = format!("submissions/{run}");
    if let Some(started) = store.get_json::<StartedRun>(&name)? {
        if let (Some(first), Some(own)) = (&started.execution, invocation.execution)
            && first != own
        {
            let reason = "another workflow or execution had the same name";
            return Err(run_id_taken_error(store, run, reason));
        }
        // `argo retry -p` would mix the results of two sets of values.
        if started.inputs_hash != inputs_hash {
            return Err(run_id_taken_error(
                store,
                run,
                "it was started with other inputs",
            ));
        }
        return started.submission.load(store, run);
    }

    let template = plan.template.load(store, run)?;
    let bound = bind_inputs(project, &template, inputs, invocation)?;
    let mut submission = submission::for_run(template, bound)?;
    let destinations = Destinations::local(project.root());
    let tracking = mlflow::start_tracking(&destinations, &mut submission, &Default::default());
    if let Some(warning) = tracking.warning {
        notices.warn(warning);
    }

    let started = StartedRun {
        submission: StoredSubmission::new(store, submission.clone())?,
        inputs_hash,
        execution: invocation.execution.map(str::to_owned),
    };
    store.put_json(&name, &started)?;
    Ok(submission)
}

/// The graph is already compiled. This only binds the parameters and the logical time.
fn bind_inputs(
    project: &Project,
    template: &Submission,
    inputs: GivenInputs,
    invocation: &Invocation<'_>,
) -> Result<CompiledPipeline, Error> {
    let file = project.state_dir().join("exported.graph");
    files::replace(&file, &graph_file::seal(&template.graph))?;

    // Pass the inputs as environment variables. In that form, a value cannot name a file of this
    // container and have it uploaded.
    let mut environment = source::environment();
    for (name, text) in inputs {
        environment.push((parameter::variable(&name), text));
    }
    let source = PipelineSource {
        file,
        environment,
        scheduled_time: invocation.scheduled_time,
        ..PipelineSource::default()
    };
    source.compile().map_err(|diagnostics| {
        let mut error = Error::new(Code::Usage, "the inputs of the run are invalid");
        for diagnostic in diagnostics.iter() {
            error = error.with_detail(diagnostic.message.clone());
        }
        error.with_help("start a new run with valid inputs")
    })
}

fn run_id_taken_error(store: &ExportStore, run: &RunId, reason: &str) -> Error {
    let message = format!("run {run} already exists in {}", store.shared.url());
    Error::new(Code::RunIdTaken, message)
        .with_detail(reason)
        .with_help("start a new run under another name")
}
