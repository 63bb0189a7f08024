//! The keys of pipeline files.

use dagmar_types::graph::Task;

use super::ValueType::{
    self, Any, Boolean, Duration, Either, Integer, List, Mapping, Named, Null, Number, OneOf,
    PositiveInteger, Size, Steps, Text,
};
use super::{Key, Keys, key};

/// The table of each step type.
pub const STEP_TABLES: &[Keys] = &[
    TASK,
    MAP,
    PARALLEL,
    CONDITIONAL,
    LOOP,
    USE,
    FILE,
    APPROVAL,
    WAIT,
    RUN,
    STUB,
    TERMINAL,
];

/// The tables of the mappings that are values of other keys.
pub const NESTED_TABLES: &[Keys] = &[
    SECTION,
    PARAMETER,
    PARTITION,
    PARTITION_KEY,
    TRIGGERS,
    SCHEDULE,
    DEPENDENCY,
    OBJECTS,
    ALERT_RULE,
    SECRETS,
    RETRY,
    BACKOFF,
    RESOURCES,
    CACHE,
    CATALOG,
    RETURN,
    PYTHON,
];

/// All tables of pipeline files, in the order of the reference.
pub fn pipeline_tables() -> impl Iterator<Item = &'static Keys> {
    [&PIPELINE, &STEP]
        .into_iter()
        .chain(STEP_TABLES)
        .chain(NESTED_TABLES)
}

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
    "wait",
    "run",
    "success",
    "fail",
];

pub(crate) const PLANNED_COMMAND_TYPES: &[&str] = &["container", "torch"];

const PLANNED_STEP_KEYS: &[&str] = &[
    "context_path",
    "data_folder",
    "output_parameters_file",
    "stream_end_type",
];

/// The keys of a step whose type is invalid: only links to other steps are read.
pub(crate) const UNSUPPORTED_STEP: Keys = STUB;

const SHELL: ValueType = Either(&[OneOf(&["sh", "bash", "sh-last-line"]), List(&Text)]);
pub(super) const COMMAND: ValueType = Either(&[Text, List(&Text)]);
pub(super) const RETURNS: ValueType = List(&Either(&[Text, Mapping(&RETURN)]));

pub const PIPELINE: Keys = Keys {
    own: &[
        key("name", Text, "The name of the pipeline, recorded with each run."),
        key("description", Text, "A description of what the pipeline does."),
        key(
            "steps",
            Steps,
            "The steps of the pipeline, by name. A name has at most 255 bytes and cannot contain \
             `.`, `%` or control characters.",
        )
        .required()
        .guide("guides/control-flow"),
        key(
            "start_at",
            Text,
            "The name of the first step. Without it, every step that has no dependencies starts \
             immediately.",
        )
        .guide("guides/control-flow"),
        key(
            "parameters",
            Named(&Either(&[Any, Mapping(&PARAMETER)])),
            "The inputs of a run, each with a default value or a declaration. Override them with \
             `dagmar run -p NAME=VALUE`.",
        )
        .guide("guides/parameters"),
        key(
            "result",
            Any,
            "What the pipeline returns: `$name` for the final value of a parameter or an output, or \
             any other value of up to 1 MiB. `dagmar run` and `dagmar show` print it if it is short.",
        )
        .guide("guides/parameters"),
        key(
            "partition",
            Named(&Either(&[Mapping(&PARTITION), List(&Either(&[Text, Mapping(&PARTITION_KEY)]))])),
            "Makes each run be for one period of time. An entry such as `day: {every: day, …}` \
             declares the parameters `day`, `day_start` and `day_end`. A second entry can list \
             keys, as in `customer: [acme, globex]`; each run is then also for one key.",
        )
        .guide("guides/partitions"),
        key(
            "on",
            Mapping(&TRIGGERS),
            "The triggers that start runs once the pipeline is deployed with `dagmar deploy`.",
        )
        .guide("guides/triggers"),
        key(
            "refresh",
            Duration,
            "Rebuilds a partition automatically when one of its inputs changes, if its period has \
             ended within this time.",
        )
        .default("stale partitions wait for a backfill")
        .guide("guides/triggers"),
        key(
            "max_runs",
            PositiveInteger,
            "The most runs of the deployed pipeline that are active at once. Further runs are \
             queued.",
        )
        .default("no limit")
        .guide("guides/triggers"),
        key(
            "deadline",
            Duration,
            "How long after its scheduled time, or else its start, an unfinished run is late. A \
             partition is late that long after it was due, with or without a run. Both cause an \
             alert; only `time_limit` stops a run.",
        )
        .guide("guides/alerts"),
        key(
            "notify",
            Either(&[List(&Mapping(&ALERT_RULE)), Mapping(&ALERT_RULE)]),
            "The events that cause alerts, and the notifiers that receive them.",
        )
        .guide("guides/alerts"),
        key(
            "time_limit",
            Duration,
            "The timeout of the whole run. Time during which the run is interrupted does not \
             count.",
        )
        .aliases(&["max_time"])
        .guide("guides/retries"),
        key(
            "fail_fast",
            Boolean,
            "On the first unhandled failure, cancel the running steps and skip the rest.",
        )
        .default("`false`")
        .guide("guides/control-flow"),
        key(
            "sections",
            Named(&Mapping(&SECTION)),
            "Reusable groups of steps, which steps of `type: section` run by name.",
        )
        .guide("guides/control-flow"),
        key("secrets", Mapping(&SECRETS), "The provider from which tasks get their secrets.")
            .default("`{type: env}`")
            .guide("guides/secrets"),
        key(
            "env",
            Named(&Text),
            "Environment variables for all tasks. A task's own `env` adds to them and takes \
             precedence.",
        )
        .guide("reference/step-environment"),
        key(
            "pass_env",
            List(&Text),
            "The environment variables that all tasks get from whoever submits the pipeline, by \
             exact name. Their values are recorded in clear text. With this key, local tasks \
             inherit no more from the shell than tasks on a cluster do from their worker.",
        )
        .guide("guides/parameters"),
        key("working_dir", Text, "The default working directory of all tasks."),
        key(
            "cache",
            Either(&[Boolean, Mapping(&CACHE)]),
            "The default of `cache` for all tasks, also in nested pipelines. Tasks with \
             `idempotent: false` are only traced.",
        )
        .default("`false`")
        .guide("guides/caching"),
        key("trace", Boolean, "The default of `trace` for all tasks, also in nested pipelines.")
            .default("`false`")
            .guide("guides/caching"),
        key("container", Either(&[Text, Null]), "The default container image of all tasks.")
            .guide("guides/containers"),
        key("registry_credentials", Either(&[Text, Null]), "The default of `registry_credentials` for all tasks.")
            .guide("guides/containers"),
        key("pool", Text, "The default pool of all tasks that have no `mutex`.").guide("guides/concurrency"),
        key("shell", SHELL, "The default shell of all tasks.").default("`sh`"),
        key(
            "python",
            Either(&[Text, Mapping(&PYTHON)]),
            "The default Python interpreter or managed environment of all tasks. Without it, a \
             cluster uses the project's `uv.lock`; `false` turns that off.",
        )
        .guide("guides/python-steps"),
        key(
            "warm",
            Either(&[Boolean, List(&Text)]),
            "The default of `warm` for all Python functions.",
        )
        .default("`true`")
        .guide("guides/python-steps"),
        key(
            "convert_values",
            Boolean,
            "The default of `convert_values` for all Python functions. Under `dag`, it is `true`.",
        )
        .guide("get-started/from-magnus"),
        key(
            "import_as",
            Either(&[Text, List(&Text)]),
            "The default of `import_as` for all Python functions. Under `dag`, it is `[magnus, \
             runnable]` unless you set it.",
        )
        .guide("get-started/from-magnus"),
    ],
    planned: &[
        "catalog",
        "mutex",
        "priority",
        "requires",
        "resources",
        "retry",
        "overrides",
        "executor",
        "run_log_store",
        "experiment_tracker",
    ],
    ..Keys::new(
        "pipeline",
        "Pipeline",
        "The top level of a pipeline file. As in Magnus and runnable, these keys can also be \
         nested under a single key `dag`.",
    )
};

const DESCRIPTION: Key = key(
    "description",
    Text,
    "A description of the step, shown by `dagmar show` and in the web UI.",
);

pub const STEP: Keys = Keys {
    guide: Some("guides/control-flow"),
    own: &[
        key(
            "type",
            Text,
            "The step type: `task`, `map`, `parallel`, `conditional`, `loop`, `section`, `dag`, \
             `approval`, `wait`, `run`, `stub`, `success` or `fail`.",
        )
        .default("`task`"),
        DESCRIPTION,
        key(
            "needs",
            List(&Text),
            "The dependencies of the step: upstream steps that must succeed first. If one of them \
             fails or is skipped, this step is skipped.",
        ),
        key(
            "next",
            Text,
            "The step to run after this one succeeds. `success` and `fail` are always valid \
             targets.",
        ),
        key(
            "on_failure",
            Text,
            "The step to run if this one fails after all its attempts. The failure then counts as \
             handled, and does not fail the run.",
        ),
        key(
            "when",
            Text,
            "A condition in CEL, such as `params.rows > 0`; the step is skipped if it is false. \
             With `failure()` or `always()`, the step runs last, as an error handler or for \
             cleanup.",
        )
        .guide("reference/expressions"),
        key("enabled", Boolean, "Set to `false` to skip the step.").default("`true`"),
        key(
            "overrides",
            Any,
            "Selects one of the named `overrides` of an executor in the configuration file, such \
             as `{argo: large}`. Entries for other executors are ignored.",
        )
        .guide("reference/configuration"),
        key(
            "executor_config",
            Any,
            "Accepted for compatibility with Magnus, and ignored.",
        )
        .guide("get-started/from-magnus"),
    ],
    ..Keys::new(
        "step",
        "Steps",
        "The keys that all step types have, except `success` and `fail`. Connect a step either \
         with `needs`, or with `next` and `on_failure`.",
    )
};

// A new field of a task stops the build here: add its key to `TASK`, and for a poll to `WAIT`.
const _: fn(&Task) = |task| {
    let Task {
        function: _,
        arguments: _,
        max_attempts: _,
        retry_on: _,
        backoff: _,
        time_limit: _,
        resources: _,
        placement: _,
        guarantees: _,
        mutex: _,
        pool: _,
        environment: _,
        returns: _,
        catalog: _,
        secrets: _,
        cache: _,
        trace: _,
        varies: _,
        replay: _,
        poll: _,
        // Only `dagmar run --cache` sets this.
        attached_streams: _,
    } = task;
};

pub const TASK: Keys = Keys {
    types: &["task"],
    base: Some(&STEP),
    own: &[
        key(
            "command",
            COMMAND,
            "A shell script, or a list with a program and its arguments to run without a shell. \
             For other command types, a function (`module.function`), a lambda or the path of a \
             notebook.",
        )
        .required(),
        key(
            "command_type",
            OneOf(&["shell", "python", "notebook", "python-lambda", "async-python"]),
            "How `command` is run. Under `dag`, a command of the form `module.function` defaults \
             to `python`.",
        )
        .default("`shell`")
        .guide("guides/python-steps"),
        key(
            "shell",
            SHELL,
            "The shell that runs `command`: `sh -e`, `bash -eo pipefail`, or `sh` with only the \
             last line's exit code. A list such as `[zsh, -ec]` selects another shell.",
        )
        .default("`sh`"),
        key(
            "env",
            Named(&Text),
            "Environment variables, which take precedence over inherited variables and parameters. \
             `${name}` in a value is replaced by that parameter.",
        )
        .guide("reference/step-environment"),
        key(
            "pass_env",
            List(&Text),
            "The environment variables that the task gets from whoever submits the pipeline, in \
             addition to the pipeline's `pass_env`. The shell's other variables are withheld.",
        )
        .guide("guides/parameters"),
        key(
            "with",
            Named(&Any),
            "The only parameters that the task sees. The value `$name` refers to a parameter or an \
             upstream output, and `$$name` is the literal text `$name`.",
        )
        .guide("guides/parameters"),
        key(
            "working_dir",
            Text,
            "The working directory, relative to the directory of `dagmar run`. On a cluster, it \
             must be inside the project.",
        ),
        key(
            "container",
            Either(&[Text, Null]),
            "The container image in which the command runs, with Docker, Podman or Apptainer. `false` turns \
             off the pipeline's default image.",
        )
        .guide("guides/containers"),
        key(
            "mounts",
            List(&Text),
            "The names of extra mounts for the container, which its host defines. A step with \
             mounts is not cached.",
        )
        .guide("guides/containers"),
        key(
            "registry_credentials",
            Either(&[Text, Null]),
            "The name of the credentials with which the image is pulled, which its host defines. \
             `false` turns off the pipeline's default.",
        )
        .guide("guides/containers"),
        key(
            "secrets",
            List(&Text),
            "The names of the secrets that the step receives as environment variables. Their \
             values are masked in logs and outputs.",
        )
        .guide("guides/secrets"),
        key(
            "returns",
            RETURNS,
            "The names of the step's outputs: the return values of a function, or variables of a \
             script or notebook. Downstream steps receive them as parameters.",
        )
        .guide("guides/parameters"),
        key(
            "catalog",
            Mapping(&CATALOG),
            "The artifacts of the step: files that it stores in the catalog, and files of \
             upstream steps that it needs.",
        )
        .guide("guides/artifacts"),
        key(
            "retry",
            Either(&[PositiveInteger, Mapping(&RETRY)]),
            "Automatic retries: the maximum number of attempts including the first (at most 100), \
             or a retry policy with `max_attempts`, `backoff` and `on`.",
        )
        .default("`1`")
        .guide("guides/retries"),
        key("max_attempts", PositiveInteger, "Shorthand for `max_attempts` in `retry`.")
            .default("`1`")
            .guide("guides/retries"),
        key(
            "timeout",
            Duration,
            "The time limit of each attempt. When it expires, the step's processes get SIGTERM, \
             and SIGKILL ten seconds later.",
        )
        .aliases(&["max_time"])
        .guide("guides/retries"),
        key(
            "idempotent",
            Boolean,
            "Set to `false` for at-most-once execution: if its worker is lost, the step fails \
             instead of running again. `retry` still applies to ordinary failures.",
        )
        .default("`true`")
        .guide("guides/retries"),
        key(
            "exclusive",
            Boolean,
            "Never start an attempt while an earlier attempt of this step may still be running, \
             even on an unreachable worker.",
        )
        .default("`false`")
        .guide("guides/retries"),
        key(
            "cache",
            Either(&[Boolean, Mapping(&CACHE)]),
            "Reuse the result of an earlier run if the step's definition, its values and the files \
             that it read are unchanged. The step is traced to find those files.",
        )
        .default("`false`")
        .guide("guides/caching"),
        key(
            "trace",
            Boolean,
            "Record which files the step reads and writes, for `retry`, `diff` and `reproduce`. \
             `false` also turns off the pipeline's `cache` for this step.",
        )
        .default("`false`")
        .guide("guides/caching"),
        key(
            "varies",
            List(&Text),
            "Outputs and artifacts that differ in every run, such as timestamps. `dagmar \
             reproduce` and `dagmar diff` do not compare them.",
        )
        .guide("guides/reproducibility"),
        key(
            "resources",
            Mapping(&RESOURCES),
            "The CPUs, memory, GPUs and custom resources that the step reserves on its worker.",
        )
        .default("`{cpus: 1}`")
        .guide("guides/resources"),
        key(
            "requires",
            Named(&Text),
            "Labels that the worker must have, such as `{zone: a}`, like a node selector. Local \
             runs ignore them.",
        )
        .guide("guides/resources"),
        key(
            "nodes",
            Integer,
            "Run the step on this many workers at once, for distributed training. Each process \
             gets the step's `resources`, and the variables that torchrun expects.",
        )
        .guide("guides/resources"),
        key(
            "priority",
            Integer,
            "The scheduling priority, from -1000000 to 1000000. Queued steps with a higher \
             priority start first.",
        )
        .default("`0`")
        .guide("guides/resources"),
        key(
            "mutex",
            Text,
            "The name of a lock. Only one step with this name runs at a time, across all runs of \
             a directory or namespace. Implies `exclusive`.",
        )
        .guide("guides/concurrency"),
        key(
            "pool",
            Text,
            "The pool in which the step holds a slot while it runs. `dagmar pool set` sets the \
             number of slots, which all runs of a directory or namespace share.",
        )
        .guide("guides/concurrency"),
        key(
            "python",
            Either(&[Text, Mapping(&PYTHON)]),
            "The interpreter or virtual environment directory of a Python function, or a managed \
             environment that Dagmar builds. `false` turns off the pipeline's default.",
        )
        .guide("guides/python-steps"),
        key(
            "warm",
            Either(&[Boolean, List(&Text)]),
            "Each call of a Python function is forked from an interpreter that has imported the \
             well-known packages at the top of its module. A list, such as `[spacy]`, adds \
             installed modules, and `false` starts a new interpreter.",
        )
        .default("`true`")
        .guide("guides/python-steps"),
        key(
            "reuse",
            Boolean,
            "`true` serves all calls of this Python function in a run from long-lived processes, \
             so that what it loads stays in memory; it cannot be combined with `exclusive` or \
             `mutex`. `false` gives each call a new process. If it is not set, short calls share a \
             process as long as they leave nothing behind in it.",
        )
        .guide("guides/concurrency"),
        key(
            "concurrency",
            Integer,
            "Run up to this many calls of an async Python function at once in each process, which \
             takes the step's `resources` once. Implies `reuse`.",
        )
        .guide("guides/concurrency"),
        key(
            "convert_values",
            Boolean,
            "`true` converts all arguments of a Python function to their annotated types and its \
             results to JSON, as Magnus and runnable do. `false` converts nothing. By default, \
             only values that were written as text are converted.",
        )
        .guide("guides/python-steps"),
        key(
            "import_as",
            Either(&[Text, List(&Text)]),
            "Additional module names under which Python code can import the `dagmar` package, \
             such as `magnus`.",
        )
        .guide("get-started/from-magnus"),
        key(
            "notebook_output_path",
            Text,
            "The path of the executed notebook, which is stored as an artifact.",
        )
        .default("`NAME_out.ipynb`")
        .guide("guides/python-steps"),
        key(
            "output_cell_tag",
            Text,
            "The tag of the notebook cell that prints a dictionary of outputs.",
        )
        .default("`magnus_output`")
        .guide("guides/python-steps"),
        key(
            "optional_ploomber_args",
            Any,
            "Accepted for compatibility with Magnus and runnable, and ignored.",
        )
        .guide("get-started/from-magnus"),
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new("task", "Task", "Runs a shell command, a program, a Python function or a notebook.")
};

const FAIL_FAST: Key = key(
    "fail_fast",
    Boolean,
    "On the first unhandled failure inside this step, cancel its running steps and skip the rest.",
)
.default("`false`")
.guide("guides/control-flow");

const WITH: Key = key(
    "with",
    Named(&Any),
    "Parameters for the nested steps. The value `$name` refers to another parameter, and `$$name` \
     is the literal text `$name`.",
)
.guide("guides/parameters");

pub const MAP: Keys = Keys {
    guide: Some("guides/maps"),
    types: &["map"],
    base: Some(&STEP),
    own: &[
        key(
            "iterate_on",
            Text,
            "The parameter that holds the list, or a directory whose files are the items. It can \
             be the output of an upstream step. Required unless there is a `matrix`.",
        ),
        key(
            "matrix",
            Named(&Either(&[List(&Any), Text])),
            "A grid search: one item for each combination of the values, with the first key \
             varying slowest. Each value is a list, or a parameter such as `$rates` that holds a \
             list or a directory. The steps receive each key as a parameter.",
        ),
        key(
            "iterate_as",
            Text,
            "The parameter in which the steps receive their item. Required, except with a `matrix` \
             without `batch`, where it receives the whole combination as an object.",
        ),
        key(
            "glob",
            Text,
            "Selects the files of a directory by their paths, such as `**/*.jpg`.",
        )
        .default("all files"),
        key(
            "batch",
            PositiveInteger,
            "Groups the items: `iterate_as` receives a list of up to this many of them.",
        ),
        key(
            "allow_failures",
            Either(&[Integer, OneOf(&["all"])]),
            "The number of items that may fail without failing the map, or `all`. Downstream steps \
             receive the outputs and artifacts of the successful items.",
        )
        .default("none"),
        key(
            "failures_as",
            Text,
            "With `allow_failures`: the parameter in which downstream steps receive the failed \
             items, as a list of objects with `index` and `item`.",
        )
        .default("`failed_items`"),
        key(
            "stream",
            Boolean,
            "Start each item as soon as the step before this one has produced it: a Python \
             generator, or another map. Items then run before that step has succeeded.",
        )
        .default("`false`")
        .guide("guides/maps"),
        key(
            "fill",
            Any,
            "With `stream`, over the results of a map with `allow_failures`: the item that takes \
             the place of each failed one. A literal, or a parameter such as `$fallback`.",
        )
        .guide("guides/maps"),
        key(
            "index_as",
            Text,
            "The parameter in which the steps receive the index of their item, starting at 0.",
        ),
        key(
            "branch",
            Mapping(&SECTION),
            "The steps to run for each item.",
        )
        .required(),
        key(
            "max_parallel",
            PositiveInteger,
            "The concurrency limit: the maximum number of items that run at the same time.",
        )
        .default("unlimited"),
        key(
            "reducer",
            Text,
            "Fan-in: a Python function that reduces each collected list to one value, such as \
             `max`, `statistics.mean`, `module.function` or a lambda.",
        ),
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "map",
        "Map",
        "Fan-out: runs a group of steps for each item of a list, each file of a directory or each \
         combination of a matrix, in parallel. Each output of the items is collected into a list.",
    )
};

pub const PARALLEL: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["parallel"],
    base: Some(&STEP),
    own: &[
        key(
            "branches",
            Named(&Mapping(&SECTION)),
            "The steps of each branch, by the name of the branch.",
        )
        .required(),
        key(
            "max_parallel",
            PositiveInteger,
            "The concurrency limit: the maximum number of branches that run at the same time.",
        )
        .default("unlimited"),
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "parallel",
        "Parallel",
        "Runs several named groups of steps at the same time.",
    )
};

pub const CONDITIONAL: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["conditional"],
    base: Some(&STEP),
    own: &[
        key(
            "parameter",
            Text,
            "The parameter whose value selects the branch.",
        )
        .required(),
        key(
            "branches",
            Named(&Mapping(&SECTION)),
            "The steps to run for each value.",
        )
        .required(),
        key(
            "default",
            Either(&[Mapping(&SECTION), Null]),
            "The steps to run if no branch matches. Without it, the step fails in that case.",
        ),
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "conditional",
        "Conditional",
        "Branching: runs the one group of steps that the value of a parameter selects, like a \
         switch statement.",
    )
};

pub const LOOP: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["loop"],
    base: Some(&STEP),
    own: &[
        key("branch", Mapping(&SECTION), "The steps of each iteration.").required(),
        key(
            "max_iterations",
            PositiveInteger,
            "The maximum number of iterations, at most 100000. A loop that reaches it succeeds.",
        )
        .required(),
        key(
            "break_on",
            Text,
            "The parameter that ends the loop if it is `true` after an iteration.",
        ),
        key(
            "index_as",
            Text,
            "The parameter in which the steps receive the number of the iteration, starting at 0.",
        ),
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "loop",
        "Loop",
        "Repeats a group of steps until a parameter is true. Each iteration sees the outputs of \
         the earlier ones.",
    )
};

pub const USE: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["section"],
    base: Some(&STEP),
    own: &[
        key(
            "use",
            Text,
            "The name of an entry in the pipeline's `sections`.",
        ),
        key(
            "from",
            Text,
            "The parameter that holds a dynamically generated pipeline, as an object or as YAML \
             text.",
        ),
        key(
            "calls",
            Boolean,
            "Let the Python function that returns `from` run tasks in this section, and wait for \
             their results. `@dg.dynamic` sets it.",
        )
        .default("`false`")
        .guide("guides/await-tasks"),
        WITH,
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "use",
        "Section",
        "Runs a reusable group of steps, or steps that an upstream step generates. Set either \
         `use` or `from`.",
    )
};

pub const FILE: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["dag"],
    base: Some(&STEP),
    own: &[
        key(
            "dag_definition",
            Text,
            "The path of the pipeline file, relative to this file or to the current directory.",
        )
        .required(),
        WITH,
        FAIL_FAST,
    ],
    planned: PLANNED_STEP_KEYS,
    ..Keys::new(
        "file",
        "Nested pipeline",
        "Runs another pipeline file as a sub-pipeline. The parameters that it declares become \
         parameters of the run.",
    )
};

pub const APPROVAL: Keys = Keys {
    guide: Some("guides/waiting"),
    types: &["approval"],
    base: Some(&STEP),
    own: &[
        key(
            "message",
            Text,
            "The question that the approver sees. `${name}` is replaced by that parameter.",
        ),
        key(
            "show",
            Either(&[Text, List(&Text)]),
            "The artifacts that the approver sees: up to 20 files, directories or glob patterns. \
             The name of a parameter stands for the files in it. `${name}` is replaced by that \
             parameter.",
        ),
        key(
            "timeout",
            Duration,
            "The step fails if nobody has decided within this time.",
        ),
        key(
            "role",
            OneOf(&["operator", "admin"]),
            "On a cluster, only members with at least this role may approve or reject.",
        ),
        key(
            "second_person",
            Boolean,
            "On a cluster, nobody who has submitted, started or retried the run may approve.",
        ),
    ],
    ..Keys::new(
        "approval",
        "Approval",
        "A manual gate: waits until a person approves or rejects it with `dagmar approve`. A \
         rejection fails the step.",
    )
};

/// A key of a task that a polled command has, too.
const fn poll_key(name: &'static str, value: ValueType) -> Key {
    key(name, value, "With `until`: as in a task.")
}

pub const WAIT: Keys = Keys {
    guide: Some("guides/waiting"),
    types: &["wait"],
    base: Some(&STEP),
    own: &[
        key("for", Duration, "Waits for this duration."),
        key(
            "at",
            Text,
            "Waits until this time, in RFC 3339: `2026-12-01T06:00:00Z`. `${name}` is replaced by \
             that parameter.",
        ),
        key(
            "until",
            COMMAND,
            "Runs this command repeatedly until it exits with 0. The exit codes 126 and 127 fail \
             the step; all others mean \"not yet\".",
        ),
        key(
            "every",
            Duration,
            "With `until`: the pause between two polls.",
        )
        .default("`1m`"),
        key(
            "timeout",
            Duration,
            "With `until`: the step fails if no poll has succeeded within this time.",
        ),
        poll_key(
            "command_type",
            OneOf(&["shell", "python", "python-lambda", "async-python"]),
        ),
        poll_key("shell", SHELL),
        poll_key("env", Named(&Text)),
        poll_key("pass_env", List(&Text)),
        poll_key("with", Named(&Any)),
        poll_key("working_dir", Text),
        poll_key("container", Either(&[Text, Null])),
        poll_key("mounts", List(&Text)),
        poll_key("registry_credentials", Either(&[Text, Null])),
        poll_key("secrets", List(&Text)),
        poll_key("returns", RETURNS),
        poll_key("catalog", Mapping(&CATALOG)),
        poll_key("resources", Mapping(&RESOURCES)),
        poll_key("requires", Named(&Text)),
        poll_key("priority", Integer),
        poll_key("mutex", Text),
        poll_key("pool", Text),
        poll_key("python", Either(&[Text, Mapping(&PYTHON)])),
        poll_key("warm", Either(&[Boolean, List(&Text)])),
        poll_key("convert_values", Boolean),
        poll_key("import_as", Either(&[Text, List(&Text)])),
    ],
    ..Keys::new(
        "wait",
        "Wait",
        "Waits for a duration, a time or a polled command, and holds no CPU meanwhile. It has \
         exactly one of `for`, `at` and `until`.",
    )
};

pub const RUN: Keys = Keys {
    guide: Some("guides/waiting"),
    types: &["run"],
    base: Some(&STEP),
    own: &[
        key("pipeline", Text, "The name of the deployed pipeline.").required(),
        key(
            "returns",
            List(&Text),
            "One name, under which later steps get the `result` of the child run.",
        ),
        key(
            "with",
            Named(&Any),
            "The parameters of the child run. The value `$name` refers to a parameter or an \
             upstream output.",
        ),
    ],
    ..Keys::new(
        "run",
        "Child run",
        "Starts a run of a deployed pipeline, and succeeds or fails with it. The child is \
         cancelled with its parent. Needs a coordinator.",
    )
};

pub const STUB: Keys = Keys {
    types: &["stub"],
    base: Some(&STEP),
    allows_unknown: true,
    ..Keys::new(
        "stub",
        "Stub",
        "A placeholder that does nothing and succeeds, also written `type: as-is`. It ignores all \
         other keys, so you can turn any step into a stub by changing its type.",
    )
};

pub const TERMINAL: Keys = Keys {
    guide: Some("guides/control-flow"),
    types: &["success", "fail"],
    own: &[
        key(
            "type",
            OneOf(&["success", "fail"]),
            "The result that this step stands for.",
        )
        .required(),
        DESCRIPTION,
    ],
    ..Keys::new(
        "terminal",
        "Success and fail",
        "The end of a chain of `next` and `on_failure`. Reaching `fail` fails the pipeline or \
         branch. Both exist implicitly, so declaring them is optional.",
    )
};

pub const SECTION: Keys = Keys {
    guide: Some("guides/control-flow"),
    own: &[
        key("steps", Steps, "The steps of the branch, by name.").required(),
        key(
            "start_at",
            Text,
            "The name of the first step. Without it, every step that has no dependencies starts \
             immediately.",
        ),
        key(
            "time_limit",
            Duration,
            "An upper limit for the `timeout` of each task in the branch.",
        )
        .aliases(&["max_time"])
        .guide("guides/retries"),
        key(
            "fail_fast",
            Boolean,
            "On the first unhandled failure in the branch, cancel its running steps and skip the \
             rest.",
        )
        .default("`false`"),
        key(
            "name",
            Text,
            "A label for readers of the file. It has no effect.",
        ),
        key(
            "description",
            Text,
            "A note for readers of the file. It has no effect.",
        ),
    ],
    ..Keys::new(
        "section",
        "Branch",
        "A group of steps inside another step, or an entry of `sections`.",
    )
};

pub const PARAMETER: Keys = Keys {
    guide: Some("guides/parameters"),
    own: &[
        key(
            "type",
            Text,
            "The type against which values are validated: `any`, `boolean`, `integer`, `number`, \
             `text`, `date`, `datetime`, `list`, `object`, `file` or `dir`. `bool`, `int`, \
             `float`, `string`, `str`, \
             `array` and `dict` are accepted too. A `file` or `dir` is given as a path or a bucket \
             URL, and steps get it as a read-only path.",
        )
        .default("the type of `default`"),
        key(
            "default",
            Any,
            "The value to use if the run sets none. A parameter without a default is required.",
        ),
        key(
            "choices",
            List(&Any),
            "The only values that the parameter accepts.",
        ),
        key(
            "ref",
            Text,
            "Takes the value from another run: from the matching partitions of `PIPELINE`, from \
             `PIPELINE@latest`, or from an alias such as `churn@prod`. `/STEP` and `:OUTPUT` select \
             something other than that run's `result`. `default` then applies if there is nothing \
             to refer to yet.",
        ),
        key(
            "offset",
            Any,
            "With `ref`: moves the reference by a number of this pipeline's periods, or by a \
             duration. `-1` is the previous period.",
        ),
        key(
            "window",
            Any,
            "With `ref`: takes a list of the results for this many periods, or for a duration such \
             as `7d`.",
        ),
        key("description", Text, "A description of the parameter."),
    ],
    ..Keys::new(
        "parameter",
        "Parameter",
        "The declaration of an entry in `parameters`. A plain value is shorthand for `{default: \
         VALUE}`.",
    )
};

pub const PARTITION: Keys = Keys {
    guide: Some("guides/partitions"),
    own: &[
        key(
            "every",
            Either(&[OneOf(&["hour", "day", "week", "month"]), Duration]),
            "The length of a partition. Weeks start on Monday. A duration is either hours that \
             divide a day, such as `4h`, or minutes that divide an hour, such as `15m`.",
        )
        .required(),
        key(
            "from",
            Text,
            "The start of the first partition, such as `2026-10-01`.",
        )
        .required(),
        key(
            "time_zone",
            Text,
            "The IANA time zone in which partitions start and end.",
        )
        .default("`UTC`"),
        key(
            "max_per_run",
            PositiveInteger,
            "How many consecutive periods one run may build, up to 1,000. The parameter of the \
             period is then a range, so select the data by its start and its end.",
        )
        .default("`1`")
        .guide("guides/backfills"),
    ],
    ..Keys::new(
        "partition",
        "Partition",
        "The entry of `partition` for its periods.",
    )
};

pub const PARTITION_KEY: Keys = Keys {
    guide: Some("guides/partitions"),
    own: &[
        key("key", Text, "The key, such as the name of a customer.").required(),
        key(
            "from",
            Text,
            "The start of the first partition that dependants need. Without it, a key that a later \
             deploy adds starts at that deploy.",
        )
        .required(),
    ],
    ..Keys::new(
        "partition_key",
        "Partition key",
        "The long form of an entry in the list of keys of `partition`.",
    )
};

pub const TRIGGERS: Keys = Keys {
    guide: Some("guides/triggers"),
    own: &[
        key(
            "schedule",
            Either(&[Text, Mapping(&SCHEDULE)]),
            "A cron expression, such as `0 6 * * MON-FRI`. `dagmar deploy` activates it.",
        )
        .guide("guides/triggers"),
        key(
            "success",
            Either(&[
                Text,
                Mapping(&DEPENDENCY),
                List(&Either(&[Text, Mapping(&DEPENDENCY)])),
            ]),
            "The deployed pipelines that must all succeed. A partition needs their partitions that \
             overlap it in time.",
        ),
        key(
            "objects",
            Either(&[Text, Mapping(&OBJECTS)]),
            "A bucket prefix that is polled for new objects. Without `partition`, each object \
             starts a run, which gets its URL in the parameter `object`.",
        ),
        key(
            "catch_up",
            Duration,
            "After a pause or an outage, a partition still starts if its conditions first held \
             within this time. Without `partition`, so does every missed time of the schedule.",
        )
        .default("`7d`; without `partition`, only the latest missed time of the last day"),
    ],
    ..Keys::new(
        "on",
        "Triggers",
        "The keys under `on`. With `partition`, a partition starts once all of them hold for it. \
         Without it, each event starts one run.",
    )
};

pub const DEPENDENCY: Keys = Keys {
    guide: Some("guides/partitions"),
    own: &[
        key(
            "pipeline",
            Text,
            "The name of a deployed pipeline. With a negative `offset`, it can be this one.",
        )
        .required(),
        key(
            "window",
            Text,
            "How many periods of this pipeline the dependency covers, up to and including the one \
             at `offset`. A number, or a duration such as `7d`.",
        )
        .default("`1`"),
        key(
            "offset",
            Text,
            "Moves the window by so many periods of this pipeline: `-1` is the previous one. A \
             number, or a duration such as `-7d`.",
        )
        .default("`0`"),
    ],
    ..Keys::new(
        "dependency",
        "Dependency",
        "The long form of an entry of `on.success`.",
    )
};

pub const OBJECTS: Keys = Keys {
    guide: Some("guides/triggers"),
    own: &[
        key(
            "prefix",
            Text,
            "An `s3://`, `gs://`, `az://` or `file://` URL. It can contain the names of the \
             partition's period and key, once each, as in `s3://bucket/in/${day}/`. With \
             `${year}`, it names the period in parts: `year=${year}/month=${month}/day=${day}/`.",
        )
        .required(),
        key(
            "every",
            Duration,
            "The time between polls, at least one second.",
        )
        .default("`1m`"),
    ],
    ..Keys::new(
        "objects",
        "Object trigger",
        "The long form of `on.objects`.",
    )
};

const ALERT_EVENT: ValueType = OneOf(&[
    "failure", "recovery", "late", "missed", "approval", "success", "stale",
]);

pub const ALERT_RULE: Keys = Keys {
    guide: Some("guides/alerts"),
    own: &[
        key(
            "on",
            Either(&[ALERT_EVENT, List(&ALERT_EVENT)]),
            "The events that cause an alert.",
        )
        .required(),
        key(
            "to",
            Text,
            "The name of the notifier that receives the alert.",
        )
        .required(),
    ],
    ..Keys::new("notify", "Alert rule", "An entry of `notify`.")
};

pub const SCHEDULE: Keys = Keys {
    guide: Some("guides/triggers"),
    own: &[
        key(
            "cron",
            Text,
            "A cron expression with five fields (minute, hour, day of month, month, day of week), \
             or `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`.",
        )
        .required(),
        key(
            "time_zone",
            Text,
            "An IANA time zone, such as `Europe/Oslo` or `UTC`.",
        )
        .default("that of `partition`, or else UTC on a cluster and the local one elsewhere"),
        key("catch_up", Duration, "The same as `on.catch_up`.").guide("guides/triggers"),
    ],
    ..Keys::new("schedule", "Schedule", "The long form of `on.schedule`.")
};

pub const SECRETS: Keys = Keys {
    guide: Some("guides/secrets"),
    own: &[
        key(
            "type",
            Text,
            "The provider: `env` (environment variables), `dotenv` (a file of `NAME=value` \
             lines), `files` (one file per secret), `command`, `aws-secrets-manager`, or \
             `exec:NAME` for a plugin.",
        )
        .required(),
        key(
            "prefix",
            Text,
            "For `env` and `aws-secrets-manager`: a prefix added to the name of each secret for \
             the lookup.",
        ),
        key(
            "suffix",
            Text,
            "For `env`: a suffix added to the name of each secret for the lookup.",
        ),
        key(
            "location",
            Text,
            "For `dotenv`: the file, by default `.env`. For `files`: the directory, by default \
             systemd's credentials directory or `/run/secrets`. For `aws-secrets-manager`: one \
             secret that holds all the others as a JSON object.",
        ),
        key(
            "command",
            Text,
            "Required for `command`: a shell command that prints the secret named in \
             `$DAGMAR_SECRET`.",
        ),
        key("region", Text, "For `aws-secrets-manager`: the AWS region."),
        key(
            "config",
            Named(&Any),
            "The options above as a nested mapping, as Magnus and runnable write them.",
        ),
    ],
    ..Keys::new(
        "source",
        "Secret provider",
        "The value of `secrets` at the top level of a pipeline or in a configuration file. \
         Secrets are looked up on the machine that runs the step.",
    )
};

pub const RETRY: Keys = Keys {
    guide: Some("guides/retries"),
    own: &[
        key(
            "max_attempts",
            PositiveInteger,
            "The maximum number of attempts including the first, at most 100.",
        )
        .default("`1`"),
        key(
            "backoff",
            Either(&[Duration, Mapping(&BACKOFF)]),
            "The retry delay, with exponential backoff: it doubles after each attempt, up to 5 \
             minutes.",
        )
        .default("no delay"),
        key(
            "on",
            List(&PositiveInteger),
            "Retry only after these exit codes, such as `[75, 111]`.",
        )
        .default("any failure"),
    ],
    ..Keys::new(
        "retry",
        "Retry policy",
        "The long form of a task's `retry`. An attempt that is lost with its worker does not \
         count towards the limit.",
    )
};

pub const BACKOFF: Keys = Keys {
    guide: Some("guides/retries"),
    own: &[
        key(
            "first",
            Duration,
            "The delay before the second attempt. It doubles after each further attempt.",
        )
        .required(),
        key("most", Duration, "The maximum delay.").default("`5m`, or `first` if longer"),
    ],
    ..Keys::new(
        "backoff",
        "Backoff",
        "The long form of `backoff`, with a maximum delay.",
    )
};

pub const RESOURCES: Keys = Keys {
    guide: Some("guides/resources"),
    own: &[
        key(
            "cpus",
            Number,
            "The number of CPUs to reserve, at least 0.001.",
        )
        .default("`1`"),
        key(
            "memory",
            Size,
            "The memory to reserve, such as `4GB`. It is used for scheduling, and enforced as a \
             limit on a cluster and in containers.",
        ),
        key(
            "gpus",
            Number,
            "The number of GPUs to reserve, or a share of one, such as `0.5`. The step \
             finds its devices in `CUDA_VISIBLE_DEVICES`.",
        )
        .default("`0`"),
    ],
    allows_unknown: true,
    ..Keys::new(
        "resources",
        "Resources",
        "The value of a task's `resources`. Any other key is a custom resource with an integer \
         amount, such as `licences: 1`, which workers offer with `--resource`.",
    )
};

pub const CACHE: Keys = Keys {
    guide: Some("guides/caching"),
    own: &[
        key(
            "ignore",
            List(&Text),
            "Side files that are neither checked nor restored, such as `[mlflow.db, \"logs/**\"]`. \
             A pattern starts at the root of the project, at `~/` or at `/`.",
        ),
        key(
            "ignore_env",
            List(&Text),
            "Environment variables that do not invalidate the result, such as `[BUILD_ID, CI_*]`.",
        ),
        key(
            "network",
            OneOf(&["ignore"]),
            "Cache the result even if the step uses the network. Remote changes go unnoticed.",
        ),
        key(
            "ttl",
            Duration,
            "How long the result can be reused, such as `1d`. Implies `network: ignore`.",
        )
        .default("no limit"),
    ],
    ..Keys::new(
        "cache",
        "Cache policy",
        "The long form of `cache`. A task's options add to those of its pipeline.",
    )
};

pub const CATALOG: Keys = Keys {
    guide: Some("guides/artifacts"),
    own: &[
        key(
            "put",
            List(&Text),
            "The output artifacts: files to store in the catalog when the step ends. `${name}` is \
             replaced by that parameter.",
        ),
        key(
            "get",
            List(&Text),
            "The input artifacts: files of upstream steps to fetch before the step starts. \
             `${name}` is replaced by that parameter.",
        ),
        key(
            "optional",
            Boolean,
            "Do not fail the step if an entry matches no files.",
        )
        .default("`false`"),
        key(
            "store_copy",
            Boolean,
            "Set to `false` to record only the hash of each file, without copying it to the \
             catalog.",
        )
        .default("`true`"),
        key(
            "compute_data_folder",
            Text,
            "A directory to which the entries of `get` and `put` are relative.",
        ),
    ],
    ..Keys::new(
        "catalog",
        "Catalog",
        "The value of a task's `catalog`. Entries are files, directories or glob patterns, \
         relative to the step's working directory.",
    )
};

pub const RETURN: Keys = Keys {
    guide: Some("guides/parameters"),
    own: &[
        key("name", Text, "The name of the output.").required(),
        key(
            "kind",
            OneOf(&["value", "json", "object", "metric"]),
            "How Python's value is stored: as it was returned, converted to JSON, as a pickle in the \
             catalog, or as JSON that is also a metric.",
        )
        .default("`value`")
        .guide("guides/python-steps"),
        key(
            "type",
            Text,
            "The type of the value, with the same names as for a parameter. With `file` or `dir` \
             the step returns a path, and later steps get a read-only copy. With `list` a map can \
             iterate over any Python collection. Other types convert to JSON. Not allowed with \
             `kind: object`.",
        )
        .default("`any`"),
    ],
    ..Keys::new("return", "Output", "The long form of an entry in a task's `returns`.")
};

pub const PYTHON: Keys = Keys {
    guide: Some("guides/python-steps"),
    own: &[
        key("version", Text, "The Python version, such as `\"3.12\"`.")
            .default("that of `python3`"),
        key(
            "requirements",
            Either(&[Text, List(&Text)]),
            "The dependencies to install: the path of a requirements file or of a script with a \
             PEP 723 header, or a list of packages.",
        ),
        key(
            "lockfile",
            Text,
            "A file that pins every package: `uv.lock`, `pylock.toml`, or the output of `pip freeze` \
             or `uv pip compile`. With `uv.lock` the project itself is installed too. Cannot be combined with `requirements`.",
        ),
    ],
    ..Keys::new(
        "python",
        "Python environment",
        "The long form of `python`: a virtual environment that each worker builds once and \
         reuses. Tasks in containers use the Python of their image instead.",
    )
};
