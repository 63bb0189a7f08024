//! What a process takes from its first trial, and cannot change for later ones.
//!
//! A worker runs trials with `concurrency` in one process only if they agree in all of this (see
//! `Residents::key_of` in the worker). The scheduler must tell them apart too. Otherwise it would
//! charge one GPU for `Ask(model="a")` and `Ask(model="b")`, which need one each.

use std::collections::BTreeMap;

use dagmar_common::encoding::encode_into;
use dagmar_common::graph::{BoundTask, Function, Task, TaskCommand, encode_task};
use dagmar_common::python_objects::EXPRESSION_KEY;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::scope::ValueView;

use crate::state::run::RunRow;

/// Names in `with`, as in `sdk/python/src/dagmar/runtime/calls.py`.
const CONSTRUCTOR_PREFIX: &str = "_init_";
const FUNCTION: &str = "_function";

impl RunRow {
    /// Bytes that are equal for two trials of a class only if one process can run both. None unless
    /// the node is a task that can be bound, which every ready node is.
    pub(crate) fn process_setup(&self, row: u32) -> Option<Vec<u8>> {
        let unbound = &self.graph.tasks[self.task_of(row)?.0 as usize];
        let BoundTask { task, arguments } = self.bind(row, unbound).ok()?;
        let path = self.path(row);

        let mut settings = process_settings(&task);
        let mut step = None;
        // The items of one step share a process even if a placeholder gives them different `env`.
        if self.has_env_per_frame(row, unbound) && self.call_identity(row).is_none() {
            settings.environment.env.clear();
            step = Some(wildcard_path(&path));
        }

        let code = self.context.fields.step_snapshots.get(path.as_str());
        let arguments = arguments.unwrap_or_default();
        let loaded = arguments_loaded_once(&task, &arguments);
        // Replicas may be built by different compilers, so this cannot use `Hash`.
        let mut bytes = Vec::new();
        encode_into(&(encode_task(&settings), step, code, loaded), &mut bytes);
        Some(bytes)
    }
}

/// The task without what is sent with each trial, and without the resources, which its class has.
fn process_settings(task: &Task) -> Task {
    let mut function = task.function.clone();
    if let Function::Process(TaskCommand::Python(function)) = &mut function {
        function.python_values.clear();
    }
    Task {
        function,
        environment: task.environment.clone(),
        secrets: task.secrets.clone(),
        trace: task.is_traced(),
        ..Task::default()
    }
}

/// The JSON of the constructor's arguments, of a function that is passed by value, and of the
/// values from which these are computed.
fn arguments_loaded_once<'a>(task: &'a Task, values: &'a ValueView) -> BTreeMap<&'a str, &'a str> {
    let mut pending = Vec::new();
    for argument in task.arguments.iter().flatten() {
        let name = argument.name();
        if name.starts_with(CONSTRUCTOR_PREFIX) || name == FUNCTION {
            pending.push(name);
        }
    }

    let mut found = BTreeMap::new();
    while let Some(name) = pending.pop() {
        let Some((_, value)) = values.get(name) else {
            continue;
        };
        let json = value.raw_json();
        // Any string in an expression may be the name of another argument.
        if found.insert(name, json).is_none() && json.contains(EXPRESSION_KEY) {
            pending.extend(json.split('"'));
        }
    }
    found
}
