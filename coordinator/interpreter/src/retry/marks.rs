//! Lets a user adopt failed steps when retrying a run, which marks them as succeeded.
//!
//! The user supplies the outputs that those steps should have produced. [`AdoptedSteps::new`] checks
//! them against the graph, and the retry then imports each adopted step as a success with those
//! outputs.

use std::sync::Arc;

use dagmar_run_log::retry::AdoptSteps;
use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::sanitize;
use dagmar_types::graph::{Graph, ParameterKinds, Task};
use dagmar_types::limits::LARGE_VALUE_BYTES;
use dagmar_types::metadata::{StepAdoption, StepMetadata};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::step_path::format_step_path;
use dagmar_types::value::Value;
use dagmar_types::{data, large_value, parameter};

const REASON_BYTES_MAX: usize = 1 << 10;

/// The adopted steps with their outputs, by dot path.
#[derive(Clone, Debug, Default)]
pub struct AdoptedSteps {
    steps: SortedMap<String, Vec<(Arc<str>, Value)>>,
    metadata: StepMetadata,
    reason: Arc<str>,
}

/// Why steps cannot be adopted. Paths are dot paths.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdoptionError {
    #[error("adopting a step requires a reason of at most {REASON_BYTES_MAX} bytes")]
    InvalidReason,
    #[error("{}: there is no such step", cannot_adopt(.path))]
    NoSuchStep { path: String },
    #[error("{}: it is not a task", cannot_adopt(.path))]
    NotATask { path: String },
    #[error("{}: it has neither failed nor been cancelled", cannot_adopt(.path))]
    NotFailed { path: String },
    /// The map, loop or section around the step starts from scratch.
    #[error("{}: its enclosing step would restart", cannot_adopt(.path))]
    InRestartedFrame { path: String },
    #[error("{}: no value for `{}`", cannot_adopt(.path), .names.join("`, `"))]
    MissingOutputs { path: String, names: Vec<String> },
    #[error("no adopted step returns `{}`", sanitize(.name))]
    UnknownOutput { name: String },
    #[error("the output `{name}` must be of type {}", .kind.as_str())]
    WrongType { name: String, kind: ParameterKind },
    /// Only a worker can store a file, an object or a large value.
    #[error(
        "the output `{name}` cannot be set: it is a file, a directory, an object or larger than {} KiB",
        LARGE_VALUE_BYTES >> 10
    )]
    NotInline { name: String },
}

fn cannot_adopt(path: &str) -> String {
    format!("cannot adopt {}", sanitize(&format_step_path(path)))
}

impl AdoptedSteps {
    /// Distributes the outputs in the request among its steps. A step with `returns` gets the
    /// outputs that it declares, and any other step gets all of them.
    pub fn new(
        graph: &Graph,
        request: &AdoptSteps,
        mark: &StepAdoption,
    ) -> Result<Self, AdoptionError> {
        if mark.reason.trim().is_empty() || mark.reason.len() > REASON_BYTES_MAX {
            return Err(AdoptionError::InvalidReason);
        }
        let kinds = ParameterKinds::of(graph);
        let mut steps = SortedMap::new();
        let mut unused: SortedSet<&String> = request.outputs.keys().collect();
        for path in &request.steps {
            let task = task_to_mark(graph, path, request)?;
            let mut outputs = Vec::new();
            for (name, text) in &request.outputs {
                let Some(kind) = accepted_kind(task, name) else {
                    continue;
                };
                let value = parse(name, text, kind, &kinds)?;
                outputs.push((Arc::<str>::from(name.as_str()), value));
                unused.remove(name);
            }
            outputs.sort_by(|a, b| a.0.cmp(&b.0));
            steps.insert(path.clone(), outputs);
        }

        let mut metadata = StepMetadata::default();
        metadata.adoption = Some(Box::new(mark.clone()));
        match unused.first() {
            Some(name) => Err(AdoptionError::UnknownOutput {
                name: (*name).clone(),
            }),
            None => Ok(AdoptedSteps {
                steps,
                metadata,
                reason: mark.to_string().into(),
            }),
        }
    }

    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.steps.keys()
    }

    pub fn contains(&self, path: &str) -> bool {
        self.steps.contains_key(path)
    }

    /// Replaces the result of an adopted step. Its attempts stay, but not the files that they left.
    pub fn apply(&self, node: NodeRecord) -> NodeRecord {
        let outputs = self.steps.get(&*node.path).cloned().unwrap_or_default();
        let status = NodeStatus::Succeeded;
        let reason = self.reason.clone();
        NodeRecord {
            status,
            reason,
            outputs,
            exported: Vec::new(),
            artifacts: Vec::new(),
            metadata: self.metadata.clone(),
            ..node
        }
    }
}

/// The type of the output `name` of a marked task; None if the task does not take that output.
fn accepted_kind(task: &Task, name: &str) -> Option<ParameterKind> {
    if task.returns.is_empty() {
        let is_valid = parameter::is_name(name) && !parameter::is_hidden(name);
        return is_valid.then_some(ParameterKind::Any);
    }
    let declared = task.returns.iter().find(|declared| declared.name == name)?;
    Some(declared.declared_type)
}

/// The task at the path `step`, provided that the request has a value for each of its `returns`.
fn task_to_mark<'g>(
    graph: &'g Graph,
    step: &str,
    request: &AdoptSteps,
) -> Result<&'g Task, AdoptionError> {
    let path = step.to_owned();
    let Some(task) = graph.task_at(step) else {
        // A path such as `each.3` names no step, but an item of a map.
        let exists = graph.resolve_path(step).is_some() || graph.is_map(parent(step));
        return Err(if exists {
            AdoptionError::NotATask { path }
        } else {
            AdoptionError::NoSuchStep { path }
        });
    };

    let declared = task.returns.iter().map(|output| &output.name);
    let names: Vec<_> = declared
        .filter(|name| !request.outputs.contains_key(*name))
        .cloned()
        .collect();
    if names.is_empty() {
        Ok(task)
    } else {
        Err(AdoptionError::MissingOutputs { path, names })
    }
}

/// The path of the frame around a step; empty at the top level.
pub fn parent(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(parent, _)| parent)
}

fn parse(
    name: &str,
    text: &str,
    kind: ParameterKind,
    kinds: &ParameterKinds,
) -> Result<Value, AdoptionError> {
    let not_inline = || AdoptionError::NotInline {
        name: name.to_owned(),
    };
    if kind.is_data() || text.len() > LARGE_VALUE_BYTES {
        return Err(not_inline());
    }

    let parsed = match kind {
        ParameterKind::Any => Some(kinds.parse(name, text)),
        kind => kind.parse(text),
    };
    let value = parsed.ok_or_else(|| AdoptionError::WrongType {
        name: name.to_owned(),
        kind,
    })?;
    let has_references = data::references_in(&value).next().is_some()
        || !large_value::references_in(&value).is_empty();
    if has_references {
        Err(not_inline())
    } else {
        Ok(value)
    }
}
