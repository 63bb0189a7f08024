//! `dagmar amend`: continues an ended run with a changed pipeline.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_api::{RunLog, RunService};
use dagmar_common::error::Error;
use dagmar_common::parameter;
use dagmar_common::record::Submission;
use dagmar_common::record::again::Earlier;

use crate::arguments::{AmendArguments, RunArguments};
use crate::failure::{Done, Failure};
use crate::reference::Reference;
use dagmar_client::Client;
use dagmar_standalone::live::Live;

use super::find::{find, taken_over};
use super::follow::{Verbosity, View};
use super::{Session, finish, own, pause, retry, reuse, run, source};

pub fn perform(session: &Session, arguments: &AmendArguments) -> Done {
    Reference::parse_run("amend", &arguments.run)?;
    let verbosity = Verbosity::of(arguments.amount);
    let view = View { answer: arguments.output, ..View::of(verbosity) };
    let submission = {
        // The process of a run ends only after its last client.
        let found = find(session, &arguments.run)?;
        // A mistake in the changed pipeline leaves a paused run as it is.
        let submission =
            submission(session, arguments, found.runs.run_log(&found.run)?, verbosity)?;
        if !found.is_interrupted {
            pause::cancel(session, &*found.runs, &found.run, "with a changed pipeline", &|| {
                check(session, &*found.runs, &submission)
            })?;
        }
        submission
    };
    if let Some(cluster) = &session.cluster {
        return elsewhere(session, cluster, submission, view);
    }
    finish::clean_up(&session.project)?;
    let archive = reuse::ended(session, "amend", submission.run.as_str())?;
    let record = &archive.manifest.record;
    let (run, generation) = (record.run_id.clone(), record.generation + 1);
    let plan = reuse::plan_to_begin(session, &archive, &submission, false)?;
    let Some(live) = Live::claim_next(&session.project, &run, generation)? else {
        return Err(taken_over(&run).into());
    };
    retry::hand_on(&archive, &live)?;
    live.note_jobs(record.context.jobs)?;
    if verbosity != Verbosity::Quiet {
        reuse::tell_amended(session, &run, (plan.kept(), &plan.told()));
    }
    let first = reuse::begin(session, submission, generation, &plan)?;
    own::run_to_end(session, live, first, view)
}

/// Plans for a paused run, only to meet the refusals.
fn check(session: &Session, runs: &dyn RunService, submission: &Submission) -> Result<(), Error> {
    if let Some(cluster) = &session.cluster {
        let earlier = Earlier { run: submission.run.clone(), goes_on: true, only_plan: true };
        return cluster
            .submit(dagmar_api::SubmitRequest {
                reuse: Some(dagmar_api::Reuse::Earlier(earlier)),
                ..submission.clone().into()
            })
            .map(drop);
    }
    let draft = pause::draft(&session.project, runs, &submission.run)?;
    reuse::plan_to_begin(session, &draft, submission, false).map(drop)
}

/// Continues a run on a cluster, with the files that are here now.
fn elsewhere(session: &Session, cluster: &Arc<Client>, submission: Submission, view: View) -> Done {
    let earlier = Earlier { run: submission.run.clone(), goes_on: true, only_plan: false };
    let planned = cluster.submit(dagmar_api::SubmitRequest {
        reuse: Some(dagmar_api::Reuse::Earlier(earlier.clone())),
        ..submission.into()
    })?;
    if view.verbosity != Verbosity::Quiet {
        reuse::tell_amended(session, &planned.run, (planned.kept, &planned.steps));
    }
    crate::follow::wait(session, &planned.run, view, None)
}

/// The changed pipeline, with the configuration and the values that the run was given at first.
fn submission(
    session: &Session,
    arguments: &AmendArguments,
    run_log: RunLog,
    verbosity: Verbosity,
) -> Result<Submission, Failure> {
    let (earlier, record) = (run_log.decode_graph()?, run_log.record);
    let context = &record.context;
    let path = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
    let file = arguments.file.clone().or(path(&context.pipeline_file));
    let mut parameters = arguments.parameters.clone();
    parameters.config = parameters.config.or(path(&context.configuration_file));
    let mut source = source::of(session, "amend", file.as_deref(), &parameters)?;
    let default = |name: &str| {
        let declared = earlier.parameters.iter().find(|declared| declared.name == name);
        declared.and_then(|declared| declared.default.as_ref())
    };
    let is_given = |name: &str| context.explicit_parameters.iter().any(|given| given == name);
    // A file of parameters takes the place of the first one.
    let has_file = source.parameters_file.is_some();
    let given = record.parameters_at_start.iter();
    let given = given.filter(|(name, it)| is_given(name) || !has_file && default(name) != Some(it));
    let given = given.map(|(name, value)| (parameter::variable(name), value.spelled().into()));
    // The later one of two variables with one name counts.
    source.environment.splice(0..0, given);
    let compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
    if verbosity != Verbosity::Quiet && !compiled.warnings.rendered.is_empty() {
        session.hint(compiled.warnings.rendered.trim_end());
    }
    let has_copies = session.cluster.is_some() || context.code_snapshot.is_some();
    let code =
        has_copies.then(|| run::copy_project(session, &compiled.graph, verbosity)).transpose()?;
    let like = RunArguments {
        tag: record.tag.clone(),
        jobs: context.jobs,
        amount: arguments.amount,
        ..RunArguments::default()
    };
    let name = Some(record.run_id.clone());
    let mut submission = run::submission(session, (&source, compiled), &name, &like, code)?;
    if session.cluster.is_some() {
        submission.context.code_identities.splice(..0, record.context.code_identities);
    }
    Ok(Submission { run: record.run_id, ..submission })
}
