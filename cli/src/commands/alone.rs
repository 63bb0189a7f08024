//! `dagmar run --step`: one step of a pipeline alone, with the values and files of another run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_api::Entries;
use dagmar_common::context::RunContext;
use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::graph::{
    self, Composite, CompositeMode, Given, Graph, NodeKind, SectionBuilder, Task,
};
use dagmar_common::ids::{NodeNo, SectionNo, TaskNo};
use dagmar_common::output::OutputKind;
use dagmar_common::parameter;
use dagmar_common::record::{RunLogEntry, RunRecord, spread, words};
use dagmar_common::value::Value;

use crate::arguments::{AloneArguments, RunArguments};
use crate::pipeline::{Compiled, PipelineSource};
use crate::reference::{bracketed, dotted};
use dagmar_standalone::Project;

use super::Session;
use super::before::Failures;
use super::edited::replaced;
use super::find::{find, known, no_such_attempt, no_such_step};

type Values = Vec<(Arc<str>, Value)>;

/// Files and values that a step saw in an earlier run.
#[derive(Debug, Default)]
pub struct Seen {
    files: Values,
    /// The names of all values that steps had written before it.
    written: Vec<Arc<str>>,
    failures: Failures,
}

/// Adds the values that the step saw in the run of `--from` to those of the pipeline, below `-p`.
pub fn take_values(
    session: &Session,
    arguments: &AloneArguments,
    source: &mut PipelineSource,
) -> Result<Option<Seen>, Error> {
    let (Some(run), Some(step)) = (&arguments.from, &arguments.step) else { return Ok(None) };
    let run = match run.as_str() {
        "@latest" => latest_whole(session, &source.file)?,
        _ => run.clone(),
    };
    let found = find(session, &format!("{run}/{step}"))?;
    let path = found.path.as_deref().unwrap_or_default();
    let run_log = found.runs.run_log(&found.run)?;
    let (seen, values) = seen(run_log.record, run_log.entries, (path, found.attempt))?;
    // The later one of two variables with one name counts, and a declared type still decides.
    source.environment.extend(
        values.iter().map(|(name, value)| (parameter::variable(name), value.spelled().to_owned())),
    );
    Ok(Some(seen))
}

/// Files and values that a step saw in a run.
pub fn seen(
    record: RunRecord,
    entries: Entries,
    (path, attempt): (&str, Option<u32>),
) -> Result<(Seen, Values), Error> {
    let (mut seen, mut is_there) = (None, false);
    let mut failures = Failures::around(path, record.status);
    for entry in entries {
        spread(entry?, &mut |entry| {
            failures.take(&entry);
            if let RunLogEntry::Node(node) = entry
                && *node.path == *path
            {
                is_there = true;
                let chosen = match attempt {
                    Some(number) => node.attempt(number),
                    None => node.attempts.last(),
                };
                seen = chosen.map(|attempt| attempt.parameters.clone());
            }
            Ok::<(), Error>(())
        })?;
    }
    let run = &record.run_id;
    let Some(seen) = seen else {
        return Err(match (is_there, attempt) {
            (false, _) => no_such_step(run, path),
            (true, Some(number)) => no_such_attempt(run, path, number),
            (true, None) => {
                Error::new(Code::NotFound, format!("{} did not run in {run}", bracketed(path)))
                    .with_help(format!("dagmar show {run}"))
                    .with_help("dagmar run FILE --step NAME -p NAME=VALUE    gives it other values")
            }
        });
    };
    let written = seen.iter().map(|(name, _)| name.clone()).collect();
    let all = record.parameters_at_start.into_iter().chain(seen);
    let (files, values): (Values, Values) =
        all.partition(|(name, _)| OutputKind::File.matches(name));
    Ok((Seen { files, written, failures }, values))
}

/// The latest run of this pipeline that was not one of a single step: after some of these,
/// `@latest` still means the run that gave them their values.
fn latest_whole(session: &Session, file: &Path) -> Result<String, Error> {
    let mut runs = known(session)?.runs;
    let file = file.display().to_string();
    if runs.iter().any(|run| run.pipeline == file) {
        runs.retain(|run| run.pipeline == file);
    }
    if runs.iter().any(|run| run.counts.all() > 1) {
        runs.retain(|run| run.counts.all() != 1);
    }
    runs.last()
        .map_or_else(|| session.service.resolve("@latest"), |run| Ok(run.run_id.clone()))
        .map(|run| run.to_string())
}

/// Reduces a compiled pipeline to one step. Without `seen` the step finds the files that lie there.
pub fn cut_out(
    compiled: Compiled,
    source: &PipelineSource,
    arguments: &AloneArguments,
    seen: Option<Seen>,
) -> Result<Compiled, Error> {
    let decoded = graph::decode(&compiled.graph);
    let whole = decoded.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let place = match &arguments.step {
        Some(step) => task_at(&whole, step)?,
        None => only_task(&whole)?,
    };
    let mut task = place.task.clone();
    task.catalog.is_optional |= seen.is_none();
    if arguments.debug {
        (task.time_limit, task.max_attempts, task.cache) = (None, 1, false);
    }
    let mut seen = seen.unwrap_or_default();
    let given = source.arguments.iter().filter_map(|argument| argument.split_once('='));
    seen.written.extend(given.map(|(name, _)| Arc::from(name)));
    let preceding_steps = seen.failures.before(&whole, place.node);
    let context = RunContext { preceding_steps, ..compiled.context };
    let (graph, parameters) = only(&whole, &place, task, (compiled.parameters, seen))?;
    Ok(Compiled { graph, parameters, step_count: 1, context, ..compiled })
}

/// Refuses a step whose files would replace others in the directory.
pub fn check_files(
    project: &Project,
    compiled: &Compiled,
    arguments: &RunArguments,
) -> Result<(), Error> {
    let Some(run) = arguments.alone.from.as_ref().filter(|_| !arguments.isolated) else {
        return Ok(());
    };
    let decoded = graph::decode(&compiled.graph);
    let graph = decoded.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let there = compiled.parameters.iter().filter_map(|(name, value)| DataFile::read(name, value));
    let there = there.map(|file| (file.path.clone(), file)).collect();
    let mut lost = Vec::new();
    for task in &graph.tasks {
        lost.extend(replaced(project, task, &there).into_iter().map(|(name, _)| name));
    }
    let Some(first) = lost.first() else { return Ok(()) };
    let more = match lost.len() {
        1 => String::new(),
        all => format!(" and {} more", all - 1),
    };
    let message = format!("{}{more} would be replaced by the file of {run}", shown(first));
    Err(Error::new(Code::Usage, message)
        .with_detail("no run has kept what the file holds now")
        .with_help("the same with --isolated    runs the step in a copy of the project")
        .with_help("the same without --from    runs it with the files that lie here"))
}

/// A step of an earlier run for a session: it has no time limit, and need not finish its work.
pub fn for_session(
    whole: &Graph,
    path: &str,
    values: (Values, Seen),
    (context, has_files): (&mut RunContext, bool),
) -> Result<(Bytes, Values), Error> {
    let place = task_at(whole, &bracketed(path))?;
    if let Some(before) = values.1.failures.before(whole, place.node) {
        context.preceding_steps = Some(before);
    }
    let mut task = place.task.clone();
    (task.time_limit, task.max_attempts, task.cache) = (None, 1, false);
    task.catalog.put.clear();
    task.returns.clear();
    if !has_files {
        task.catalog.get.clear();
        task.catalog.asked.clear();
    }
    only(whole, &place, task, values)
}

/// A graph of one task, and the values that it gets.
fn only(
    whole: &Graph,
    place: &Place<'_>,
    task: Task,
    (values, seen): (Values, Seen),
) -> Result<(Bytes, Values), Error> {
    let mut parameters: BTreeMap<Arc<str>, Value> = values.into_iter().collect();
    for (composite, frame) in &place.frames {
        check_item(composite, *frame, &parameters)?;
        for (name, value) in given(composite, *frame, &parameters) {
            if !seen.written.contains(&name) {
                parameters.insert(name, value);
            }
        }
    }
    parameters.extend(seen.files);
    let mut root = SectionBuilder::default();
    root.node(&place.name, NodeKind::Task(TaskNo(0)), true);
    let graph = Graph {
        name: whole.name.clone(),
        description: whole.description.clone(),
        parameters: whole.parameters.clone(),
        tasks: vec![task],
        sections: vec![root.finish()],
        ..Graph::default()
    };
    Ok((graph::encode(&graph.finish()).into(), parameters.into_iter().collect()))
}

/// Refuses an item that the list of a map does not have.
fn check_item(
    composite: &Composite,
    frame: u32,
    around: &BTreeMap<Arc<str>, Value>,
) -> Result<(), Error> {
    let CompositeMode::Map { iterate_on, .. } = &composite.mode else { return Ok(()) };
    let items = around.get(iterate_on.as_str()).map(Value::to_json);
    match items.as_ref().and_then(|items| items.as_array()) {
        Some(items) if items.len() <= frame as usize => {
            let have = words::format_count(items.len() as u64, "item");
            let message = format!("there is no item {frame}: `{iterate_on}` has {have}");
            Err(Error::new(Code::NotFound, message).with_help("items are counted from 0"))
        }
        _ => Ok(()),
    }
}

/// The values that a composite gives to the steps of one frame, such as the item of a map.
fn given(composite: &Composite, frame: u32, around: &BTreeMap<Arc<str>, Value>) -> Values {
    let number = |name: &Option<String>| {
        name.iter().map(|name| (name.as_str().into(), Value::from_json(&frame.into()))).collect()
    };
    match &composite.mode {
        CompositeMode::Map { iterate_on, iterate_as, index_as, .. } => {
            let mut values: Values = number(index_as);
            let items = around.get(iterate_on.as_str()).map(Value::to_json);
            let item = items.as_ref().and_then(|items| items.get(frame as usize));
            values.extend(item.map(|item| (iterate_as.as_str().into(), Value::from_json(item))));
            values
        }
        CompositeMode::Loop { index_as, .. } => number(index_as),
        CompositeMode::Nested { with, .. } | CompositeMode::Written { with, .. } => {
            let value = |given: &Given| match given {
                Given::Value { value, .. } => Some(value.clone()),
                Given::Parameter { from, .. } => around.get(from.as_str()).cloned(),
            };
            with.iter().filter_map(|one| Some((one.name().into(), value(one)?))).collect()
        }
        CompositeMode::Parallel { .. } | CompositeMode::Conditional { .. } => Values::new(),
    }
}

/// A task and the frames around it, outermost first.
struct Place<'g> {
    name: String,
    node: (SectionNo, NodeNo),
    task: &'g Task,
    frames: Vec<(&'g Composite, u32)>,
}

/// Finds a task by its path, such as `each[3].ask`.
fn task_at<'g>(graph: &'g Graph, step: &str) -> Result<Place<'g>, Error> {
    let path = dotted(step).unwrap_or_else(|| step.to_owned());
    let (mut section, mut parts) = (SectionNo(0), path.split('.'));
    let mut frames = Vec::new();
    while let Some(name) = parts.next() {
        let here = graph.section(section);
        let Some(node) = here.nodes().find(|node| here.name(*node) == name) else { break };
        match (here.kind(node), parts.next()) {
            (NodeKind::Task(task), None) => {
                let (name, node) = (name.to_owned(), (section, node));
                return Ok(Place { name, node, task: graph.task(task), frames });
            }
            (NodeKind::Composite(composite), Some(key)) => {
                let composite = graph.composite(composite);
                let Some((frame, body)) = composite.frames(key).first().copied() else { break };
                section = body;
                // A reducer has no item.
                frames.extend((composite.reducer() != Some(body)).then_some((composite, frame)));
            }
            (NodeKind::Composite(composite), None) => {
                let composite = graph.composite(composite);
                let Some(number) = composite.sections().first().copied() else { break };
                let body = graph.section(number);
                let inner = body.nodes().next().map_or("STEP", |node| body.name(node));
                let inner = bracketed(&format!("{path}.{}.{inner}", composite.key(0, number)));
                let message = format!("{} holds other steps", shown(step));
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("--step '{inner}'    runs one of them")));
            }
            _ => break,
        }
    }
    let root = graph.root();
    let names: Vec<&str> = root.nodes().map(|node| root.name(node)).take(NAMED_MAX).collect();
    Err(Error::new(Code::NotFound, format!("the pipeline has no task {}", shown(step)))
        .with_detail(format!("its steps are: {}", names.join(", "))))
}

/// Steps that a message names.
const NAMED_MAX: usize = 20;

fn only_task(graph: &Graph) -> Result<Place<'_>, Error> {
    let root = graph.root();
    let mut nodes = root.nodes();
    match (nodes.next().map(|node| (node, root.kind(node))), nodes.next()) {
        (Some((node, NodeKind::Task(task))), None) => {
            let (name, node) = (root.name(node).to_owned(), (SectionNo(0), node));
            Ok(Place { name, node, task: graph.task(task), frames: Vec::new() })
        }
        _ => Err(Error::new(Code::Usage, "--debug is for a single step")
            .with_help("--step NAME --debug")),
    }
}

/// The terminal of this process, to which `--debug` attaches the step.
pub fn terminal(session: &Session) -> Result<PathBuf, Error> {
    if session.cluster.is_some() {
        return Err(Error::new(Code::Usage, "--debug is for runs on this machine")
            .with_help("the same without --on, and without DAGMAR_ADDR"));
    }
    let name = rustix::termios::ttyname(std::io::stdin(), Vec::new());
    let name = name.ok().and_then(|name| name.into_string().ok());
    name.map(PathBuf::from).ok_or_else(|| {
        Error::new(Code::Usage, "--debug needs a terminal")
            .with_detail("the input of this command is something else")
            .with_help("the same without --debug")
    })
}
