//! The keys of configuration files.

use super::ValueType::{
    Any, Boolean, Duration, Either, Integer, List, Mapping, Named, OneOf, PositiveInteger, Text,
};
use super::pipeline::{COMMAND, RETURNS};
use super::{Key, Keys, SECRETS, key};

/// All tables of configuration files, in the order of the reference.
pub const CONFIGURATION_TABLES: &[Keys] = &[
    CONFIGURATION,
    SERVICE,
    LOCAL,
    LOCAL_CONTAINER,
    MOCKED,
    PATCH,
    ARGO,
    ARGO_OVERRIDE,
    ARGO_SECRET,
    ARGO_VOLUME,
    STEP_FUNCTIONS,
    STORE,
    BUCKET,
    DATABASE,
    NAMED_STORE,
    TRACKER,
    NOTIFIER,
];

pub const CONFIGURATION: Keys = Keys {
    own: &[
        key(
            "executor",
            Mapping(&SERVICE),
            "Where and how tasks run: `local`, `local-container`, `mocked`, `argo`, \
             `step-functions`, or `exec:NAME` for a plugin.",
        )
        .aliases(&["pipeline-executor", "pipeline_executor"])
        .default("`local`"),
        key(
            "run_log_store",
            Mapping(&SERVICE),
            "Where a copy of the run log is written when a run ends: `file-system`, `s3`, \
             `gcs`, `azure`, `minio`, `database`, or `exec:NAME` for a plugin.",
        )
        .aliases(&["run-log-store"])
        .default("no copy")
        .guide("guides/integrations"),
        key(
            "catalog",
            Mapping(&SERVICE),
            "Where a copy of the artifacts is written when a run ends: `file-system`, `s3`, \
             `gcs`, `azure`, `minio`, or `exec:NAME` for a plugin. With `do-nothing`, a local run \
             records only their hashes.",
        )
        .default("no copy")
        .guide("guides/artifacts"),
        key(
            "secrets",
            Mapping(&SECRETS),
            "The secret provider. It takes precedence over the pipeline's `secrets`.",
        )
        .guide("guides/secrets"),
        key(
            "experiment_tracker",
            Mapping(&SERVICE),
            "Where metrics are sent in addition to the run log: `mlflow` or `do-nothing`.",
        )
        .aliases(&["experiment-tracker"])
        .default("`do-nothing`")
        .guide("guides/metrics"),
        key(
            "notifier",
            Mapping(&SERVICE),
            "Where notifications and alerts about runs are sent: `webhook`, `do-nothing`, or \
             `exec:NAME` for a plugin.",
        )
        .default("`do-nothing`")
        .guide("guides/alerts"),
        key(
            "pickler",
            Mapping(&SERVICE),
            "Accepted for compatibility with runnable. The only type is `pickle`.",
        ),
        key(
            "job-executor",
            Any,
            "Accepted for compatibility with runnable, and ignored.",
        )
        .aliases(&["job_executor"]),
    ],
    ..Keys::new(
        "configuration",
        "Configuration",
        "The top level of a configuration file. Each key selects a service.",
    )
};

const TYPE: Key = key(
    "type",
    Text,
    "The implementation of the service. Required, unless `name` selects a service of the cluster.",
);

pub const SERVICE: Keys = Keys {
    own: &[
        TYPE,
        key(
            "config",
            Named(&Any),
            "The options of the service as a nested mapping, as Magnus and runnable write them.",
        ),
    ],
    allows_unknown: true,
    ..Keys::new(
        "service",
        "Service",
        "The keys of every service. Its options go next to `type` or under `config`, and those of \
         a plugin are passed to it unchecked.",
    )
};

const ENABLE_PARALLEL: Key = key(
    "enable_parallel",
    Boolean,
    "Set to `false` to run branches and map items one at a time, unless a step sets \
     `max_parallel`.",
)
.default("`true`");

pub const LOCAL: Keys = Keys {
    types: &["local", "emulator"],
    own: &[
        TYPE,
        ENABLE_PARALLEL,
        key(
            "overrides",
            Named(&Any),
            "Named sets of these options. A step selects one with `overrides: {local: NAME}`.",
        ),
        key(
            "object_serialisation",
            Any,
            "Accepted for compatibility with runnable, and ignored.",
        ),
    ],
    ..Keys::new(
        "local",
        "Local executor",
        "Runs each task as a process, on this machine or on a worker of the cluster.",
    )
};

pub const LOCAL_CONTAINER: Keys = Keys {
    guide: Some("guides/containers"),
    types: &["local-container"],
    own: &[
        TYPE,
        key(
            "docker_image",
            Text,
            "The image for tasks that set no `container`. Required, unless `run_in_local` is \
             `true`.",
        ),
        key(
            "environment",
            Named(&Text),
            "Environment variables for the containers. A task's `env` takes precedence.",
        ),
        key(
            "run_in_local",
            Boolean,
            "Do not apply the image and the variables. Use it in an override to run single steps \
             outside a container.",
        )
        .default("`false`"),
        ENABLE_PARALLEL,
        key(
            "overrides",
            Named(&Any),
            "Named sets of these options. A step selects one with `overrides: {local-container: \
             NAME}`.",
        ),
        key(
            "auto_remove_container",
            Any,
            "Accepted for compatibility with Magnus and runnable. Containers are always removed.",
        ),
    ],
    ..Keys::new(
        "local-container",
        "Container executor",
        "Runs each task in a container, with Docker, Podman or Apptainer.",
    )
};

pub const MOCKED: Keys = Keys {
    types: &["mocked"],
    own: &[
        TYPE,
        key(
            "patches",
            Named(&Mapping(&PATCH)),
            "Replacement commands, by the name of the task.",
        ),
    ],
    allows_unknown: true,
    ..Keys::new(
        "mocked",
        "Mocked executor",
        "Tests the control flow of a pipeline: every task succeeds without running, unless it has \
         a patch. Other options are ignored.",
    )
};

pub const PATCH: Keys = Keys {
    own: &[
        key(
            "command",
            COMMAND,
            "The command to run instead of the task's own, with the same `command_type`.",
        )
        .required(),
        key(
            "returns",
            RETURNS,
            "The outputs of the replacement command.",
        )
        .default("the task's"),
    ],
    allows_unknown: true,
    ..Keys::new(
        "patch",
        "Patch",
        "An entry of the mocked executor's `patches`. Other keys are ignored.",
    )
};

const IMAGE_PULL_POLICY: Key = key(
    "image_pull_policy",
    Text,
    "The image pull policy of the containers, such as `IfNotPresent`.",
);

const POD_RESOURCES: Key = key(
    "resources",
    Named(&Any),
    "The Kubernetes `requests`, `limits` and `claims` of the containers. They are merged key by \
     key: a task's `resources` take precedence over an override's, and those over the executor's.",
);

const NODE_SELECTOR: Key = key(
    "node_selector",
    Named(&Text),
    "The labels of the Kubernetes nodes on which the pods may run.",
);

const TOLERATIONS: Key = key(
    "tolerations",
    List(&Any),
    "The Kubernetes tolerations of the pods, each with `key`, `operator`, `value`, `effect` and \
     `tolerationSeconds`.",
);

const SERVICE_ACCOUNT_NAME: Key = key(
    "service_account_name",
    Text,
    "The Kubernetes service account of the pods.",
);

const DELIVERY_TIMEOUT: Key = key(
    "delivery_timeout",
    Duration,
    "How long the last container of a run tries to reach its stores and its tracker before it fails.",
)
.default("`5m`");

pub const ARGO: Keys = Keys {
    guide: Some("guides/exports"),
    types: &["argo"],
    own: &[
        TYPE,
        key("image", Text, "The container image in which steps run.").required(),
        key(
            "dagmar_image",
            Text,
            "The image that provides the `dagmar` binary to the pods.",
        )
        .default("`dagmar-worker:VERSION`"),
        key(
            "store",
            Text,
            "The store through which steps share results: `s3://BUCKET/PREFIX`, \
             `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, or `file:///DIRECTORY` on a volume.",
        )
        .default("the bucket of `run_log_store`"),
        key("output_file", Text, "The file that `dagmar run` writes.")
            .default("`argo-pipeline.yaml`"),
        DELIVERY_TIMEOUT,
        key(
            "name",
            Text,
            "The prefix of workflow names, which are also the run ids.",
        )
        .default("the pipeline's name"),
        key(
            "namespace",
            Text,
            "The Kubernetes namespace of the workflow.",
        ),
        key(
            "labels",
            Named(&Text),
            "The Kubernetes labels of the workflow.",
        ),
        key(
            "annotations",
            Named(&Text),
            "The Kubernetes annotations of the workflow.",
        ),
        key(
            "expose_parameters_as_inputs",
            Boolean,
            "Allow `argo submit -p` to set any parameter. If `false`, it can set only those \
             without a default.",
        )
        .default("`true`"),
        key(
            "parallelism",
            Integer,
            "The concurrency limit: the maximum number of pods that run at the same time. `0` \
             means no limit.",
        ),
        key(
            "max_workflow_duration_in_seconds",
            PositiveInteger,
            "The timeout of the workflow. A shorter `time_limit` in the pipeline takes \
             precedence.",
        ),
        SERVICE_ACCOUNT_NAME,
        NODE_SELECTOR,
        TOLERATIONS,
        IMAGE_PULL_POLICY,
        POD_RESOURCES,
        key(
            "secrets_from_k8s",
            List(&Mapping(&ARGO_SECRET)),
            "Kubernetes secrets to provide to the pods as environment variables.",
        ),
        key(
            "persistent_volumes",
            List(&Mapping(&ARGO_VOLUME)),
            "Persistent volume claims to mount in the pods.",
        ),
        key(
            "overrides",
            Named(&Mapping(&ARGO_OVERRIDE)),
            "Named sets of pod options. A step selects one with `overrides: {argo: NAME}`.",
        ),
    ],
    ..Keys::new(
        "argo",
        "Argo executor",
        "Exports the pipeline to Argo Workflows on Kubernetes: `dagmar run` writes a workflow \
         file instead of starting a run.",
    )
};

pub const ARGO_OVERRIDE: Keys = Keys {
    guide: Some("guides/exports"),
    own: &[
        key(
            "image",
            Text,
            "The container image of the steps that select this override.",
        ),
        IMAGE_PULL_POLICY,
        POD_RESOURCES,
        NODE_SELECTOR,
        TOLERATIONS,
        SERVICE_ACCOUNT_NAME,
    ],
    ..Keys::new(
        "argo-override",
        "Argo override",
        "An entry of the Argo executor's `overrides`.",
    )
};

/// The parser reads these keys in order.
pub const ARGO_SECRET: Keys = Keys {
    guide: Some("guides/exports"),
    own: &[
        key(
            "environment_variable",
            Text,
            "The environment variable that receives the value.",
        )
        .required(),
        key("secret_name", Text, "The name of the Kubernetes secret.").required(),
        key("secret_key", Text, "The key within the Kubernetes secret.").required(),
    ],
    ..Keys::new(
        "argo-secret",
        "Argo secret",
        "An entry of the Argo executor's `secrets_from_k8s`.",
    )
};

/// The parser reads these keys in order.
pub const ARGO_VOLUME: Keys = Keys {
    guide: Some("guides/exports"),
    own: &[
        key("name", Text, "The name of the persistent volume claim.").required(),
        key(
            "mount_path",
            Text,
            "The path at which the volume is mounted.",
        )
        .required(),
    ],
    ..Keys::new(
        "argo-volume",
        "Argo volume",
        "An entry of the Argo executor's `persistent_volumes`.",
    )
};

pub const STEP_FUNCTIONS: Keys = Keys {
    guide: Some("guides/exports"),
    types: &["step-functions"],
    own: &[
        TYPE,
        key("cluster", Text, "The ECS cluster in which steps run.").required(),
        key(
            "task_definition",
            Text,
            "The ECS task definition of the steps.",
        )
        .required(),
        key(
            "container",
            Text,
            "The name of the container in the task definition.",
        )
        .default("`dagmar`"),
        key(
            "launch_type",
            Text,
            "The ECS launch type: `FARGATE` or `EC2`.",
        )
        .default("`FARGATE`"),
        key("subnets", List(&Text), "The VPC subnets of the ECS tasks."),
        key(
            "security_groups",
            List(&Text),
            "The security groups of the ECS tasks.",
        ),
        key(
            "assign_public_ip",
            Either(&[Boolean, OneOf(&["ENABLED", "DISABLED"])]),
            "Whether the ECS tasks get a public IP address.",
        ),
        key(
            "store",
            Text,
            "The bucket through which steps share results: `s3://BUCKET/PREFIX`.",
        )
        .default("the bucket of `run_log_store`"),
        key("output_file", Text, "The file that `dagmar run` writes.")
            .default("`state-machine.json`"),
        DELIVERY_TIMEOUT,
    ],
    ..Keys::new(
        "step-functions",
        "Step Functions executor",
        "Exports the pipeline to AWS Step Functions, with steps as ECS tasks: `dagmar run` writes \
         a state machine instead of starting a run.",
    )
};

const COMPUTE_DATA_FOLDER: Key = key(
    "compute_data_folder",
    Text,
    "For `catalog`: the default directory to which the `get` and `put` entries of tasks are \
     relative.",
)
.guide("guides/artifacts");

pub const STORE: Keys = Keys {
    guide: Some("guides/integrations"),
    types: &["file-system", "buffered", "chunked-fs", "do-nothing"],
    own: &[
        TYPE,
        key(
            "log_folder",
            Text,
            "For `run_log_store`: the directory that receives each run log as `RUN.json`.",
        )
        .default("`.run_log_store`"),
        key(
            "catalog_location",
            Text,
            "For `catalog`: the directory that receives each artifact as `RUN/PATH`.",
        )
        .default("`.catalog`"),
        COMPUTE_DATA_FOLDER,
    ],
    ..Keys::new(
        "store",
        "Directory store",
        "A `run_log_store` or `catalog` in a local directory. Only `file-system` writes copies, \
         which a cluster refuses.",
    )
};

pub const BUCKET: Keys = Keys {
    guide: Some("guides/integrations"),
    types: &["s3", "gcs", "azure", "minio", "chunked-s3", "chunked-minio"],
    own: &[
        TYPE,
        key(
            "bucket",
            Text,
            "The name of the bucket, or of the container in Azure.",
        )
        .aliases(&["s3_bucket"])
        .required(),
        key("prefix", Text, "A prefix for the names of all objects."),
        key(
            "endpoint_url",
            Text,
            "The URL of the server. The default comes from the provider's environment variables; \
             for `minio` it is `http://localhost:9002`.",
        ),
        COMPUTE_DATA_FOLDER,
    ],
    ..Keys::new(
        "bucket",
        "Object store",
        "A `run_log_store` or `catalog` in a bucket, for local and exported runs. Credentials come \
         from the provider's environment variables or the machine's identity.",
    )
};

const URL_VARIABLE: Key = key(
    "url_variable",
    Text,
    "The environment variable from which the URL is read when the run ends. Use it instead of \
     `url` to keep credentials out of the run log.",
);

pub const DATABASE: Keys = Keys {
    guide: Some("guides/integrations"),
    types: &["database"],
    own: &[
        TYPE,
        key(
            "url",
            Text,
            "The URL of the database: `sqlite:PATH` or `postgres://USER@HOST/NAME`.",
        ),
        URL_VARIABLE,
        key(
            "name",
            Text,
            "The name of a database that the cluster defines with `dagmar coordinator \
             --run-log-store`.",
        ),
    ],
    ..Keys::new(
        "database",
        "Database",
        "A `run_log_store` that writes each finished run to SQL tables in SQLite or Postgres. Set \
         one of `url`, `url_variable` and `name`.",
    )
};

pub const NAMED_STORE: Keys = Keys {
    guide: Some("guides/integrations"),
    own: &[
        key(
            "name",
            Text,
            "The name given to `dagmar coordinator --run-log-store` or `--catalog`.",
        )
        .required(),
        COMPUTE_DATA_FOLDER,
    ],
    ..Keys::new(
        "named-store",
        "Named store",
        "A `run_log_store` or `catalog` that the operator of a cluster defines. It has no `type`.",
    )
};

pub const TRACKER: Keys = Keys {
    guide: Some("guides/metrics"),
    types: &["mlflow"],
    own: &[
        TYPE,
        key("server_url", Text, "The URL of the MLflow tracking server."),
        key(
            "autolog",
            Boolean,
            "Call `mlflow.autolog()` before each Python function. Cannot be combined with `name`.",
        )
        .default("`false`"),
        key(
            "name",
            Text,
            "The name of a tracker that the cluster defines with `dagmar coordinator --tracker`.",
        ),
    ],
    ..Keys::new(
        "tracker",
        "MLflow tracker",
        "An `experiment_tracker` that records each run and its metrics in MLflow. Set either \
         `server_url` or `name`.",
    )
};

pub const NOTIFIER: Keys = Keys {
    guide: Some("guides/alerts"),
    types: &["webhook"],
    own: &[
        TYPE,
        key("url", Text, "The HTTP or HTTPS URL of the webhook."),
        URL_VARIABLE,
        key(
            "name",
            Text,
            "The name of a notifier that the cluster defines with `dagmar coordinator \
             --notifier`.",
        ),
        key(
            "when",
            OneOf(&["always", "failure"]),
            "Set to `failure` to send no notification for successful runs.",
        )
        .default("`always`"),
    ],
    ..Keys::new(
        "notifier",
        "Webhook notifier",
        "A `notifier` that posts JSON to a URL, such as a Slack webhook, when a run ends or waits \
         for an approval. Set one of `url`, `url_variable` and `name`.",
    )
};
