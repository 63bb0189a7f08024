//! `--use-cached`: a new run that starts with the valid results of an ended one.

use dagmar_api::{StartMode, Started};
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::Submission;
use dagmar_coordinator_core::retry::{Plan, Planner};

use crate::archive::Archive;
use crate::retry::changes::{self, Scope};
use crate::retry::not_ended;
use crate::retry::plan::{self, Listing};
use crate::{Backend, ImportedSteps, Launch};

pub(crate) fn submit(
    backend: &impl Backend,
    mut submission: Submission,
    source: &RunId,
    mode: StartMode,
) -> Result<Started, Error> {
    submission.context.original_run_id = Some(source.to_string());
    let (archive, plan) = plan(backend, &submission, source)?;
    if let Some(tree) = backend.working_tree() {
        tree.check_restore(&archive, &submission, &plan)?;
        tree.restore(&archive, &submission, &plan)?;
    }
    let import = ImportedSteps { generation: 0, steps: plan.steps(), inputs_verified: true };
    let started = backend.start(Launch { submission, import: Some(import) }, mode)?;
    Ok(Started { plan: Some(plan::describe(&plan, Listing::Notable)), ..started })
}

pub(crate) fn plan(
    backend: &impl Backend,
    submission: &Submission,
    source: &RunId,
) -> Result<(Archive, Plan), Error> {
    let archive = backend.ended(source)?.ok_or_else(|| not_ended(source))?;
    let (recorded, graph) = (archive.run_log()?.decode_graph()?, submission.decode_graph()?);
    let changes = changes::find(backend, &archive, submission, [&recorded, &graph], Scope::NewRun)?;
    let plan = plan::build(&archive, Planner::reusing(&graph, source.clone(), changes))?;
    Ok((archive, plan))
}
