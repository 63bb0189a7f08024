//! `dagmar retry`: runs failed steps of an ended run again; all others keep their results.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;

use dagmar_api::{NewCode, RunService};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph, NodeKind};
use dagmar_common::ids::{Digest, RunId, SectionNo};
use dagmar_common::record::again::RetrySelection;
use dagmar_common::record::{RunRecord, RunStatus, Submission, words};
use dagmar_coordinator_core::retry::{NoRetry, Plan};
use dagmar_runs::archive::Archive;
use dagmar_runs::retry::{check_files, plan, refusal};
use dagmar_runs::snapshots;
use dagmar_storage::BlobStore;

use crate::arguments::RetryArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::{Reference, bracketed, dotted};
use dagmar_client::Client;
use dagmar_standalone::live::{Live, Standing};
use dagmar_standalone::{git, sources};

use super::find::{choose, find, gone, interrupted, no_such_step, settled, taken_over};
use super::follow::{Verbosity, View};
use super::own::First;
use super::{Session, causes, edited, finish, own, reproduce, run, stdout};

pub fn perform(session: &Session, arguments: &RetryArguments) -> Done {
    let reference = Reference::parse_run("retry", &arguments.run)?;
    if let Some(cluster) = &session.cluster {
        return elsewhere(session, cluster, arguments);
    }
    finish::clean_up(&session.project)?;
    let run = choose(session, &reference)?;
    let names_steps = !(arguments.step.is_empty() && arguments.item.is_empty());
    match settled(&session.project, &run)? {
        Some(Standing::Owned(_)) if names_steps => {
            let found = find(session, run.as_str())?;
            let run_log = found.runs.run_log(&run)?;
            let graph = run_log.decode_graph()?;
            let wanted = wanted(arguments, &run, &graph)?;
            if run_log.record.context.code_snapshot.is_none() {
                edited::check_live(&session.project, &run, (&graph, run_log.entries), &wanted)?;
            }
            return beside(&*found.runs, &run_log.record, wanted);
        }
        standing => check_has_ended(session, &run, standing)?,
    }
    let Some(archive) = Archive::newest(&session.project.history(), &run)? else {
        return Err(gone(&run).into());
    };
    let record = archive.manifest.record.clone();
    let file = own::changed_file(session, &record.context);
    if let Some(file) = file.as_ref().filter(|file| !file.is_gone) {
        return Err(changed(&record, &file.name).into());
    }
    let plan = planned(session, &archive, |graph| wanted(arguments, &run, graph))?;
    if record.context.code_snapshot.is_none() {
        edited::check_ended(&session.project, &archive, &plan)?;
    }

    let generation = record.generation + 1;
    let Some(live) = Live::claim_next(&session.project, &run, generation)? else {
        return Err(taken_over(&run).into());
    };
    hand_on(&archive, &live)?;
    sources::hand_on(&live, &archive.sources()?)?;
    let verbosity = Verbosity::of(arguments.amount);
    if verbosity != Verbosity::Quiet {
        session.hint(&format!("{run}  retry {generation}: {}", keeps(plan.kept())));
        if let Some(gone) = file {
            session.hint(&format!("{gone}; {run} continues with the submitted version"));
        }
    }
    let mut submission =
        Submission::again(record.clone(), archive.graph()?, dagmar_api::new_request_id()?);
    let code = choose_project(session, &mut submission, verbosity)?;
    snapshots::note(&mut submission, &record);
    live.note_jobs(record.context.jobs)?;
    if verbosity != Verbosity::Quiet {
        causes::tell_changed(session, archive.run_log()?, code)?;
    }
    let first = First::Import { submission, generation, steps: plan.steps() };
    own::run_to_end(session, live, first, View { answer: arguments.output, ..View::of(verbosity) })
}

/// Chooses the files for a submission that runs again here: those that are here now, or in a
/// directory without its project those that it had. Returns the project that steps get copies of.
pub fn choose_project(
    session: &Session,
    again: &mut Submission,
    verbosity: Verbosity,
) -> Result<Option<Digest>, Error> {
    let (run, context) = (&again.run, &mut again.context);
    let is_here = own::is_project_of(session, context);
    let kept = context.code_snapshot.or(context.exported_snapshot).filter(|_| !is_here);
    let kept = kept.filter(|kept| reproduce::check_copies(session, run, *kept).is_ok());
    if let Some(kept) = kept {
        context.code_snapshot = Some(kept);
        if verbosity != Verbosity::Quiet {
            session.hint(&format!("  its project is not here: steps get the files that {run} had"));
        }
    } else if context.code_snapshot.is_some() {
        context.code_snapshot = Some(run::copy_project(session, &again.graph, verbosity)?);
    }
    Ok(context.code_snapshot)
}

/// Plans the next generation of a run of this directory.
pub fn planned(
    session: &Session,
    archive: &Archive,
    wanted: impl FnOnce(&Graph) -> Result<RetrySelection, Error>,
) -> Result<Plan, Error> {
    let record = &archive.manifest.record;
    let run = &record.run_id;
    let graph = graph::decode(&archive.graph()?)
        .map_err(|error| Error::new(Code::Damaged, format!("the graph of {run} {error}")))?;
    let plan = plan(archive, &graph, wanted(&graph)?)?.map_err(|why| match why {
        NoRetry::NoSuchStep { path } => no_such_step(run, &path),
        why => refusal(record, why),
    })?;
    check_files(run, &plan, &BlobStore::open(&session.project.catalog())?)?;
    Ok(plan)
}

/// Gives the next generation what the last one noted: the output of attempts, and the identity of
/// their code.
pub fn hand_on(archive: &Archive, live: &Live) -> Result<(), Error> {
    archive.link_logs_into(&live.logs())?;
    for code in &archive.manifest.code {
        git::remember(live.dir(), code)?;
    }
    Ok(())
}

/// Retries a run on a cluster, with the files that are here now if this is its project.
fn elsewhere(session: &Session, cluster: &Arc<Client>, arguments: &RetryArguments) -> Done {
    let found = find(session, &arguments.run)?;
    let run_log = session.service.run_log(&found.run)?;
    let wanted = wanted(arguments, &found.run, &run_log.decode_graph()?)?;
    if run_log.record.status == RunStatus::Running {
        return beside(&**cluster, &run_log.record, wanted);
    }
    let verbosity = Verbosity::of(arguments.amount);
    let context = &run_log.record.context;
    let changed = own::changed_file(session, context);
    let is_here = own::is_project_of(session, context);
    let code = match context.code_snapshot.filter(|_| is_here) {
        Some(then) => {
            Some(run::copy_project(session, &run_log.graph, verbosity)?).filter(|now| *now != then)
        }
        None => None,
    };
    let (earlier, root) = (&context.code_identities, session.project.root());
    let new = |manifest| NewCode {
        manifest,
        identities: git::for_context(earlier, root, dagmar_daemon::clock::wall()),
    };
    let kept =
        cluster.retry(&found.run, dagmar_api::new_request_id()?, wanted, code.map(new), None)?;
    if verbosity != Verbosity::Quiet {
        session.hint(&format!("{}  retry: {}", found.run, keeps(kept)));
        if let Some(file) = changed.filter(|file| !file.is_gone) {
            let (file, run) = (file.name, &found.run);
            session.hint(&format!("  {file} is not that of {run}, which keeps its own files"));
            session.hint(&format!("  dagmar amend {run}    continues it with those that are here"));
        }
        if code.is_some() {
            causes::tell_changed(session, run_log, code)?;
        }
    }
    let view = View { answer: arguments.output, ..View::of(verbosity) };
    crate::follow::wait(session, &found.run, view, None)
}

/// Lets named steps run again while their run goes on elsewhere, and does not wait for them.
fn beside(runs: &dyn RunService, record: &RunRecord, wanted: RetrySelection) -> Done {
    let names: Vec<String> = match &wanted {
        RetrySelection::Named(steps) => steps.iter().map(|step| bracketed(step)).collect(),
        RetrySelection::Failed | RetrySelection::AllFailed => Vec::new(),
    };
    let run = &record.run_id;
    runs.retry(run, dagmar_api::new_request_id()?, wanted, None, None)?;
    let files = match record.context.code_snapshot {
        Some(_) => format!(" with the files that {run} began with"),
        None => String::new(),
    };
    let mut out = stdout();
    names.iter().try_for_each(|name| writeln!(out, "{run}/{name} runs again{files}"))?;
    out.flush()?;
    Ok(Exit::Success)
}

pub fn keeps(steps: u64) -> String {
    let kept = words::format_count(steps, "step");
    format!("{kept} {}", if steps == 1 { "keeps its result" } else { "keep their results" })
}

fn check_has_ended(
    session: &Session,
    run: &RunId,
    standing: Option<Standing>,
) -> Result<(), Error> {
    match standing {
        Some(Standing::Ended) => Ok(()),
        Some(Standing::Owned(owner)) => {
            let pid = owner.pid;
            let message = format!("{run} is still running: process {pid} works on it");
            Err(Error::new(Code::StillRunning, message)
                .with_help(format!("dagmar logs -f {run}    and retry it when it has ended"))
                .with_help(format!(
                    "dagmar retry {run} --step NAME    runs a failed step again now"
                ))
                .with_help(format!("dagmar cancel {run}")))
        }
        // A look at the run removes the remains of a retry that was never accepted.
        Some(Standing::Interrupted) if !find(session, run.as_str())?.is_interrupted => Ok(()),
        Some(Standing::Interrupted) => Err(interrupted(run)),
        None => Err(gone(run)),
    }
}

/// The steps that the command line asks for.
fn wanted(arguments: &RetryArguments, run: &RunId, graph: &Graph) -> Result<RetrySelection, Error> {
    let mut steps = BTreeSet::new();
    for step in &arguments.step {
        let Some(path) = dotted(step) else { return Err(no_such_step(run, step)) };
        steps.insert(path);
    }
    if !arguments.item.is_empty() {
        let map = match (steps.pop_first(), steps.is_empty()) {
            (Some(map), true) => map,
            (None, _) => only_map(graph)?,
            (Some(_), false) => {
                let message = "--item goes with one --step, which names its map";
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("dagmar retry {run} --step MAP --item 3"))
                    .with_help(format!("dagmar retry {run} --step 'MAP[3]' --step OTHER")));
            }
        };
        steps = arguments.item.iter().map(|item| format!("{map}.{item}")).collect();
    }
    Ok(match (steps.is_empty(), arguments.all_failed) {
        (false, _) => RetrySelection::Named(steps),
        (true, true) => RetrySelection::AllFailed,
        (true, false) => RetrySelection::Failed,
    })
}

/// The only map of a pipeline, which `--item` then means.
fn only_map(graph: &Graph) -> Result<String, Error> {
    let mut maps = Vec::new();
    find_maps(graph, SectionNo(0), "", &mut maps);
    match &mut maps[..] {
        [map] => Ok(std::mem::take(map)),
        [] => Err(Error::new(Code::Usage, "the pipeline has no map, so it has no items")
            .with_help("--step NAME instead of --item")),
        _ => {
            let names: Vec<String> = maps.iter().map(|map| bracketed(map)).collect();
            Err(Error::new(Code::Usage, format!("several maps have items: {}", names.join(", ")))
                .with_help("--step MAP --item N"))
        }
    }
}

/// Finds the maps that a run has once, by dot path: those in no other map and in no loop.
fn find_maps(graph: &Graph, section: SectionNo, around: &str, maps: &mut Vec<String>) {
    let steps = graph.section(section);
    for node in steps.nodes() {
        let NodeKind::Composite(composite) = steps.kind(node) else { continue };
        let (composite, path) =
            (graph.composite(composite), format!("{around}{}", steps.name(node)));
        if composite.is_map() {
            maps.push(path);
        } else if !composite.is_loop() {
            for (frame, body) in (0..).zip(composite.sections()) {
                let key = composite.key(frame, body);
                find_maps(graph, body, &format!("{path}.{key}."), maps);
            }
        }
    }
}

/// `file` is the pipeline itself, or one that it nests.
fn changed(record: &RunRecord, file: &str) -> Error {
    let (run, pipeline) = (&record.run_id, &record.context.pipeline_file);
    let message = format!("{file} has changed since {run} was submitted");
    Error::new(Code::PipelineChanged, message)
        .with_detail("a retry runs the pipeline that was submitted, and would ignore the change")
        .with_help(format!("dagmar amend {run}    continues it with the change"))
        .with_help(format!("undo the change, then dagmar retry {run}"))
        .with_help(format!("dagmar run {pipeline}    starts a new run with the change"))
}
