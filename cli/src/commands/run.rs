//! `dagmar run`: compiles the pipeline, claims a name, and runs it here or in the background.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::parameter;
use dagmar_common::record::{Submission, words};
use dagmar_runs::archive::Archive;
use dagmar_runs::track;

use crate::arguments::{AloneArguments, RunArguments};
use crate::failure::{Done, Failure};
use crate::pipeline;
use crate::pipeline::{Compiled, PipelineSource};
use crate::render::Screen;
use crate::render::text::escaped;
use dagmar_common::ids::check_run_id;
use dagmar_standalone::code::{self, CodeSnapshot};
use dagmar_standalone::{embedded, git, in_place};

use super::follow::{Verbosity, View};
use super::own::First;
use super::{
    Session, alone, cancel, export, finish, host, images, inside, ls, own, remote, reuse, source,
};

/// `is_local` is the flag `--local`.
pub fn perform(session: &Session, arguments: &RunArguments, is_local: bool) -> Done {
    let mut source = source::to_run(session, arguments)?;
    source.room = session.cluster.is_none().then(|| embedded::room(arguments.jobs));
    let seen = alone::take_values(session, &arguments.alone, &mut source)?;
    let mut compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
    let AloneArguments { step, debug, .. } = &arguments.alone;
    if session.cluster.is_none() && pipeline::elsewhere(&source.configuration).is_some() {
        return export::export(session, (&source, &compiled), None, None, arguments.output);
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
    if session.cluster.is_some() && arguments.jobs.is_some() {
        return Err(no_jobs().into());
    }
    let verbosity = Verbosity::of(arguments.amount);
    if let Some(cluster) = &session.cluster {
        let code = copy_for(session, (&source, &compiled), verbosity)?;
        let submission = submission(session, (&source, compiled), &asked, arguments, Some(code))?;
        return remote::run(session, cluster, asked, submission, arguments);
    }
    inside::check_not_on_cluster(is_local)?;
    finish::clean_up(&session.project)?;
    inside::check_mutexes(&session.project, &compiled.graph)?;
    alone::check_files(&session.project, &compiled, arguments)?;
    let copy = || copy_for(session, (&source, &compiled), verbosity);
    let code = arguments.isolated.then(copy).transpose()?;
    // Before the claim: `@latest` is not this run.
    let earlier = arguments.use_cached.as_ref();
    let earlier = earlier.map(|run| reuse::ended(session, "run", run)).transpose()?;
    if arguments.detach {
        inside::check_detachable()?;
        let submission = submission(session, (&source, compiled), &asked, arguments, code)?;
        return host::begin(session, asked, submission, (arguments, earlier));
    }
    let live = own::claim(&session.project, asked)?;
    live.note_jobs(arguments.jobs)?;
    live.note_terminal(terminal.as_deref())?;
    let head = head(live.run(), &source, &compiled);
    let name = Some(live.run().clone());
    let submission = submission(session, (&source, compiled), &name, arguments, code)?;
    let submission = Submission { run: live.run().clone(), ..submission };
    let (live, first) = match earlier {
        None => (live, First::Submit(submission)),
        Some(earlier) => match take_over(session, &earlier, submission, verbosity) {
            Ok(first) => (live, first),
            Err(error) => return Err(live.remove().err().unwrap_or(error).into()),
        },
    };
    if verbosity == Verbosity::Normal && session.err.is_live {
        session.hint(&head);
    }
    let view = View { verbosity, has_output, answer: arguments.output };
    // The step has the terminal for itself.
    let is_live = session.err.is_live && !debug;
    let session = &Session { err: Screen { is_live, ..session.err }, ..session.clone() };
    own::run_to_end(session, live, first, view)
}

fn no_jobs() -> Error {
    Error::new(Code::Usage, "--jobs is for runs on this machine")
        .with_detail("on a cluster, each worker has its own number of cpus")
        .with_help("max_parallel: N on a step that holds others")
}

/// Begins a run with the results of an earlier one.
fn take_over(
    session: &Session,
    archive: &Archive,
    mut submission: Submission,
    verbosity: Verbosity,
) -> Result<First, Error> {
    let earlier = &archive.manifest.record.run_id;
    reuse::note(&mut submission, earlier);
    let plan = reuse::plan_to_begin(session, archive, &submission, true)?;
    if verbosity != Verbosity::Quiet {
        reuse::tell_taken(session, &submission.run, earlier, (plan.kept(), &plan.told()));
    }
    reuse::begin(session, submission, 0, &plan)
}

/// The name that `RUNNABLE_RUN_ID` gives to the run. Inside a step it is that of the outer run.
fn run_id() -> Option<String> {
    let name = std::env::var("RUNNABLE_RUN_ID").ok().filter(|name| !name.is_empty())?;
    let is_outer = std::env::var("DAGMAR_RUN").is_ok_and(|outer| outer == name);
    (!is_outer).then_some(name)
}

/// `hello-1  pipeline.yaml@3f9c1e  5 steps`
fn head(run: &RunId, source: &PipelineSource, compiled: &Compiled) -> String {
    let file = escaped(&source.file.display().to_string());
    let graph = dagmar_common::graph::Graph::hash(&compiled.graph);
    let steps = words::format_count(compiled.step_count as u64, "step");
    format!("{run}  {file}@{graph:.6}  {steps}")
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

/// Attempts at sending a project whose files change.
const SNAPSHOTS_MAX: usize = 4;

/// Stores the files of the project where its steps get copies of them, and returns the hash that
/// names them in a submission.
pub fn copy_project(
    session: &Session,
    graph: &[u8],
    verbosity: Verbosity,
) -> Result<Digest, Error> {
    let secrets = code::secrets(&session.project, graph)?;
    let mut code = CodeSnapshot::take(&session.project, &secrets)?;
    if let Some(left_out) = code.left_out().filter(|_| verbosity != Verbosity::Quiet) {
        session.hint(&left_out);
    }
    if let Some(warning) = code.credentials_warning() {
        session.hint(&warning);
    }
    let Some(cluster) = &session.cluster else { return code.keep(&session.project) };
    for _ in 1..SNAPSHOTS_MAX {
        match cluster.send_code(session.project.root(), &code.manifest) {
            // A file was written meanwhile.
            Err(error) if error.code == Code::BadProject => {
                code = CodeSnapshot::take(&session.project, &secrets)?;
            }
            sent => return sent,
        }
    }
    cluster.send_code(session.project.root(), &code.manifest)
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
    if compiled.puts_inside && session.cluster.is_none() && code.is_none() {
        let tell = |line: &String| (!arguments.amount.quiet).then(|| session.hint(line));
        change(&mut compiled.graph, |graph| {
            in_place::take_turns(graph).iter().for_each(|line| _ = tell(line));
        })?;
    }
    match track::begin(&mut context, &arguments.tag, name) {
        Ok(variables) => add_variables(&mut compiled.graph, &variables)?,
        // The metrics are told when the run has ended.
        Err(error) => session.hint(&format!("warning: {error}")),
    }
    if session.cluster.is_some() {
        images::note(&mut context, &compiled.graph)?;
        context.code_identities = git::for_context(&[], session.project.root(), ls::now());
    }
    Ok(Submission {
        request: cancel::request()?,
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
