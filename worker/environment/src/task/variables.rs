//! Environment variables that Dagmar sets for every task.

use std::{env, fs};

use dagmar_supervisor::environment::RESIDENT_VARIABLE;
use dagmar_supervisor::variables::Variables;
use dagmar_types::code_identity::PINNED_IMAGE_VARIABLE;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Task;
use dagmar_types::{parameter, step_metrics, tracker_variables};
use serde_json::{Map, Value as Json};

use super::{ranks, thread_counts};

/// Set for the steps of a cluster, and not for those of a local run.
pub const ON_CLUSTER: &str = "DAGMAR_ON_CLUSTER";

/// Set for a step that runs under the tracer.
pub const TRACED: &str = "DAGMAR_TRACED";
/// For a step in a resident process: the file for the tracer's report on this step.
pub const TRACE_REPORT: &str = "DAGMAR_TRACE_REPORT";

/// For a `@dg.task` with short arguments: its parameters, instead of their file.
pub const ARGUMENTS: &str = "DAGMAR_ARGUMENTS";
/// Makes a resident process run its calls at the same time. The value is their greatest number.
pub const CONCURRENCY: &str = "DAGMAR_CONCURRENCY";
/// Makes a resident process end unless its next call would run as in a new one.
pub const SHORT_CALLS: &str = "DAGMAR_SHORT_CALLS";

/// The private directory of an attempt.
pub const SCRATCH: &str = "DAGMAR_SCRATCH";
/// The directory that is saved for the next attempt of a step.
pub const CHECKPOINT: &str = "DAGMAR_CHECKPOINT";
/// The file to which an attempt appends its metrics.
pub const METRICS: &str = "DAGMAR_METRICS";

/// The socket on which an attempt asks for data, and the token with which it identifies itself.
pub const DATA_SOCKET: &str = "DAGMAR_DATA_SOCKET";
pub const DATA_TOKEN: &str = "DAGMAR_DATA_TOKEN";
/// Tells the Python SDK what the attempt may add to its run.
pub const ADDED_WORK: &str = "DAGMAR_ADDED_WORK";

/// The file in which the Python SDK describes a container, or the host of an executor plugin.
pub const ENVIRONMENT_REPORT: &str = "DAGMAR_ENVIRONMENT_REPORT";
/// The directory in which a managed environment finds the editable packages of the project.
pub const EDITABLE_ROOT: &str = "DAGMAR_EDITABLE_ROOT";

/// Set for a step that runs in a copy of the project.
pub const IN_COPY: &str = "DAGMAR_IN_COPY";

/// In a local run of a Python program: the directory with the copies of its pinned modules. The
/// worker has this variable itself, so that fork servers inherit it too.
pub const PINNED_MODULES: &str = "DAGMAR_PINNED_MODULES";

/// Variables that we set for every task, and that are never inherited.
pub const RESERVED: [&str; 42] = [
    ON_CLUSTER,
    TRACED,
    SCRATCH,
    CHECKPOINT,
    METRICS,
    DATA_SOCKET,
    DATA_TOKEN,
    ADDED_WORK,
    ENVIRONMENT_REPORT,
    EDITABLE_ROOT,
    IN_COPY,
    RESIDENT_VARIABLE,
    TRACE_REPORT,
    ARGUMENTS,
    CONCURRENCY,
    SHORT_CALLS,
    GPU_MEMORY_FRACTION,
    GPUS_HIDDEN,
    ranks::IGNORE_RESULT,
    "DAGMAR_PARAMETERS",
    "DAGMAR_LISTS",
    "DAGMAR_OUTPUT",
    "DAGMAR_RUN",
    "DAGMAR_STEP",
    "DAGMAR_ITEM",
    "DAGMAR_ATTEMPT",
    "DAGMAR_TRIAL",
    "DAGMAR_FENCE",
    "DAGMAR_IDEMPOTENCY_KEY",
    "DAGMAR_TAG",
    "DAGMAR_SCHEDULED_TIME",
    "DAGMAR_STATE",
    "DAGMAR_FAILURES",
    "DAGMAR_COLD_START",
    "DAGMAR_CALL",
    "MAGNUS_RUN_ID",
    "RUNNABLE_RUN_ID",
    "MAGNUS_RUN_TAG",
    "RUNNABLE_RUN_TAG",
    "MAGNUS_STEP_ATTEMPT",
    "RUNNABLE_STEP_ATTEMPT",
    "MAGNUS_MAP_VARIABLE",
];

/// For a step with a share of a GPU: the part of the device's memory that its framework may use.
pub const GPU_MEMORY_FRACTION: &str = "DAGMAR_GPU_MEMORY_FRACTION";
/// Set for a step that requests no GPU, on a worker that has some.
pub const GPUS_HIDDEN: &str = "DAGMAR_GPUS_HIDDEN";
pub const JAX_MEMORY_FRACTION: &str = "XLA_PYTHON_CLIENT_MEM_FRACTION";
/// Keeps TensorFlow from taking all memory when it starts.
pub const TF_ALLOW_GROWTH: &str = "TF_FORCE_GPU_ALLOW_GROWTH";

/// Python buffers 8 KiB of output to a pipe, which would delay live logs.
pub const PYTHON_UNBUFFERED: &str = "PYTHONUNBUFFERED";
/// Makes Python print its stack when it crashes.
pub const PYTHON_FAULT_HANDLER: &str = "PYTHONFAULTHANDLER";
/// These are `1` for every step, unless its worker has another value.
pub const PYTHON_DEFAULTS: [&str; 2] = [PYTHON_UNBUFFERED, PYTHON_FAULT_HANDLER];

/// Whether only we set a variable, so that no step inherits it from its worker.
pub fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name) || parameter::is_variable(name) || step_metrics::is_variable(name)
}

/// Whether a step needs a variable wherever it runs: in a container, too.
pub fn is_always_passed(name: &str) -> bool {
    is_reserved(name)
        || PYTHON_DEFAULTS.contains(&name)
        || name == PINNED_MODULES
        || thread_counts::is_variable(name.as_bytes())
}

/// The names of a task's `env`, of its secrets, and of the variables for its `nodes` and its
/// share of a GPU.
pub fn declared_by(task: &Task) -> SortedSet<String> {
    let set = task.environment.env.iter().map(|(name, _)| name);
    let mut names: SortedSet<String> = set
        .filter(|name| *name != PINNED_IMAGE_VARIABLE)
        .chain(task.secrets.exposed())
        .cloned()
        .collect();
    if task.placement.nodes.is_some() {
        names.extend(ranks::variable_names().map(str::to_owned));
    }
    if task.placement.gpu_share().is_some() {
        names.extend([JAX_MEMORY_FRACTION, TF_ALLOW_GROWTH].map(str::to_owned));
    }
    names
}

/// In the launcher of a step: the variables that belong to the step and not to its host. These are
/// the `declared` ones, its parameters, and ours.
pub fn of_step(declared: &SortedSet<String>) -> impl Iterator<Item = (String, String)> {
    let parameters: Map<String, Json> = env::var_os("DAGMAR_PARAMETERS")
        .and_then(|path| fs::read(path).ok())
        .and_then(|text| serde_json::from_slice(&text).ok())
        .unwrap_or_default();
    let variables = env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let has_tracker = env::var_os(tracker_variables::ATTEMPT).is_some();
    variables.filter(move |(name, _)| {
        let is_of_tracker = has_tracker && tracker_variables::ALL.contains(&name.as_str());
        is_always_passed(name)
            || is_of_tracker
            || declared.contains(name)
            || parameters.contains_key(name)
    })
}

/// In the client of a container: the variables of [`of_step`], and those that were deferred so
/// that they affect only the step's command, and not its launchers.
pub fn of_container(declared: &SortedSet<String>) -> impl Iterator<Item = (String, String)> {
    let mut variables: SortedMap<String, String> = of_step(declared).collect();
    for (name, value) in Variables::for_command().iter() {
        if let Some(value) = value {
            variables.insert(name.display().to_string(), value.display().to_string());
        }
    }
    variables.into_iter()
}
