//! Keeps a retry from running a rolled-back version of a deployed pipeline or keeping its steps, and
//! from overwriting a later build.
//!
//! `retry --latest` moves a run to another version, so its results can come from several. The run
//! records all of them, because any one may be rolled back later.

use dagmar_automation::deployment::DeployedPipeline;
use dagmar_interpreter::retry::PlanReason;
use dagmar_run_log::Submission;
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};

use crate::RunBackend;

/// The state machine checks this too, but only after a paused run has been ended, and not in a dry
/// run.
pub(super) fn check_may_run(backend: &impl RunBackend, next: &Submission) -> Result<(), Error> {
    if let Some(deployment) = &next.context.deployment
        && let Some(pipeline) = backend.deployed_pipeline(&deployment.pipeline)?
    {
        // This comes first, because `--latest` would not help a replaced run.
        pipeline
            .check_not_replaced(&next.run, &next.context)
            .map_err(|refused| refused.error())?;
        pipeline
            .check_may_run(&deployment.pipeline, &[deployment.version], Some(&next.run))
            .map_err(|refused| refused.error())?;
        check_would_count(&pipeline, next)?;
    }
    Ok(())
}

/// Refuses to write over a built partition with a retry that would leave no trace in its record.
fn check_would_count(pipeline: &DeployedPipeline, next: &Submission) -> Result<(), Error> {
    let context = &next.context;
    let mut own = context.partition.iter().flat_map(|own| own.range().ids());
    if context.write_stamp().is_none() || !own.any(|id| pipeline.has_data(&id)) {
        return Ok(());
    }
    let settings = next.decode_graph()?.settings;
    if pipeline.has_parameters_of(context, &settings, &|| next.parameters.clone()) {
        return Ok(());
    }
    let run = &next.run;
    let message = format!(
        "a retry of {run} would overwrite its partition with other parameters than the deployed ones"
    );
    Err(Error::new(Code::Usage, message).with_help(format!(
        "dagmar retry {run} --latest    uses the deployed ones"
    )))
}

/// A reason to keep none of the steps of `earlier`. Even a step that a good version has run may have
/// been followed by a bad one that overwrote its data.
pub(crate) fn rollback_reason(
    backend: &impl RunBackend,
    earlier: &RunContext,
) -> Result<Option<PlanReason>, Error> {
    let Some(deployment) = &earlier.deployment else {
        return Ok(None);
    };
    let pipeline = backend.deployed_pipeline(&deployment.pipeline)?;
    let version = pipeline.and_then(|pipeline| pipeline.first_rolled_back(deployment.versions()));
    Ok(version.map(|version| PlanReason::Unusable(format!("version {version} was rolled back"))))
}

/// Records in `next` the versions of `earlier`, unless it `starts_afresh`.
pub(super) fn record_kept(next: &mut RunContext, earlier: &RunContext, starts_afresh: bool) {
    let (Some(next), Some(earlier)) = (&mut next.deployment, &earlier.deployment) else {
        return;
    };
    next.kept_versions.clear();
    if !starts_afresh {
        let version = next.version;
        let others = earlier.versions().filter(|other| *other != version);
        next.kept_versions.extend(others);
    }
}
