//! Which trials a resident process can serve (decision 0069).
//!
//! A *resident* process stays alive between the trials of a Python function with `reuse`, so that
//! expensive setup, such as loading a model in a constructor, happens once.

use dagmar_common::graph::{Function, PythonFunction, Task, TaskCommand};
use dagmar_common::python_objects::EXPRESSION_KEY;
use dagmar_common::scope::Scope;
use dagmar_common::value::Value;

use super::location::runs_directly;
use super::parameters::Parameters;

/// Names in `with`, as in `sdk/python/src/dagmar/runtime/calls.py`.
const CONSTRUCTOR_PREFIX: &str = "_init_";
const FUNCTION: &str = "_function";

/// The function of a task that asks for a resident process, and can have one.
pub fn resident_function(task: &Task) -> Option<&PythonFunction> {
    let Function::Process(TaskCommand::Python(function)) = &task.function else {
        return None;
    };
    let is_possible = runs_directly(task) && !task.guarantees.exclusive;
    (function.is_resident && is_possible).then_some(function)
}

/// The thousandths of a CPU that fall to one trial, if its process runs as many as it can.
pub fn cpu_share(task: &Task) -> u32 {
    task.resources.cpu_millis / task.concurrency().unwrap_or(1).max(1)
}

/// The arguments that a resident process loads once: those of the constructor, a function that is
/// passed by value, and the values from which these are computed.
pub fn process_arguments(task: &Task, scope: &Scope) -> Parameters {
    let names = || {
        task.arguments
            .iter()
            .flatten()
            .map(|argument| argument.name())
    };

    let is_loaded_once = |name: &&str| name.starts_with(CONSTRUCTOR_PREFIX) || *name == FUNCTION;
    let mut found = Parameters::new();
    let mut pending = Vec::from_iter(names().filter(is_loaded_once));
    while let Some(name) = pending.pop() {
        let Some(value) = scope.get(name) else {
            continue;
        };
        if found.insert(name.into(), value.clone()).is_some() {
            continue;
        }

        let json = value.raw_json();
        // An expression can refer to other arguments. Search its text for their quoted names, which
        // may find too many but misses none.
        if json.contains(EXPRESSION_KEY) {
            pending.extend(names().filter(|name| json.contains(Value::text(name).raw_json())));
        }
    }
    found
}
