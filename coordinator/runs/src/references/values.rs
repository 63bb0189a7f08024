//! Reads the value that a reference selects in one run: its result, or outputs of one of its steps.
//!
//! A reference is a parameter that takes its value from another run. Once `targets` has found that
//! run, this module applies the `/STEP` and `:OUTPUT` parts of the reference to its run log.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use dagmar_api::steps::{find_step, for_each_step};
use dagmar_api::{RunLog, RunService, no_such_step};
use dagmar_history::Archive;
use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry, RunStatus};
use dagmar_types::artifact::Artifact;
use dagmar_types::collections::SortedMap;
use dagmar_types::data::DataRef;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, Task, decode_result};
use dagmar_types::ids::Digest;
use dagmar_types::large_value::{self, ValueBudget};
use dagmar_types::limits::RESULT_BYTES_MAX;
use dagmar_types::markers::has_markers;
use dagmar_types::parameter::is_hidden;
use dagmar_types::python_objects;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::value::Value;

use super::expressions;

/// How many outputs an error message lists.
const LISTED_OUTPUTS_MAX: usize = 10;
/// The name of a directory with files that a step has stored from its working directory itself.
const UNNAMED_DIRECTORY: &str = "files";

/// The value that a reference to this run would get. `step` is a dot path.
pub fn value_of(
    archive: &Archive,
    step: Option<&str>,
    output: Option<&str>,
) -> Result<Value, Error> {
    select(archive.run_log()?, step, output)
}

pub(super) fn select(
    run_log: RunLog,
    step: Option<&str>,
    output: Option<&str>,
) -> Result<Value, Error> {
    let run = &run_log.record.run_id;
    match (step, output) {
        (Some(step), _) => output_of_step(run_log, step, output),
        (None, Some(name)) => output_of_run(run_log, name),
        (None, None) => result_of(&run_log)?.ok_or_else(|| {
            Error::new(Code::Usage, format!("{run} has no result")).with_help(
                "add `result: $NAME` to its pipeline, or name a step with `/STEP` or an output \
                 with `:NAME`",
            )
        }),
    }
}

/// None if the pipeline has no `result`, or if no step has produced it.
pub(super) fn result_of(run_log: &RunLog) -> Result<Option<Value>, Error> {
    let result =
        decode_result(&run_log.graph).map_err(|error| Error::from_cause(Code::BadGraph, error))?;
    match result {
        Some(result) => expressions::evaluate(&result, &run_log.record.final_parameters),
        None => Ok(None),
    }
}

/// The result of a successful run for API clients, which cannot load Python objects. None if there
/// is none, or if it is too large or malformed: that must not keep anyone from reading the run.
pub fn plain_result(service: &dyn RunService, run_log: &RunLog) -> Option<Value> {
    if run_log.record.status != RunStatus::Succeeded {
        return None;
    }
    let stored = result_of(run_log).ok()??;
    if large_value::claimed_bytes(&stored) > RESULT_BYTES_MAX {
        return None;
    }
    let read = |blob| read_result_text(service, blob);
    let resolved = ValueBudget::new(RESULT_BYTES_MAX).resolve(&stored, &read);
    let result = python_objects::with_views(&resolved.ok()?);
    (result.raw_json().len() <= RESULT_BYTES_MAX).then_some(result)
}

/// Reads just enough of a large value to exceed the limit on results.
fn read_result_text(service: &dyn RunService, blob: Digest) -> Result<String, Error> {
    let mut text = String::new();
    for file in service.open_blobs(&[blob], &std::env::temp_dir())? {
        let read = file
            .take(RESULT_BYTES_MAX as u64 + 1)
            .read_to_string(&mut text);
        read.map_err(|error| Error::wrap(Code::Storage, "cannot read a large value", error))?;
    }
    // A step can forge a reference to any file.
    Value::parse(&text).map_err(|error| Error::wrap(Code::BadProject, "invalid value", error))?;
    Ok(text)
}

/// A final parameter of the run, or else the artifact that its steps have stored at this path.
fn output_of_run(run_log: RunLog, name: &str) -> Result<Value, Error> {
    let run = &run_log.record.run_id;
    let missing = match named_output(&run_log.record.final_parameters, &[], name, run.as_str()) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };

    let mut found = None;
    for entry in run_log.entries {
        if let RunLogEntry::Node(step) = entry?
            && step.status == NodeStatus::Succeeded
            && let Some(artifact) = stored_artifacts(&step.artifacts).remove(name)
        {
            if found.as_ref().is_some_and(|other| *other != artifact) {
                let message = format!("several steps of {run} have stored {}", sanitize(name));
                return Err(Error::new(Code::Usage, message).with_help("name one with `/STEP`"));
            }
            found = Some(artifact);
        }
    }
    found.ok_or(missing)
}

/// Without `output`, this is what the step has returned, or else the artifacts that it has stored.
fn output_of_step(run_log: RunLog, path: &str, output: Option<&str>) -> Result<Value, Error> {
    let owner = format_step_reference(&run_log.record.run_id, path);
    let graph = run_log.decode_graph()?;
    let step = match DynamicFunction::at(&graph, path) {
        Some(function) => function.read(run_log)?,
        None => find_step(run_log, path)?,
    };
    if step.status != NodeStatus::Succeeded {
        let message = format!("{owner} has not succeeded");
        return Err(Error::new(Code::Usage, message).with_help(format!("dagmar show {owner}")));
    }
    if let Some(name) = output {
        return named_output(&step.outputs, &step.artifacts, name, &owner);
    }
    if let Some(names) = graph.task_at(path).and_then(tuple_elements)
        && let Some(tuple) = expressions::evaluate(&expressions::tuple_of(&names), &step.outputs)?
    {
        return Ok(tuple);
    }

    let mut outputs = returned_values(&step.outputs);
    // A composite also collects the hidden values that generated steps pass to each other.
    if graph.task_at(path).is_none() && outputs.keys().any(|name| !is_hidden(name)) {
        outputs.retain(|name, _| !is_hidden(name));
    }
    if outputs.is_empty() {
        outputs = stored_artifacts(&step.artifacts);
    }
    if outputs.len() > 1 {
        return Ok(object_of(&outputs));
    }
    outputs.into_values().next().ok_or_else(|| {
        Error::new(Code::Usage, format!("{owner} has no outputs"))
            .with_help("let the step return a value, or store a file with `catalog.put`")
    })
}

/// The two steps that run a `@dynamic` function: its body, and the section with what it calls.
struct DynamicFunction<'a> {
    body_path: &'a str,
    section_path: String,
    /// The output that holds what the function returns.
    result: &'a str,
}

impl<'a> DynamicFunction<'a> {
    fn at(graph: &'a Graph, path: &'a str) -> Option<Self> {
        let body = graph.resolve_path(path)?.pop()?;
        let calls = graph.calls_section(body.section, body.node)?;
        let siblings = graph.section(body.section);
        let prefix = path.strip_suffix(siblings.name(body.node))?;
        Some(DynamicFunction {
            body_path: path,
            section_path: format!("{prefix}{}", siblings.name(calls)),
            result: graph.task_at(path)?.returns.last()?.name.as_str(),
        })
    }

    /// Reads both steps as one task, which has returned the function's result and nothing else.
    fn read(&self, run_log: RunLog) -> Result<NodeRecord, Error> {
        let mut body = None;
        let mut section = None;
        for_each_step(run_log.entries, |step| {
            if *step.path == *self.body_path {
                body = Some(step);
            } else if *step.path == *self.section_path {
                section = Some(step);
            }
            Ok(())
        })?;
        let (Some(mut body), Some(section)) = (body, section) else {
            return Err(no_such_step(&run_log.record.run_id, self.body_path));
        };

        if body.status == NodeStatus::Succeeded {
            body.status = section.status;
        }
        body.outputs.retain(|(name, _)| **name == *self.result);
        // A function that never waits returns a placeholder, which its section overwrites.
        for (name, value) in &mut body.outputs {
            if let Some(computed) = find(&section.outputs, name) {
                *value = computed.clone();
            }
        }
        Ok(body)
    }
}

/// The Python SDK stores a tuple that a task returns as the outputs `NAME__0`, `NAME__1` and so on.
fn tuple_elements(task: &Task) -> Option<Vec<&str>> {
    let names: Vec<&str> = task.returns.iter().map(|entry| &*entry.name).collect();
    let base = names.first()?.strip_suffix("__0")?;
    let mut positions = names.iter().enumerate();
    let is_tuple = positions.all(|(index, name)| *name == format!("{base}__{index}"));
    is_tuple.then_some(names)
}

fn named_output(
    outputs: &[(Arc<str>, Value)],
    artifacts: &[Artifact],
    name: &str,
    owner: &str,
) -> Result<Value, Error> {
    let mut all = stored_artifacts(artifacts);
    all.extend(returned_values(outputs));
    all.remove(name).ok_or_else(|| {
        let listed = all.keys().take(LISTED_OUTPUTS_MAX);
        let names: Vec<String> = listed.map(|name| sanitize(name)).collect();
        let message = format!("{owner} has no output {}", sanitize(name));
        Error::new(Code::Usage, message)
            .with_detail(format!("its outputs: [{}]", names.join(", ")))
            .with_help(format!("dagmar show {owner}"))
    })
}

fn returned_values(outputs: &[(Arc<str>, Value)]) -> SortedMap<String, Value> {
    let values = outputs.iter();
    values
        .map(|(name, value)| (name.to_string(), value.clone()))
        .collect()
}

/// The artifacts as `file` and `dir` values, by path. If several patterns have stored files of one
/// directory, its value is a list with a directory for each of them.
fn stored_artifacts(artifacts: &[Artifact]) -> SortedMap<String, Value> {
    let mut by_path = SortedMap::<String, Vec<String>>::new();
    for artifact in artifacts.iter().filter(|artifact| artifact.is_stored()) {
        let path = match artifact.path() {
            "" => UNNAMED_DIRECTORY,
            path => path,
        };
        let name = PathBuf::from(path);
        let data = match artifact {
            Artifact::File(file) => DataRef::File {
                name,
                content: file.content(),
            },
            Artifact::Tree(stored) => DataRef::Dir {
                name,
                tree: stored.tree,
            },
        };
        let parts = by_path.entry(path.to_owned()).or_default();
        parts.push(data.to_value().raw_json().to_owned());
    }

    let combine = |parts: &[String]| match parts {
        [only] => Value::from_raw_json(only.as_str()),
        several => Value::from_raw_json(format!("[{}]", several.join(", "))),
    };
    by_path
        .into_iter()
        .map(|(path, parts)| (path, combine(&parts)))
        .collect()
}

pub(super) fn object_of(fields: &SortedMap<String, Value>) -> Value {
    let entries: Vec<String> = fields
        .iter()
        .map(|(key, value)| format!("{}: {}", Value::text(key).raw_json(), value.raw_json()))
        .collect();
    Value::from_raw_json(format!("{{{}}}", entries.join(", ")))
}

pub(super) fn find<'a>(values: &'a [(Arc<str>, Value)], name: &str) -> Option<&'a Value> {
    let found = values.iter().find(|(other, _)| **other == *name);
    found.map(|(_, value)| value)
}

/// Refuses a value that the steps of the receiving run would misread.
pub(super) fn check_readable(value: &Value, is_all_python: bool) -> Result<(), Error> {
    // Such a marker would let the author of the result choose a file on the receiver's worker.
    if has_markers(value) {
        let message = "the result names a file that was not stored";
        return Err(Error::new(Code::Usage, message).with_help("return the file from a step"));
    }
    if expressions::needs_python(value) && !is_all_python {
        let message = "the result is computed in the body of a Python pipeline, and this run has \
                       steps that are not Python functions";
        return Err(Error::new(Code::Usage, message).with_help("compute the result in a task"));
    }
    Ok(())
}
