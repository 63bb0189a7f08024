//! The stable codes of all errors and warnings about pipelines and parameters.

/// Declares codes with their numbers, which are never reused. The doc comment of a code is its
/// explanation for users.
macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $number:literal, fix: $fix:literal;)*) => {
        /// The kind of a diagnostic. Errors have numbers below 0200, warnings above.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DiagnosticCode {
            $($(#[doc = $doc])+ $name,)*
        }

        impl DiagnosticCode {
            pub const ALL: &'static [DiagnosticCode] = &[$(DiagnosticCode::$name,)*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(DiagnosticCode::$name => $number,)*
                }
            }

            /// What the code means, in Markdown.
            pub fn explanation(self) -> &'static str {
                match self {
                    $(DiagnosticCode::$name => concat!($($doc),+).trim_start(),)*
                }
            }

            /// What to do about it, in Markdown.
            pub fn fix(self) -> &'static str {
                match self {
                    $(DiagnosticCode::$name => $fix,)*
                }
            }
        }
    };
}

codes! {
    /// The file is not valid YAML.
    Syntax = "E0101",
    fix: "Check the indentation, and quote values that contain `: ` or ` #`, or start with `{`, \
          `[` or `*`.";

    /// A mapping has a key that is not valid there.
    UnknownKey = "E0102",
    fix: "Correct the key or move it. Custom keys must start with `x-`.";

    /// A mapping has the same key twice, possibly in two Unicode forms, or two branches of a
    /// conditional match the same value.
    DuplicateKey = "E0103",
    fix: "Remove or rename one of them.";

    /// A value has the wrong type, such as a list where a mapping is expected.
    WrongType = "E0104",
    fix: "`dagmar help KEY` shows the type of a key.";

    /// The file is empty, or a pipeline or branch has no steps to run.
    Empty = "E0105",
    fix: "Add at least one step under `steps`.";

    /// The file contains more than one YAML document.
    MultipleDocuments = "E0106",
    fix: "Put each pipeline in its own file.";

    /// The file or a value exceeds a limit on size, nesting or the number of steps.
    TooLarge = "E0107",
    fix: "Stay within the limit that the message names, for example by replacing repeated steps \
          with a map.";

    /// A YAML alias has no anchor before it, or is inside its own anchor.
    Alias = "E0108",
    fix: "Define the anchor (`&name`) before the alias (`*name`).";

    /// A value has an unsupported YAML tag.
    Tag = "E0109",
    fix: "Remove the tag and write the plain value.";

    /// A key refers to a step or section that does not exist.
    UnknownStep = "E0110",
    fix: "Correct the name. A step can refer only to steps under the same `steps` key.";

    /// A step needs itself, a `success` or `fail` step, or the same step twice.
    Needs = "E0111",
    fix: "Remove that entry from `needs`.";

    /// A step is the target of `next` or `on_failure` in two chains that can both run.
    TwoChains = "E0112",
    fix: "Use `needs` to join the chains.";

    /// Steps depend on each other in a cycle, or a section includes itself.
    Cycle = "E0113",
    fix: "Remove one of the dependencies. To repeat steps, use `type: loop`.";

    /// The name of a step or branch is invalid.
    StepName = "E0114",
    fix: "Use 1 to 255 bytes, without `.`, `%` or control characters.";

    /// A pipeline or branch has two `success` or two `fail` steps, or a step of another type has
    /// one of these names.
    Terminal = "E0115",
    fix: "Remove or rename the step.";

    /// `start_at` names a step that cannot run first, such as a step with `needs` or a `success`
    /// step.
    StartAt = "E0116",
    fix: "Name the first step, or remove `start_at`.";

    /// A step has `needs` and is also the target of `next` or `on_failure`.
    NeedsAndNext = "E0117",
    fix: "Connect the step in only one of these ways.";

    /// A key or command type is reserved, and not supported by this version.
    NotImplemented = "E0118",
    fix: "Remove it, or use the alternative that the message suggests.";

    /// A value is not a valid number or size, or is out of range.
    Number = "E0119",
    fix: "Use a value in the range that the message names. Sizes need a unit, such as `4GB`.";

    /// A value is not a valid duration, or is out of range.
    Duration = "E0120",
    fix: "Write a duration such as `90s`, `5m`, `2h` or `1d`, of at most 366 days.";

    /// A required key is missing.
    MissingKey = "E0122",
    fix: "Add the key that the message names.";

    /// A command, shell, container image, path or Python name is invalid.
    Command = "E0123",
    fix: "Correct the value, and check that `command_type` matches the command.";

    /// Two keys mean the same or cannot be combined, such as `timeout` and `max_time`.
    SynonymousKeys = "E0124",
    fix: "Remove one of them.";

    /// A file cannot be read.
    File = "E0126",
    fix: "Check the path, the permissions, and that the file is UTF-8 text.";

    /// The value of `type`, `command_type` or `kind` is unknown.
    UnknownType = "E0127",
    fix: "Use one of the values that the message suggests.";

    /// The name or declaration of a parameter or output is invalid.
    Declaration = "E0130",
    fix: "Use a known type, and a unique name without spaces or `=`.";

    /// The value of a parameter does not match its declared type.
    ParameterType = "E0131",
    fix: "Pass a value of that type, or change the declaration.";

    /// A `-p` argument lacks a name or a value, repeats a name, or has a name that cannot be set: one
    /// that starts with `_`, or that a Python pipeline does not have.
    ParameterArgument = "E0132",
    fix: "Pass each parameter once, as `-p NAME=VALUE`.";

    /// A required parameter has no value.
    MissingParameter = "E0133",
    fix: "Pass it with `-p NAME=VALUE`, or give it a `default`.";

    /// The name of a pool or a mutex is invalid.
    MutexName = "E0134",
    fix: "Use letters, digits, `-`, `_` and `.`, and start with a letter or digit.";

    /// An environment variable or secret has an invalid or reserved name, or an invalid value.
    Variable = "E0135",
    fix: "Rename it. The variables that Dagmar sets itself cannot be overridden.";

    /// A `$name` in `with`, or a `${name}`, refers to a value that the step cannot have.
    UnknownReference = "E0136",
    fix: "Correct the name, declare it under `parameters`, or add the step that returns it to \
          `needs`.";

    /// A `when` condition has a syntax error, or refers to something that does not exist.
    Condition = "E0150",
    fix: "Correct the expression. `dagmar help expressions` describes the syntax.";

    /// A step with `always()` or `failure()` is connected to an ordinary step in a way that
    /// prevents it from running last.
    Finalizer = "E0151",
    fix: "Remove the `next`, `on_failure` or `needs` that connects them.";

    /// A configuration file selects an unknown service, or gives a service an invalid option.
    Service = "E0152",
    fix: "Use the type or option that the message suggests.";

    /// A `$name` in a configuration file has no value.
    Template = "E0153",
    fix: "Set the environment variable `DAGMAR_VAR_name`.";

    /// The cron expression or the time zone of a schedule is invalid.
    Schedule = "E0154",
    fix: "Write five fields, such as `0 6 * * MON-FRI`, and an IANA time zone, such as \
          `Europe/Oslo`.";

    /// A map with `stream` has no step that can stream its list, or its items need something that
    /// exists only after that step has ended.
    Stream = "E0157",
    fix: "Follow the help of the message, or remove `stream`.";

    /// A section with `calls` depends on more than the task that returns its `from`.
    Calls = "E0158",
    fix: "Let the section need only that task, and move its other `needs`, `when` and `with` there.";

    /// A file pattern is malformed, or points outside the step's working directory.
    CatalogPath = "E0160",
    fix: "Use a relative path or glob pattern, such as `data/*.csv`.";

    /// The `partition` of the pipeline is malformed, or the run is not for one of its partitions.
    Partition = "E0161",
    fix: "Write `partition: {day: {every: day, from: 2026-10-01}}`, and select a partition by its \
          start, as in `-p day=2026-12-01`.";

    /// An entry under `on` or `notify` has an invalid pipeline, window, notifier or URL.
    Trigger = "E0162",
    fix: "Use the name of another deployed pipeline, the name of a notifier, or a URL such as \
          `s3://bucket/incoming/`.";

    /// The place where the run would execute cannot honour a setting, so that results would differ
    /// or data would be lost.
    Unsupported = "E0170",
    fix: "Follow the help of the message, or run the pipeline in another place.";

    /// A step never runs, because no other step leads to it.
    Unreachable = "E0201",
    fix: "Connect it with `needs`, `next` or `on_failure`, or remove it.";

    /// A key next to `dag` looks like a pipeline key, but is ignored there.
    KeyOutsideDag = "E0202",
    fix: "Move it under `dag`, or correct its spelling.";

    /// A parameter has the name of a reserved environment variable, such as `PATH`, so steps do not
    /// receive it under that name.
    HiddenParameter = "E0203",
    fix: "Rename the parameter, or read `DAGMAR_PRM_name`.";

    /// A value was passed for a parameter that the pipeline does not declare.
    UndeclaredParameter = "E0204",
    fix: "Correct the name, or declare it under `parameters`.";

    /// A map iterates over a parameter whose declared type is neither a list nor a directory.
    NotAList = "E0205",
    fix: "Declare the parameter with `type: list` or `type: dir`.";

    /// An entry under `steps` starts with `x-`, so it is a custom key and does not run.
    StepLikeAnnotation = "E0206",
    fix: "Rename it if it is meant to be a step.";

    /// `next` and `on_failure` lead to the same step, so the run succeeds even if this step fails.
    MaskedFailure = "E0207",
    fix: "For cleanup, use `when: always()` on the target instead.";

    /// Two steps that can run in any order return the same name, or put the same path, so downstream
    /// steps see only one of the results.
    ConflictingOutputs = "E0208",
    fix: "Give the outputs different names. In a map, put a path with the item in it, such as `out/${item}.csv`.";

    /// The mocked executor has a patch for a task that the pipeline does not have.
    UnusedPatch = "E0209",
    fix: "Correct the name under `patches`, or remove the patch.";

    /// A step requests more resources than this machine or any worker has.
    ExceedsCapacity = "E0217",
    fix: "Lower its `resources`, or run the pipeline on a cluster with a larger worker.";

    /// A command or a value contains a template of another tool, such as Airflow's `{{ ds }}`. Dagmar passes
    /// it to the command unchanged.
    ForeignTemplate = "E0218",
    fix: "Use an environment variable instead: each parameter is available as `$name`.";

    /// A `$name` in `with`, or a `${name}`, refers to a value that is not declared. The step fails
    /// unless an upstream step writes it, or the run is given it.
    UndeclaredReference = "E0219",
    fix: "Correct the name, or declare it under `parameters` or `returns`.";

    /// A value in `with` contains something like `$name`, but is passed unchanged. Only a whole value
    /// can refer to a parameter.
    LiteralReference = "E0220",
    fix: "Pass the parameter as a value of its own, and combine the values in the step.";

    /// The command of a cached step uses `$DAGMAR_RUN`, `$DAGMAR_TAG`, `$DAGMAR_STEP`, `$DAGMAR_ITEM`
    /// or `$DAGMAR_SCHEDULED_TIME`. They are not part of the cache key, so a hit can return a result that was
    /// computed with another value.
    UnkeyedVariable = "E0221",
    fix: "Use a parameter instead, such as a map's `index_as`, or set `cache: false`.";

    /// A step has `reuse`, but runs in a container or under an executor plugin, where each attempt
    /// starts a new process.
    IneffectiveReuse = "E0228",
    fix: "Remove `reuse`, and use `batch` on the map to do more work in each process.";
}

impl DiagnosticCode {
    pub fn is_warning(self) -> bool {
        // All codes have four digits, so their texts compare like their numbers.
        self.as_str() >= "E0200"
    }

    /// True for the warnings that are derived from the order of steps.
    pub(crate) fn is_about_order(self) -> bool {
        matches!(
            self,
            DiagnosticCode::Unreachable | DiagnosticCode::ConflictingOutputs
        )
    }
}

impl std::fmt::Display for DiagnosticCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
