//! `dagmar run`: compiles the pipeline, claims a name, and runs it here or in the background.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dagmar_api::{Reuse, StartMode, SubmitRequest};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::parameter;
use dagmar_common::record::{Submission, words};
use dagmar_integrations::sinks::tracker;
use dagmar_standalone::{names, nested};

use crate::arguments::{AloneArguments, RunArguments};
use crate::failure::{Done, Failure};
use crate::pipeline;
use crate::pipeline::{Compiled, PipelineSource};
use crate::render::text::escaped;
use dagmar_common::ids::check_run_id;
use dagmar_standalone::code::{self};
use dagmar_standalone::{embedded, git, in_place};

use super::follow::{Verbosity, View};
use super::{Session, alone, export_pipeline, follow, images, reuse, source};

/// `is_local` is the flag `--local`.
pub fn perform(session: &Session, arguments: &RunArguments, is_local: bool) -> Done {
    session.set_quiet(arguments.amount.quiet);
    let can_run_in_place = session.service.shares_working_tree();
    let mut source = source::to_run(session, arguments)?;
    source.room = can_run_in_place.then(|| embedded::room(arguments.jobs));
    let seen = alone::take_values(session, &arguments.alone, &mut source)?;
    let mut compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
    let AloneArguments { step, debug, .. } = &arguments.alone;
    if can_run_in_place && pipeline::elsewhere(&source.configuration).is_some() {
        return export_pipeline::export(
            session,
            (&source, &compiled),
            None,
            None,
            arguments.output,
        );
    }
    let terminal = debug.then(|| alone::terminal(session)).transpose()?;
    if step.is_some() || *debug {
        compiled = alone::cut_out(compiled, &source, &arguments.alone, seen)?;
    }
    // A single step declares no parameters, and its output is all that there is to see.
    let is_single = source.text.is_some() && !source::is_on_stdin(arguments) || step.is_some();
    let is_shown = is_single && !arguments.amount.quiet && !arguments.detach && !debug;
    let has_output = arguments.logs || is_shown;
    let arguments = &RunArguments { logs: has_output, ..arguments.clone() };
    if !arguments.amount.quiet && !is_single && !compiled.warnings.rendered.is_empty() {
        session.hint(compiled.warnings.rendered.trim_end());
    }
    let asked =
        arguments.run_id.clone().or_else(run_id).as_deref().map(check_run_id).transpose()?;
    if !can_run_in_place && arguments.jobs.is_some() {
        return Err(no_jobs().into());
    }
    if can_run_in_place {
        nested::check_not_on_cluster(is_local)?;
        alone::check_files(&session.project, &compiled, arguments)?;
    }
    let verbosity = Verbosity::of(arguments.amount);
    let is_isolated = arguments.isolated || !can_run_in_place;
    let code =
        is_isolated.then(|| copy_for(session, (&source, &compiled), verbosity)).transpose()?;
    let description = describe(&source, &compiled);
    let (generated, run) = (asked.is_none(), asked.unwrap_or_else(names::generate));
    let submission = submission(session, (&source, compiled), &Some(run.clone()), arguments, code)?;
    let mut submission = Submission { run, generated, ..submission };
    let earlier = arguments.use_cached.as_ref();
    let reuse =
        earlier.map(|earlier| reuse(session, earlier, &mut submission, verbosity)).transpose()?;
    let earlier = submission.context.original_run_id.clone();
    let mode = if arguments.detach {
        StartMode::Detached
    } else {
        StartMode::Attached { detail: verbosity.detail(), terminal }
    };
    let started = session.service.submit(SubmitRequest { submission, reuse, mode })?;
    if let Some(earlier) = earlier.filter(|_| !can_run_in_place && verbosity != Verbosity::Quiet) {
        reuse::tell_taken(
            session,
            &started.run,
            &RunId::new(&earlier),
            (started.kept, &started.steps),
        );
    }
    started.warnings.iter().for_each(|warning| session.notices().info(warning));
    if arguments.detach {
        return follow::report_detached(session, &started.run, arguments.output);
    }
    if verbosity == Verbosity::Normal && session.err.is_live {
        session.hint(&format!("{}  {description}", started.run));
    }
    let mut session = session.clone();
    // A step that is being debugged has the terminal for itself.
    session.err.is_live &= !debug;
    follow::to_end(&session, started, View { verbosity, has_output, answer: arguments.output })
}

/// Submits a recorded run again under another name, and follows it.
pub fn submit_again(
    session: &Session,
    asked: Option<RunId>,
    submission: Submission,
    view: View,
) -> Done {
    let (generated, run) = (asked.is_none(), asked.unwrap_or_else(names::generate));
    let submission = Submission { run, generated, ..submission };
    let started =
        session.service.submit(SubmitRequest { submission, reuse: None, mode: view.attached() })?;
    started.warnings.iter().for_each(|warning| session.notices().info(warning));
    follow::to_end(session, started, view)
}

fn no_jobs() -> Error {
    Error::new(Code::Usage, "--jobs is for runs on this machine")
        .with_detail("on a cluster, each worker has its own number of cpus")
        .with_help("max_parallel: N on a step that holds others")
}

/// The results that `--use-cached` asks for.
fn reuse(
    session: &Session,
    earlier: &str,
    submission: &mut Submission,
    verbosity: Verbosity,
) -> Result<Reuse, Error> {
    if !session.service.shares_working_tree() {
        let earlier = reuse::earlier(session, "run", earlier)?;
        reuse::note(submission, &earlier.run);
        return Ok(Reuse::Earlier(earlier));
    }
    let archive = reuse::ended(session, "run", earlier)?;
    let earlier = &archive.manifest.record.run_id;
    reuse::note(submission, earlier);
    let plan = reuse::plan_to_begin(session, &archive, submission, true)?;
    if verbosity != Verbosity::Quiet {
        reuse::tell_taken(session, &submission.run, earlier, (plan.kept(), &plan.told()));
    }
    reuse::restore(session, submission, &plan)?;
    Ok(Reuse::Taken(dagmar_runs::retry::taken(&plan, 0)?))
}

/// The name that `RUNNABLE_RUN_ID` gives to the run. Inside a step it is that of the outer run.
fn run_id() -> Option<String> {
    let name = std::env::var("RUNNABLE_RUN_ID").ok().filter(|name| !name.is_empty())?;
    let is_outer = std::env::var("DAGMAR_RUN").is_ok_and(|outer| outer == name);
    (!is_outer).then_some(name)
}

/// `pipeline.yaml@3f9c1e  5 steps`
fn describe(source: &PipelineSource, compiled: &Compiled) -> String {
    let file = escaped(&source.file.display().to_string());
    let graph = dagmar_common::graph::Graph::hash(&compiled.graph);
    let steps = words::format_count(compiled.step_count as u64, "step");
    format!("{file}@{graph:.6}  {steps}")
}

/// Stores the files of the project for the steps of a new run.
fn copy_for(
    session: &Session,
    (source, compiled): (&PipelineSource, &Compiled),
    verbosity: Verbosity,
) -> Result<Digest, Error> {
    // Only a program can have its modules elsewhere.
    if source.text.is_some() {
        code::check_modules(&session.project, &compiled.graph)?;
    }
    copy_project(session, &compiled.graph, verbosity)
}

/// Stores the files of the project where its steps get copies of them, and returns the hash that
/// names them in a submission.
pub fn copy_project(
    session: &Session,
    graph: &[u8],
    verbosity: Verbosity,
) -> Result<Digest, Error> {
    session.set_quiet(verbosity == Verbosity::Quiet);
    code::upload(&*session.service, &session.project, graph, &session.notices())
}

/// Builds the submission. Its run id is filled in once a directory is claimed. With `code`, each
/// step gets a copy of these files.
pub fn submission(
    session: &Session,
    (source, mut compiled): (&PipelineSource, Compiled),
    name: &Option<RunId>,
    arguments: &RunArguments,
    code: Option<Digest>,
) -> Result<Submission, Error> {
    let mut context = context(source, &compiled);
    context.jobs = arguments.jobs;
    context.code_snapshot = code;
    let name = name.as_ref().map_or("", |name| name.as_str());
    if compiled.puts_inside && session.service.shares_working_tree() && code.is_none() {
        let tell = |line: &String| (!arguments.amount.quiet).then(|| session.hint(line));
        change(&mut compiled.graph, |graph| {
            in_place::take_turns(graph).iter().for_each(|line| _ = tell(line));
        })?;
    }
    match tracker::begin(&mut context, &arguments.tag, name) {
        Ok(variables) => add_variables(&mut compiled.graph, &variables)?,
        // The metrics are told when the run has ended.
        Err(error) => session.hint(&format!("warning: {error}")),
    }
    if !session.service.shares_working_tree() {
        images::note(&mut context, &compiled.graph)?;
        context.code_identities =
            git::for_context(&[], session.project.root(), dagmar_daemon::clock::wall());
    }
    Ok(Submission {
        request: dagmar_api::new_request_id()?,
        run: RunId::new(""),
        generated: false,
        tag: arguments.tag.clone(),
        context,
        graph: compiled.graph,
        parameters: compiled.parameters,
    })
}

/// Adds variables to the environment of all steps. Those that a step sets itself stay.
fn add_variables(encoded: &mut Bytes, variables: &[(String, String)]) -> Result<(), Error> {
    if variables.is_empty() {
        return Ok(());
    }
    change(encoded, |graph| {
        for task in &mut graph.tasks {
            let env = &mut task.surroundings.env;
            let is_missing =
                |(name, _): &&(String, String)| !env.iter().any(|(known, _)| known == name);
            let added: Vec<_> = variables.iter().filter(is_missing).cloned().collect();
            env.extend(added);
            env.sort();
        }
    })
}

/// Changes an encoded graph.
pub fn change(encoded: &mut Bytes, change: impl FnOnce(&mut Graph)) -> Result<(), Error> {
    let mut graph = graph::decode(encoded)
        .map_err(|error| Error::new(Code::Internal, format!("the graph {error}")))?;
    change(&mut graph);
    *encoded = graph::encode(&graph).into();
    Ok(())
}

/// The files and the services of a new run.
pub fn context(source: &PipelineSource, compiled: &Compiled) -> RunContext {
    let file =
        |path: Option<&Path>| path.map(|path| path.display().to_string()).unwrap_or_default();
    RunContext {
        client: format!("dagmar {}", env!("CARGO_PKG_VERSION")),
        client_host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        pipeline_name: compiled.name.clone(),
        pipeline_file: file(Some(&source.file)),
        pipeline_digest: source.text.is_none().then_some(compiled.source_digest),
        nested_files: compiled
            .nested
            .iter()
            .map(|(file, digest)| (file.clone(), *digest))
            .collect(),
        parameters_file: file(source.parameters_file.as_deref()),
        configuration_file: file(source.configuration.files.first().map(PathBuf::as_path)),
        explicit_parameters: given(source).into_iter().map(str::to_owned).collect(),
        ..compiled.context.clone()
    }
}

/// The parameters that the user gave, in whatever spelling: `amend` gives them again.
fn given(source: &PipelineSource) -> BTreeSet<&str> {
    let arguments = source.arguments.iter().filter_map(|it| it.split_once('='));
    let variables = source.environment.iter().filter_map(|(variable, _)| {
        parameter::PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))
    });
    let values = source.values.keys().map(String::as_str);
    arguments.map(|(name, _)| name.trim_end_matches(':')).chain(variables).chain(values).collect()
}
