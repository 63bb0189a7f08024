//! Environment variables that Dagmar sets for every task.

use dagmar_common::{metrics, parameter};

/// Set for the steps of a cluster, and not for those of a local run.
pub const ON_CLUSTER: &str = "DAGMAR_ON_CLUSTER";

/// Variables that we set for every task, and that are never inherited.
pub const OURS: [&str; 23] = [
    ON_CLUSTER,
    "DAGMAR_OBJECTS",
    "DAGMAR_AHEAD",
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
    "DAGMAR_STATE",
    "DAGMAR_FAILURES",
    "MAGNUS_RUN_ID",
    "RUNNABLE_RUN_ID",
    "MAGNUS_RUN_TAG",
    "RUNNABLE_RUN_TAG",
    "MAGNUS_STEP_ATTEMPT",
    "RUNNABLE_STEP_ATTEMPT",
    "MAGNUS_MAP_VARIABLE",
];

/// Python keeps what it prints into a pipe until 8 KiB are full; people want to see it at once.
pub const PYTHON_UNBUFFERED: &str = "PYTHONUNBUFFERED";

/// Whether only we set a variable, so that no step inherits it from its worker.
pub fn is_ours(name: &str) -> bool {
    OURS.contains(&name) || parameter::is_variable(name) || metrics::is_variable(name)
}

/// Whether a step needs a variable wherever it runs: in a container, too.
pub fn is_for_steps(name: &str) -> bool {
    is_ours(name) || name == PYTHON_UNBUFFERED
}
