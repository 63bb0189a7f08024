//! `dagmar amend`: continues an ended run with a changed pipeline.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_common::parameter;
use dagmar_common::record::again::Earlier;
use dagmar_common::record::{RunRecord, Submission};
use dagmar_common::value::Value;
use dagmar_coordinator::services::{Runs, Story};
use serde_json::Value as Json;

use crate::arguments::{AmendArguments, RunArguments};
use crate::failure::{Done, Failure};
use crate::local::client::Client;
use crate::local::live::Live;

use super::find::{find, taken_over};
use super::follow::{Verbosity, View};
use super::{Session, finish, own, pause, remote, retry, reuse, run, source};

pub fn perform(session: &Session, arguments: &AmendArguments) -> Done {
    let verbosity = Verbosity::of(arguments.amount);
    let view = View { answer: arguments.output, ..View::of(verbosity) };
    {
        // The process of a run ends only after its last client.
        let found = find(session, &arguments.run)?;
        if !found.is_interrupted {
            pause::cancel(&*found.runs, &found.run)?;
        }
    }
    if let Some(cluster) = &session.cluster {
        return elsewhere(session, cluster, arguments, view);
    }
    finish::clean_up(&session.project)?;
    let archive = reuse::ended(session, "amend", &arguments.run)?;
    let record = &archive.manifest.record;
    let (run, generation) = (record.run_id.clone(), record.generation + 1);
    let submission = submission(session, arguments, archive.story()?, verbosity)?;
    let plan = reuse::plan(session, &archive, &submission, false)?;
    let Some(live) = Live::claim_next(&session.project, &run, generation)? else {
        return Err(taken_over(&run).into());
    };
    retry::hand_on(&archive, &live)?;
    live.note_jobs(jobs(record))?;
    if verbosity != Verbosity::Quiet {
        reuse::tell_amended(session, &run, (plan.kept(), &plan.told()));
    }
    let first = reuse::begin(session, submission, generation, &plan)?;
    own::run_to_end(session, live, first, view)
}

/// Continues a run on a cluster, with the files that are here now.
fn elsewhere(
    session: &Session,
    cluster: &Arc<Client>,
    arguments: &AmendArguments,
    view: View,
) -> Done {
    let earlier = reuse::earlier(session, "amend", &arguments.run)?;
    let earlier = Earlier { goes_on: true, ..earlier };
    let story = cluster.story(&earlier.run)?;
    let submission = submission(session, arguments, story, view.verbosity)?;
    let planned = cluster.submit_after(submission, &earlier)?;
    if view.verbosity != Verbosity::Quiet {
        reuse::tell_amended(session, &planned.run, (planned.kept, &planned.steps));
    }
    remote::watch(session, cluster, &planned.run, view)?;
    remote::tell_end(session, &**cluster, &planned.run, view)
}

/// The changed pipeline, with the values that the run was given at first.
fn submission(
    session: &Session,
    arguments: &AmendArguments,
    story: Story,
    verbosity: Verbosity,
) -> Result<Submission, Failure> {
    let (earlier, record) = (story.decode_graph()?, story.record);
    let context = record.context.to_json();
    let own = context["pipeline_file"].as_str().map(PathBuf::from);
    let file = arguments.file.clone().or(own);
    let mut source = source::of(session, "amend", file.as_deref(), &arguments.parameters)?;
    if arguments.parameters.params.is_none() {
        let default = |name: &str| {
            let declared = earlier.parameters.iter().find(|declared| declared.name == name);
            declared.and_then(|declared| declared.default.as_ref())
        };
        let given = record.parameters_at_start.iter();
        let names = context[run::GIVEN].as_array();
        let is_given = |name: &str| names.is_some_and(|it| it.iter().any(|given| given == name));
        let given = given.filter(|(name, value)| is_given(name) || default(name) != Some(value));
        let given = given.map(|(name, value)| (parameter::variable(name), value.spelled().into()));
        // The later one of two variables with one name counts.
        source.environment.splice(0..0, given);
    }
    let compiled = session.wires.compile(&source).map_err(Failure::Rejected)?;
    if verbosity != Verbosity::Quiet && !compiled.warnings.rendered.is_empty() {
        session.hint(compiled.warnings.rendered.trim_end());
    }
    let has_copies = session.cluster.is_some() || context[run::CODE].is_string();
    let code = has_copies.then(|| run::copy_project(session, verbosity)).transpose()?;
    let like = RunArguments {
        tag: record.tag.clone(),
        jobs: jobs(&record),
        amount: arguments.amount,
        ..RunArguments::default()
    };
    let name = Some(record.run_id.clone());
    let submission = run::submission(session, (&source, compiled), &name, &like, code)?;
    let mut new = submission.context.to_json();
    if let (Some(earlier), Some(Json::Array(all))) =
        (context[run::IDENTITIES].as_array(), new.get_mut(run::IDENTITIES))
    {
        all.splice(..0, earlier.iter().cloned());
    }
    Ok(Submission { run: record.run_id, context: Value::from_json(&new), ..submission })
}

fn jobs(record: &RunRecord) -> Option<u32> {
    record.context.to_json()[run::JOBS].as_u64().and_then(|jobs| jobs.try_into().ok())
}
