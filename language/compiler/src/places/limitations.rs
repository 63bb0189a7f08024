//! The texts of the refusals.
//!
//! `review` picks one when a pipeline uses a feature that is not available where it is to run. "The
//! engine" in these texts is the target of an export: Argo Workflows or Step Functions.

/// Why a place cannot honour something, and what to use instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limitation {
    /// Continues a sentence that starts with the name of a step or a key.
    pub(crate) reason: &'static str,
    pub help: &'static str,
}

pub const CHILD_RUN: Limitation = Limitation {
    reason: "has `type: run`, which needs a coordinator",
    help: "start one with `dagmar dev`, or include the other pipeline with `type: dag`",
};

pub const REFERENCE: Limitation = Limitation {
    reason: "refers to the result of another run, which the engine cannot look up",
    help: "give it a value with `-p`, or deploy the pipeline to a cluster",
};

pub const TOO_FEW_GPUS: Limitation = Limitation {
    reason: "requests more `gpus` than this machine has",
    help: "check `nvidia-smi` and CUDA_VISIBLE_DEVICES, or use a cluster: `run --on ADDRESS`, \
           `lint --for cluster`",
};

pub const NODES: Limitation = Limitation {
    reason: "runs on several `nodes`",
    help: "run the pipeline on a Dagmar cluster, or remove `nodes`",
};

pub const NODES_WITH_EXECUTOR: Limitation = Limitation {
    reason: "sets `nodes` under an executor plugin",
    help: "remove `nodes` and let the plugin start all machines, or run the step without the plugin",
};

pub const FARGATE_GPUS: Limitation = Limitation {
    reason: "requests `gpus`, which Fargate does not have",
    help: "launch_type: EC2    in the executor options",
};

pub const PACKAGES_IN_CONTAINER: Limitation = Limitation {
    reason: "has an environment under `python`, which the container executor does not build",
    help: "put the packages into the image and name it under `container`, or use an override \
           with `run_in_local: true`",
};

pub const GENERATED_ON_HOST: Limitation = Limitation {
    reason: "runs generated steps, which the container executor would leave on the host",
    help: "remove the executor, and set `container` in the pipeline and in the generated steps",
};

pub const MOUNTS: Limitation = Limitation {
    reason: "has `mounts`, which only a container that Dagmar starts can get",
    help: "set `container`; in an export or under a plugin, use the volumes of that system instead",
};

pub const UNDEFINED_MOUNT: Limitation = Limitation {
    reason: "has a name in `mounts` that this machine does not define",
    help: "set DAGMAR_MOUNTS=NAME=PATH, or use a cluster: `run --on ADDRESS`, `lint --for cluster`",
};

pub const UNDEFINED_CREDENTIALS: Limitation = Limitation {
    reason: "has `registry_credentials` that this machine does not define",
    help: "set DAGMAR_REGISTRY_CREDENTIALS=NAME=FILE, or use a cluster: `run --on ADDRESS`, \
           `lint --for cluster`",
};

pub const PRECOMPILED: Limitation = Limitation {
    reason: "cannot change a compiled graph",
    help: "dagmar compile FILE -c CONFIGURATION    compiles the pipeline with it",
};

pub const OTHER_ENGINE: Limitation = Limitation {
    reason: "selects another engine, whose image, secrets and volumes a cluster does not use",
    help: "remove `executor`, or export the pipeline with `dagmar run --local`",
};

pub const NAMED_SERVICE: Limitation = Limitation {
    reason: "names a service that only a cluster defines",
    help: "give its `type` and its address instead, or use a cluster with --on ADDRESS",
};

pub const VANISHING_PATH: Limitation = Limitation {
    reason: "is a path in a container, which disappears with the container",
    help: "use a bucket, a database server, or an absolute path on a persistent volume",
};

pub const NO_SHARED_STORE: Limitation = Limitation {
    reason: "has no shared store, through which its containers could exchange results",
    help: "run_log_store: {type: s3, bucket: NAME}    in the configuration file",
};

pub const NO_DEFAULT: Limitation = Limitation {
    reason: "needs a default because the pipeline has a schedule",
    help: "parameters: {NAME: {default: VALUE}}    in the pipeline",
};

pub const SECRET_FILE: Limitation = Limitation {
    reason: "needs secrets from a file that is not uploaded",
    help: "use `secrets: {type: env}` in the configuration file, or an absolute `location` in \
           the image or on a volume",
};

pub const EXCLUSIVE: Limitation = Limitation {
    reason: "is `exclusive`, but the engine may replace a lost container that is still running",
    help: "idempotent: false    so that a lost container is not replaced",
};

pub const APPTAINER_IMAGE: Limitation = Limitation {
    reason: "has an image that only Apptainer can run",
    help: "name an image in a registry, such as `python:3.12`",
};

pub const POOL_NAME: Limitation = Limitation {
    reason: "uses a pool whose name cannot be a key of a ConfigMap",
    help: "use only ASCII characters in the name of the pool",
};

pub const POD_SECRET: Limitation = Limitation {
    reason: "needs a secret that is not available to pods",
    help: "secrets_from_k8s: …    in the executor options, listing each secret of the step",
};

pub const FINALIZER_POD: Limitation = Limitation {
    reason: "needs different pod settings than the other finalizers",
    help: "use the same `container`, `mutex`, `pool` and `overrides` for all finalizers",
};

pub const FINALIZER_GPUS: Limitation = Limitation {
    reason: "is a finalizer with `gpus`, which the last container does not get",
    help: "do that work in a step without `when: always()` or `when: failure()`",
};

pub const MUTEX: Limitation = Limitation {
    reason: "uses a `mutex`",
    help: "order the steps with `needs` instead of `mutex`",
};

pub const POOL: Limitation = Limitation {
    reason: "uses a `pool`",
    help: "limit a map with `max_parallel` instead of `pool`",
};

pub const OWN_CONTAINER: Limitation = Limitation {
    reason: "sets its own container",
    help: "task_definition: …    with an image that contains all required tools",
};

pub const S3_STORE: Limitation = Limitation {
    reason: "needs an S3 store, from which the state machine reads the items or branches to run",
    help: "store: s3://BUCKET/PREFIX    in the executor options",
};

pub const COORDINATOR: Limitation = Limitation {
    reason: "needs a Dagmar coordinator",
    help: "remove the key, or run the pipeline on a cluster with `dagmar deploy`",
};

pub const CATCH_UP: Limitation = Limitation {
    reason: "has `catch_up`, which needs a Dagmar coordinator",
    ..COORDINATOR
};

pub const SCHEDULED_KEYS: Limitation = Limitation {
    reason: "starts a run for each key of `partition`, which needs a Dagmar coordinator",
    help: "process the keys in a `map`, or run the pipeline on a cluster with `dagmar deploy`",
};

pub const LOGICAL_TIME: Limitation = Limitation {
    reason: "needs the logical time of a run, which the engine does not provide",
    help: "parameters: {day: {type: date}}    to pass the date with each run",
};

pub const POLL: Limitation = Limitation {
    reason: "polls a command, which the engine cannot do without a running container",
    help: "use a task that loops until the command succeeds",
};

pub const WAIT_FOR_TIME: Limitation = Limitation {
    reason: "waits for a time, which the engine cannot work out",
    help: "for: 10m    to wait for a duration, or start the workflow at that time",
};

pub const CONDITIONAL_WAIT: Limitation = Limitation {
    reason: "is a wait under a `when`, which the engine cannot evaluate",
    help: "remove `when`, or use a task with `command: sleep SECONDS`",
};

pub const PARAMETER_NAME: Limitation = Limitation {
    reason: "is a parameter name that the engine does not accept",
    help: "use only ASCII letters, digits, `_` and `-` in parameter names",
};

pub const DATA_PARAMETER: Limitation = Limitation {
    reason: "is a `file` or `dir` parameter, which the engine cannot upload or pin",
    help: "type: text    to pass a URL, which a step downloads",
};

pub const UPLOADED_VALUE: Limitation = Limitation {
    reason: "holds a file, a directory or a large Python object, which the engine cannot upload",
    help: "create the value in a task, and define tasks at the top level of a module",
};

pub const APPROVAL: Limitation = Limitation {
    reason: "is an approval step",
    help: "split the pipeline in two, and start the second part after reviewing the first",
};

pub const EXECUTOR: Limitation = Limitation {
    reason: "was compiled for an executor plugin",
    help: "export the pipeline file instead of its compiled graph",
};

pub const GENERATED: Limitation = Limitation {
    reason: "runs steps that are generated at run time",
    help: "dagmar run    to run the pipeline locally or on a cluster",
};
