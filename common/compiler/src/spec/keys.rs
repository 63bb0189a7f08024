//! Tables of the keys and words of the language, and of those planned for later versions.

/// The keys of one kind of mapping.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    pub known: &'static [&'static str],
    /// Keys that are planned, and rejected with a message that says so.
    pub planned: &'static [&'static str],
    pub allows_unknown: bool,
}

pub(crate) const PIPELINE: Keys = Keys {
    known: &[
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
    ],
    planned: &[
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
    ],
    allows_unknown: false,
};

/// The keys of a graph inside another, such as the body of a map.
pub(crate) const SECTION: Keys = Keys {
    known: &["name", "description", "start_at", "steps", "fail_fast", "max_time", "time_limit"],
    planned: &[],
    allows_unknown: false,
};

/// Keys that select settings of Magnus's executors.
pub(crate) const EXECUTOR_OVERRIDE_KEYS: &[&str] = &["overrides", "executor_config"];

const PLANNED_STEP_KEYS: &[&str] =
    &["slots", "image", "context_path", "data_folder", "output_parameters_file", "stream_end_type"];

pub(crate) const TASK: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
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
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

pub(crate) const MAP: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "iterate_on",
        "iterate_as",
        "index_as",
        "max_parallel",
        "branch",
        "reducer",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

pub(crate) const PARALLEL: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "branches",
        "max_parallel",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

/// A nested pipeline file: `type: dag`.
pub(crate) const FILE: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "dag_definition",
        "with",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

/// A reference to a named section: `type: section`.
pub(crate) const USE: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "use",
        "from",
        "with",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

pub(crate) const CONDITIONAL: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "parameter",
        "branches",
        "default",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

pub(crate) const LOOP: Keys = Keys {
    known: &[
        "type",
        "next",
        "on_failure",
        "needs",
        "when",
        "enabled",
        "fail_fast",
        "branch",
        "max_iterations",
        "break_on",
        "index_as",
    ],
    planned: PLANNED_STEP_KEYS,
    allows_unknown: false,
};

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
pub(crate) const STUB: Keys = Keys {
    known: &["type", "next", "on_failure", "needs", "when", "enabled"],
    planned: &[],
    allows_unknown: true,
};

pub(crate) const APPROVAL: Keys = Keys {
    known: &["type", "next", "on_failure", "needs", "when", "enabled", "message"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const TERMINAL: Keys = Keys { known: &["type"], planned: &[], allows_unknown: false };

/// The keys of step types that are not supported yet: only links to other steps are read.
pub(crate) const UNSUPPORTED_STEP: Keys = Keys { known: &[], planned: &[], allows_unknown: true };

pub(crate) const RETRY: Keys =
    Keys { known: &["max_attempts", "backoff", "on"], planned: &[], allows_unknown: false };

pub(crate) const BACKOFF: Keys =
    Keys { known: &["first", "most"], planned: &[], allows_unknown: false };

/// Other keys are operator-defined resources.
pub(crate) const RESOURCES: Keys =
    Keys { known: &["cpus", "memory", "gpus"], planned: &[], allows_unknown: true };

/// The source of secrets, as a file or a configuration of Magnus describes it.
pub(crate) const SECRETS: Keys = Keys {
    known: &["type", "config", "prefix", "suffix", "location", "command", "region"],
    planned: &[],
    allows_unknown: false,
};

/// The services of a configuration file, as Magnus and runnable spell them.
pub(crate) const CONFIGURATION: Keys = Keys {
    known: &[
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
    ],
    planned: &[],
    allows_unknown: false,
};

/// One service. Its options are either under `config` or next to the type.
pub(crate) const SERVICE: Keys =
    Keys { known: &["type", "config"], planned: &[], allows_unknown: true };

pub(crate) const LOCAL: Keys = Keys {
    known: &["type", "enable_parallel", "overrides", "object_serialisation"],
    planned: &[],
    allows_unknown: false,
};

/// The names of Magnus, and our own: `dagmar_image`, `namespace`, `store`.
pub(crate) const ARGO: Keys = Keys {
    known: &[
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
    ],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const ARGO_OVERRIDE: Keys = Keys {
    known: &[
        "image",
        "image_pull_policy",
        "resources",
        "node_selector",
        "tolerations",
        "service_account_name",
    ],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const STEP_FUNCTIONS: Keys = Keys {
    known: &[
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
    ],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const ARGO_SECRET: Keys = Keys {
    known: &["environment_variable", "secret_name", "secret_key"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const ARGO_VOLUME: Keys =
    Keys { known: &["name", "mount_path"], planned: &[], allows_unknown: false };

pub(crate) const LOCAL_CONTAINER: Keys = Keys {
    known: &[
        "type",
        "docker_image",
        "enable_parallel",
        "environment",
        "overrides",
        "run_in_local",
        // Containers are always removed.
        "auto_remove_container",
    ],
    planned: &[],
    allows_unknown: false,
};

/// Magnus and runnable allow all other options here.
pub(crate) const MOCKED: Keys =
    Keys { known: &["type", "patches"], planned: &[], allows_unknown: true };

pub(crate) const PATCH: Keys =
    Keys { known: &["command", "returns"], planned: &[], allows_unknown: true };

pub(crate) const STORE: Keys = Keys {
    known: &["type", "log_folder", "catalog_location", "compute_data_folder"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const NAMED_STORE: Keys =
    Keys { known: &["name", "compute_data_folder"], planned: &[], allows_unknown: false };

pub(crate) const DATABASE: Keys =
    Keys { known: &["type", "name", "url", "url_variable"], planned: &[], allows_unknown: false };

/// Credentials come from the environment, to keep them out of files.
pub(crate) const BUCKET: Keys = Keys {
    known: &["type", "bucket", "s3_bucket", "prefix", "endpoint_url", "compute_data_folder"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const TRACKER: Keys =
    Keys { known: &["type", "name", "server_url", "autolog"], planned: &[], allows_unknown: false };

pub(crate) const NOTIFIER: Keys = Keys {
    known: &["type", "name", "url", "url_variable", "when"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const RETURN: Keys =
    Keys { known: &["name", "kind", "type"], planned: &[], allows_unknown: false };

pub(crate) const PYTHON: Keys =
    Keys { known: &["version", "requirements", "lockfile"], planned: &[], allows_unknown: false };

pub(crate) const CATALOG: Keys = Keys {
    known: &["get", "put", "optional", "store_copy", "compute_data_folder"],
    planned: &[],
    allows_unknown: false,
};

pub(crate) const PARAMETER: Keys =
    Keys { known: &["type", "default", "description"], planned: &[], allows_unknown: false };

pub(crate) const SCHEDULE: Keys =
    Keys { known: &["cron", "time_zone"], planned: &[], allows_unknown: false };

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
