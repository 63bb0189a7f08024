//! Tables of the keys and words of the language, and of those planned for later versions.

/// The keys of one kind of mapping.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    pub known: &'static [&'static str],
    /// Keys that are planned, and rejected with a message that says so.
    pub planned: &'static [&'static str],
    pub allows_unknown: bool,
}

impl Keys {
    /// A mapping that rejects all other keys.
    const fn closed(known: &'static [&'static str]) -> Keys {
        Keys { known, planned: &[], allows_unknown: false }
    }

    /// A mapping that accepts other keys, too.
    const fn open(known: &'static [&'static str]) -> Keys {
        Keys { known, planned: &[], allows_unknown: true }
    }

    const fn with_planned(self, planned: &'static [&'static str]) -> Keys {
        Keys { planned, ..self }
    }
}

pub(crate) const PIPELINE: Keys = Keys::closed(&[
    "name",
    "description",
    "start_at",
    "steps",
    "parameters",
    "max_time",
    "time_limit",
    "schedule",
    "env",
    "working_dir",
    "container",
    "shell",
    "python",
    "secrets",
    "sections",
    "fail_fast",
    "import_as",
    "warm",
])
.with_planned(&[
    "catalog",
    "mutex",
    "slots",
    "priority",
    "requires",
    "resources",
    "retry",
    "overrides",
    "executor",
    "run_log_store",
    "experiment_tracker",
]);

/// The keys of a graph inside another, such as the body of a map.
pub(crate) const SECTION: Keys = Keys::closed(&[
    "name",
    "description",
    "start_at",
    "steps",
    "fail_fast",
    "max_time",
    "time_limit",
]);

/// Keys that select settings of Magnus's executors.
pub(crate) const EXECUTOR_OVERRIDE_KEYS: &[&str] = &["overrides", "executor_config"];

const PLANNED_STEP_KEYS: &[&str] =
    &["slots", "image", "context_path", "data_folder", "output_parameters_file", "stream_end_type"];

pub(crate) const TASK: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "command",
    "command_type",
    "returns",
    "secrets",
    "retry",
    "max_attempts",
    "timeout",
    "max_time",
    "resources",
    "requires",
    "priority",
    "exclusive",
    "mutex",
    "idempotent",
    "env",
    "working_dir",
    "container",
    "shell",
    "python",
    "cache",
    "varies",
    "keep",
    "reads",
    "catalog",
    "import_as",
    "warm",
    "notebook_output_path",
    "output_cell_tag",
    "optional_ploomber_args",
])
.with_planned(PLANNED_STEP_KEYS);

pub(crate) const MAP: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "iterate_on",
    "iterate_as",
    "index_as",
    "max_parallel",
    "branch",
    "reducer",
])
.with_planned(PLANNED_STEP_KEYS);

pub(crate) const PARALLEL: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "branches",
    "max_parallel",
])
.with_planned(PLANNED_STEP_KEYS);

/// A nested pipeline file: `type: dag`.
pub(crate) const FILE: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "dag_definition",
    "with",
])
.with_planned(PLANNED_STEP_KEYS);

/// A reference to a named section: `type: section`.
pub(crate) const USE: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "use",
    "from",
    "with",
])
.with_planned(PLANNED_STEP_KEYS);

pub(crate) const CONDITIONAL: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "parameter",
    "branches",
    "default",
])
.with_planned(PLANNED_STEP_KEYS);

pub(crate) const LOOP: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "fail_fast",
    "branch",
    "max_iterations",
    "break_on",
    "index_as",
])
.with_planned(PLANNED_STEP_KEYS);

/// Step types with keys of their own, for messages about misplaced keys.
pub(crate) const OWNERS: &[(&str, Keys)] = &[
    ("map", MAP),
    ("parallel", PARALLEL),
    ("conditional", CONDITIONAL),
    ("loop", LOOP),
    ("dag", FILE),
    ("section", USE),
    ("task", TASK),
];

#[cfg(test)]
pub(crate) const NON_STEP_TABLES: &[Keys] = &[
    PIPELINE,
    SECTION,
    RETRY,
    BACKOFF,
    RESOURCES,
    SECRETS,
    CONFIGURATION,
    SERVICE,
    LOCAL,
    LOCAL_CONTAINER,
    MOCKED,
    PATCH,
    STORE,
    DATABASE,
    BUCKET,
    TRACKER,
    NOTIFIER,
    RETURN,
    PYTHON,
    CATALOG,
    PARAMETER,
    SCHEDULE,
];

/// A stub ignores most keys, but rejects those that would change whether it runs.
pub(crate) const STUB: Keys =
    Keys::open(&["type", "next", "on_failure", "needs", "when", "enabled", "description"]);

pub(crate) const APPROVAL: Keys = Keys::closed(&[
    "type",
    "next",
    "on_failure",
    "needs",
    "when",
    "enabled",
    "description",
    "message",
]);

pub(crate) const TERMINAL: Keys = Keys::closed(&["type", "description"]);

/// The keys of step types that are not supported yet: only links to other steps are read.
pub(crate) const UNSUPPORTED_STEP: Keys = Keys::open(&[]);

pub(crate) const RETRY: Keys = Keys::closed(&["max_attempts", "backoff", "on"]);

pub(crate) const BACKOFF: Keys = Keys::closed(&["first", "most"]);

/// Other keys are operator-defined resources.
pub(crate) const RESOURCES: Keys = Keys::open(&["cpus", "memory", "gpus"]);

/// The source of secrets, as a file or a configuration of Magnus describes it.
pub(crate) const SECRETS: Keys =
    Keys::closed(&["type", "config", "prefix", "suffix", "location", "command", "region"]);

/// The services of a configuration file, as Magnus and runnable spell them.
pub(crate) const CONFIGURATION: Keys = Keys::closed(&[
    "executor",
    "pipeline-executor",
    "pipeline_executor",
    "job-executor",
    "job_executor",
    "run_log_store",
    "run-log-store",
    "catalog",
    "secrets",
    "experiment_tracker",
    "experiment-tracker",
    "notifier",
    "pickler",
]);

/// One service. Its options are either under `config` or next to the type.
pub(crate) const SERVICE: Keys = Keys::open(&["type", "config"]);

pub(crate) const LOCAL: Keys =
    Keys::closed(&["type", "enable_parallel", "overrides", "object_serialisation"]);

/// The names of Magnus, and our own: `dagmar_image`, `namespace`, `store`.
pub(crate) const ARGO: Keys = Keys::closed(&[
    "type",
    "image",
    "dagmar_image",
    "name",
    "namespace",
    "output_file",
    "store",
    "expose_parameters_as_inputs",
    "labels",
    "annotations",
    "service_account_name",
    "node_selector",
    "tolerations",
    "parallelism",
    "max_workflow_duration_in_seconds",
    "image_pull_policy",
    "resources",
    "secrets_from_k8s",
    "persistent_volumes",
    "overrides",
]);

pub(crate) const ARGO_OVERRIDE: Keys = Keys::closed(&[
    "image",
    "image_pull_policy",
    "resources",
    "node_selector",
    "tolerations",
    "service_account_name",
]);

pub(crate) const STEP_FUNCTIONS: Keys = Keys::closed(&[
    "type",
    "cluster",
    "task_definition",
    "container",
    "launch_type",
    "output_file",
    "store",
    "subnets",
    "security_groups",
    "assign_public_ip",
]);

pub(crate) const ARGO_SECRET: Keys =
    Keys::closed(&["environment_variable", "secret_name", "secret_key"]);

pub(crate) const ARGO_VOLUME: Keys = Keys::closed(&["name", "mount_path"]);

pub(crate) const LOCAL_CONTAINER: Keys = Keys::closed(&[
    "type",
    "docker_image",
    "enable_parallel",
    "environment",
    "overrides",
    "run_in_local",
    // Containers are always removed.
    "auto_remove_container",
]);

/// Magnus and runnable allow all other options here.
pub(crate) const MOCKED: Keys = Keys::open(&["type", "patches"]);

pub(crate) const PATCH: Keys = Keys::open(&["command", "returns"]);

pub(crate) const STORE: Keys =
    Keys::closed(&["type", "log_folder", "catalog_location", "compute_data_folder"]);

pub(crate) const NAMED_STORE: Keys = Keys::closed(&["name", "compute_data_folder"]);

pub(crate) const DATABASE: Keys = Keys::closed(&["type", "name", "url", "url_variable"]);

/// Credentials come from the environment, to keep them out of files.
pub(crate) const BUCKET: Keys =
    Keys::closed(&["type", "bucket", "s3_bucket", "prefix", "endpoint_url", "compute_data_folder"]);

pub(crate) const TRACKER: Keys = Keys::closed(&["type", "name", "server_url", "autolog"]);

pub(crate) const NOTIFIER: Keys = Keys::closed(&["type", "name", "url", "url_variable", "when"]);

pub(crate) const RETURN: Keys = Keys::closed(&["name", "kind", "type"]);

pub(crate) const PYTHON: Keys = Keys::closed(&["version", "requirements", "lockfile"]);

pub(crate) const CATALOG: Keys =
    Keys::closed(&["get", "put", "optional", "store_copy", "compute_data_folder"]);

pub(crate) const PARAMETER: Keys = Keys::closed(&["type", "default", "description"]);

pub(crate) const SCHEDULE: Keys = Keys::closed(&["cron", "time_zone"]);

pub(crate) const TYPES: &[&str] = &[
    "task",
    "stub",
    "map",
    "parallel",
    "conditional",
    "loop",
    "dag",
    "section",
    "approval",
    "success",
    "fail",
];

pub(crate) const PLANNED_COMMAND_TYPES: &[&str] = &["container", "torch"];
