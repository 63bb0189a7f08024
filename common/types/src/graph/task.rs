//! Tasks: what a step runs, its environment, its artifacts, and its retry policy and limits.
//!
//! [`Task::fields`] classifies each setting by what it affects, which decides whether a change
//! invalidates a result.

use bincode::{Decode, Encode};
use serde_json::{Value as Json, json};

use super::task_fields::FieldEffect::{
    Computation, Execution, Inherited, Input, Observation, Policy,
};
use super::task_fields::{FieldList, TaskField, without_unset};
use super::{
    AttachedStreams, Backoff, CachePolicy, GPU_SHARE, GPUS, PassedVariables, Placement, PollPolicy,
    SecretLocation, StepArgument,
};
use crate::code_identity::PINNED_IMAGE_VARIABLE;
use crate::formatting::format_thousandths;
use crate::limits::WARM_MODULE_BYTES_MAX;
use crate::parameter_kind::ParameterKind;
use crate::plugin::Plugin;
use crate::time::Span;
use crate::value::Value;

/// One computation with its policy. Equal tasks of a graph share one entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Task {
    pub function: Function,
    /// `with`, sorted by name: the only parameters that the task sees. None: it sees all.
    pub arguments: Option<Vec<StepArgument>>,
    /// At least 1.
    pub max_attempts: u32,
    /// Retryable exit codes, sorted. If empty, any failure is retried.
    pub retry_on: Vec<u8>,
    /// The wait before the next attempt; None: it starts at once.
    pub backoff: Option<Backoff>,
    /// The time limit of one attempt, enforced by the supervisor.
    pub time_limit: Option<Span>,
    pub resources: Resources,
    pub placement: Placement,
    pub guarantees: ExecutionGuarantees,
    /// The name of a lock that only one trial of all runs can hold. It implies `exclusive`.
    pub mutex: Option<String>,
    /// The pool in which each trial holds a slot. Never set together with `mutex`.
    pub pool: Option<String>,
    pub environment: TaskEnvironment,
    /// The declared return values, in the order in which a function returns them.
    pub returns: Vec<Return>,
    pub catalog: Catalog,
    pub secrets: Secrets,
    /// Reuses the result of an earlier run if the inputs are unchanged.
    pub cache: Option<CachePolicy>,
    /// `trace: true`. See [`Task::is_traced`].
    pub trace: bool,
    /// Names of values and patterns of files that differ from run to run, such as times.
    pub varies: Vec<String>,
    /// Set in a reproduction, if the task may return its recorded result instead of running.
    pub replay: Option<super::Replay>,
    /// `until`: the task runs repeatedly until it succeeds.
    pub poll: Option<PollPolicy>,
    /// Set for the command of `dagmar run --cache`, which also gets no default thread counts.
    pub attached_streams: Option<AttachedStreams>,
}

/// A single attempt that does nothing. Tests and benchmarks override only the fields they need, so
/// adding a field does not break them.
impl Default for Task {
    fn default() -> Self {
        Task {
            function: Function::Noop,
            arguments: None,
            max_attempts: 1,
            retry_on: Vec::new(),
            backoff: None,
            time_limit: None,
            resources: Resources::default(),
            placement: Placement::default(),
            guarantees: ExecutionGuarantees::default(),
            mutex: None,
            pool: None,
            environment: TaskEnvironment::default(),
            catalog: Catalog::default(),
            returns: Vec::new(),
            secrets: Secrets::default(),
            cache: None,
            trace: false,
            varies: Vec::new(),
            replay: None,
            poll: None,
            attached_streams: None,
        }
    }
}

impl Task {
    /// None unless the task is a Python function or a notebook.
    pub fn conversion(&self) -> Option<ValueConversion> {
        match &self.function {
            Function::Process(TaskCommand::Python(function)) => Some(function.conversion),
            Function::Process(TaskCommand::Notebook(notebook)) => Some(notebook.conversion),
            _ => None,
        }
    }

    /// Whether the task imports the pinned modules of a local run, whatever their files hold. An
    /// executor plugin may start it where it cannot reach them.
    pub fn gets_pinned_modules(&self) -> bool {
        let is_python = self.conversion().is_some();
        is_python && self.environment.executor.is_none()
    }

    /// Whether the files that the task reads and writes are recorded.
    pub fn is_traced(&self) -> bool {
        self.trace || self.cache.is_some()
    }

    /// The patterns of `cache: {ignore: [...]}`.
    pub fn ignored_paths(&self) -> &[String] {
        self.cache
            .as_ref()
            .map_or(&[], |cache| &cache.ignored_paths)
    }

    /// The path of the task's Python function, if it has `reuse: true`.
    pub fn resident_function(&self) -> Option<&str> {
        match &self.function {
            Function::Process(TaskCommand::Python(function))
                if function.reuse == ProcessReuse::Always =>
            {
                Some(&function.path)
            }
            _ => None,
        }
    }

    /// The path of the task's Python function, if one process may serve several of its calls.
    pub fn reusable_function(&self) -> Option<&str> {
        let Function::Process(TaskCommand::Python(function)) = &self.function else {
            return None;
        };
        let is_reusable = match function.reuse {
            ProcessReuse::Always => true,
            ProcessReuse::ShortCalls => {
                !function.cold_start && !function.is_reducer && !self.needs_own_process()
            }
            ProcessReuse::Never => false,
        };
        is_reusable.then_some(&function.path)
    }

    /// Whether the task has something that belongs to a process, or to its working directory.
    fn needs_own_process(&self) -> bool {
        self.is_traced()
            || !self.placement.amounts.is_empty()
            || self.placement.nodes.is_some()
            || !self.guarantees.is_none()
            || !self.catalog.is_empty()
            || self.replay.is_some()
    }

    /// How many trials one process runs at once, if the task has `concurrency`. The key has no effect
    /// in a container or under an executor plugin, where each trial starts a process.
    pub fn concurrency(&self) -> Option<u32> {
        let Function::Process(TaskCommand::Python(function)) = &self.function else {
            return None;
        };
        if self.environment.container.is_some() || self.environment.executor.is_some() {
            return None;
        }
        function.concurrency
    }

    /// All requirements on the worker. Secrets that workers provide count as labels.
    pub fn requirements(&self) -> Placement {
        let placement = match &self.secrets.source {
            // Without a folder, the files are in the worker's own credentials directory.
            SecretSource::Files { folder } if folder.is_empty() => self
                .placement
                .with_secrets(SecretLocation::File, &self.secrets.names),
            _ => self
                .placement
                .with_secrets(SecretLocation::Variable, &self.secrets.variables()),
        };
        placement.with_lifetime(self.time_limit)
    }

    /// Everything that the task sets, with what it affects.
    ///
    /// No pattern here or in the functions below has `..`, so that a new field does not compile
    /// until it is classified.
    pub fn fields(&self) -> Vec<TaskField<'_>> {
        let Task {
            function,
            arguments,
            max_attempts,
            retry_on,
            backoff,
            time_limit,
            resources,
            placement,
            guarantees,
            mutex,
            pool,
            environment,
            returns,
            catalog,
            secrets,
            cache,
            trace,
            varies,
            // Left out, or every task of a reproduction would differ from its original.
            replay: _,
            poll,
            attached_streams,
        } = self;
        let mut fields = FieldList::default();

        describe_function(function, &mut fields);
        if let Some(arguments) = arguments {
            describe_arguments(arguments, &mut fields);
        }
        describe_environment(environment, &mut fields);
        let returns = returns.iter().map(describe_return).collect();
        fields.set(Computation, "returns", returns);
        describe_catalog(catalog, &mut fields);
        describe_secrets(secrets, &mut fields);
        if let Some(AttachedStreams { input, is_merged }) = *attached_streams {
            let stderr = if is_merged { "stdout" } else { "separate" };
            fields.set(Computation, "stdin", json!(input.as_str()));
            fields.set(Computation, "stderr", json!(stderr));
        }

        fields.set(Policy, "retry", json!(max_attempts));
        fields.set(Policy, "retry.on", json!(retry_on));
        if let Some(Backoff { initial, max }) = *backoff {
            let backoff = json!({ "first": initial.to_exact_text(), "most": max.to_exact_text() });
            fields.set(Policy, "retry.backoff", backoff);
        }
        fields.set(Policy, "timeout", duration(*time_limit));
        if let Some(PollPolicy { every, timeout }) = *poll {
            fields.set(Policy, "poll.every", duration(Some(every)));
            fields.set(Policy, "poll.timeout", duration(timeout));
        }

        describe_requirements(*resources, placement, &mut fields);
        fields.set(Policy, "pool", json!(pool));
        fields.set(Policy, "mutex", json!(mutex));
        let ExecutionGuarantees {
            exclusive,
            at_most_once,
        } = *guarantees;
        // A mutex implies `exclusive`, so only the mutex is listed.
        if exclusive && mutex.is_none() {
            fields.set(Policy, "exclusive", json!(true));
        }
        if at_most_once {
            fields.set(Policy, "idempotent", json!(false));
        }

        if let Some(cache) = cache {
            fields.set(Observation, "cache", describe_cache(cache));
        }
        if *trace {
            fields.set(Observation, "trace", json!(true));
        }
        fields.set(Observation, "varies", json!(varies));
        fields.0
    }
}

fn describe_function(function: &Function, fields: &mut FieldList<'_>) {
    match function {
        Function::Noop => fields.set(Computation, "command_type", json!("noop")),
        Function::Process(TaskCommand::Argv(argv)) => {
            fields.set(Computation, "command", json!(argv));
        }
        Function::Process(TaskCommand::Script { text, shell }) => {
            let shell = match shell {
                Shell::Sh => Json::Null,
                Shell::Bash => json!("bash"),
                Shell::ShNoErrexit => json!("sh-last-line"),
                Shell::Custom(argv) => json!(argv),
            };
            fields.set(Computation, "command", json!(text));
            fields.set(Computation, "shell", shell);
        }
        Function::Process(TaskCommand::Python(function)) => {
            describe_python_function(function, fields);
        }
        Function::Process(TaskCommand::Notebook(notebook)) => describe_notebook(notebook, fields),
    }
}

fn describe_python_function(function: &PythonFunction, fields: &mut FieldList<'_>) {
    let PythonFunction {
        path,
        interpreter,
        import_as,
        is_reducer,
        cold_start,
        warm_modules,
        reuse,
        concurrency,
        conversion,
        python_values,
    } = function;

    fields.set(Computation, "command", json!(path));
    fields.set(Computation, "command_type", json!("python"));
    fields.set(Computation, "interpreter", json!(interpreter));
    fields.set(Computation, "import_as", json!(import_as));
    fields.set(Computation, "convert_values", json!(conversion.to_key()));
    fields.set_hidden(Inherited, "python_values", json!(python_values));

    if *is_reducer {
        fields.set_hidden(Computation, "is_reducer", json!(true));
    }
    // `warm` can change the result: preloaded packages are imported without parameters or secrets.
    if *cold_start {
        fields.set(Computation, "warm", json!(false));
    } else if !warm_modules.is_empty() {
        fields.set(Computation, "warm", json!(warm_modules));
    }
    if let Some(reuse) = reuse.to_key() {
        fields.set(Execution, "reuse", json!(reuse));
    }
    fields.set(Execution, "concurrency", json!(concurrency));
}

fn describe_notebook(notebook: &Notebook, fields: &mut FieldList<'_>) {
    let Notebook {
        path,
        output_path,
        output_tag,
        interpreter,
        import_as,
        conversion,
    } = notebook;

    fields.set(Computation, "command", json!(path));
    fields.set(Computation, "command_type", json!("notebook"));
    fields.set(Computation, "notebook_output_path", json!(output_path));
    fields.set(Computation, "output_cell_tag", json!(output_tag));
    fields.set(Computation, "interpreter", json!(interpreter));
    fields.set(Computation, "import_as", json!(import_as));
    fields.set(Computation, "convert_values", json!(conversion.to_key()));
}

fn describe_arguments<'t>(arguments: &'t [StepArgument], fields: &mut FieldList<'t>) {
    // An empty `with` must be listed: it hides all parameters, unlike an absent `with`.
    if arguments.is_empty() {
        fields.set(Input, "with", json!({}));
    }

    for argument in arguments {
        let value = match argument {
            StepArgument::Parameter { name: _, from } => Value::text(&format!("${from}")),
            // As in a pipeline file, `$$name` is the literal text `$name`.
            StepArgument::Value { name: _, value } => match value.raw_json().strip_prefix("\"$") {
                Some(rest) => Value::from_raw_json(format!("\"$${rest}")),
                None => value.clone(),
            },
        };
        fields.set_entry(Input, "with", argument.name(), value);
    }
}

fn describe_pass_env<'t>(passed: &'t PassedVariables, fields: &mut FieldList<'t>) {
    // An empty `pass_env` must be listed: it withholds variables, unlike an absent one.
    if passed.is_empty() {
        fields.set(Computation, "pass_env", json!({}));
    }
    for (name, value) in passed.iter() {
        fields.set_entry(
            Computation,
            "pass_env",
            name,
            Value::from_json(&json!(value)),
        );
    }
}

fn describe_environment<'t>(environment: &'t TaskEnvironment, fields: &mut FieldList<'t>) {
    let TaskEnvironment {
        env,
        pass_env,
        working_dir,
        base_dir,
        container,
        mounts,
        registry_credentials,
        python,
        executor,
    } = environment;

    for (name, value) in env {
        // The pinned image only records what `container` resolved to.
        if name != PINNED_IMAGE_VARIABLE {
            fields.set_entry(Computation, "env", name, Value::text(value));
        }
    }
    if let Some(passed) = pass_env {
        describe_pass_env(passed, fields);
    }
    fields.set(Computation, "working_dir", json!(working_dir));
    if !base_dir.is_empty() {
        fields.set_hidden(Computation, "base_dir", json!(base_dir));
    }
    fields.set(Input, "container", json!(container));
    fields.set(Computation, "mounts", json!(mounts));
    fields.set(Policy, "registry_credentials", json!(registry_credentials));

    if let Some(python) = python {
        let PythonEnvironment {
            version,
            packages,
            requirements,
            lockfile,
            // Left out, because it only records what the other fields resolved to.
            pin: _,
        } = python;
        let python = json!({
            "version": version,
            "packages": packages,
            "requirements": requirements,
            "lockfile": lockfile,
        });
        fields.set(Input, "python", without_unset(python));
    }

    if let Some(executor) = executor {
        fields.set(Computation, "executor", json!(executor.type_name()));
        let config = executor.config();
        if config != json!({}) {
            fields.set_hidden(Computation, "executor.config", config);
        }
    }
}

fn describe_return(returned: &Return) -> Json {
    let Return {
        name,
        kind,
        declared_type,
    } = returned;
    if *kind == ReturnKind::Value && *declared_type == ParameterKind::Any {
        return json!(name);
    }
    json!({ "name": name, "kind": kind.as_str(), "type": declared_type.as_str() })
}

fn describe_catalog(catalog: &Catalog, fields: &mut FieldList<'_>) {
    let Catalog {
        get,
        requested,
        put,
        is_optional,
        is_hash_only,
    } = catalog;
    // A graph does not store the options of an empty catalog.
    if catalog.is_empty() {
        return;
    }

    fields.set(Computation, "catalog.get", json!(get));
    fields.set(Computation, "catalog.put", json!(put));
    fields.set(Input, "catalog.requested", json!(requested));
    if *is_optional {
        fields.set(Computation, "catalog.optional", json!(true));
    }
    if *is_hash_only {
        fields.set(Computation, "catalog.store_copy", json!(false));
    }
}

fn describe_secrets(secrets: &Secrets, fields: &mut FieldList<'_>) {
    let Secrets {
        names,
        on_demand,
        source,
        // These belong to other tasks, and so does the source of a task without secrets.
        masked: _,
        other_sources: _,
    } = secrets;

    fields.set(Input, "secrets", json!(names));
    fields.set(Input, "get_secret", json!(on_demand));
    if secrets.declared().is_some() && *source != SecretSource::default() {
        fields.set_hidden(Input, "secrets.source", json!(format!("{source:?}")));
    }
}

fn describe_requirements<'t>(
    resources: Resources,
    placement: &'t Placement,
    fields: &mut FieldList<'t>,
) {
    let Resources { cpu_millis } = resources;
    let Placement {
        amounts,
        requires,
        priority,
        nodes,
    } = placement;

    // The ranks divide the work among themselves, so their number can change the result.
    fields.set(Computation, "nodes", json!(nodes));

    // `json!` would write one CPU as `1.0`.
    let cpus = (f64::from(cpu_millis) / 1_000.0).to_string();
    fields.set_entry(Execution, "resources", "cpus", Value::from_raw_json(cpus));
    for (name, amount) in amounts {
        if name == GPU_SHARE {
            let share = Value::from_raw_json(format_thousandths(*amount));
            fields.set_entry(Execution, "resources", GPUS, share);
        } else {
            let amount = Value::from_raw_json(amount.to_string());
            let effect = if name == GPUS { Execution } else { Policy };
            fields.set_entry(effect, "resources", name, amount);
        }
    }

    if !requires.is_empty() {
        fields.set(Execution, "requires", requires.iter().cloned().collect());
    }
    if *priority != 0 {
        fields.set(Policy, "priority", json!(priority));
    }
}

fn describe_cache(cache: &CachePolicy) -> Json {
    let CachePolicy {
        ignored_paths,
        ignored_variables,
        ignores_network,
        ttl,
    } = cache;
    if *cache == CachePolicy::default() {
        return json!(true);
    }

    without_unset(json!({
        "ignore": ignored_paths,
        "ignore_env": ignored_variables,
        "network": ignores_network.then_some("ignore"),
        "ttl": duration(*ttl),
    }))
}

fn duration(span: Option<Span>) -> Json {
    json!(span.map(Span::to_exact_text))
}

/// The names of a task's secrets. Their values are resolved where the task runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Secrets {
    /// Required secrets, which are passed in the environment.
    pub names: Vec<String>,
    /// Optional secrets, which the task's code requests at run time. Also passed in the
    /// environment.
    pub on_demand: Vec<String>,
    /// Secrets of other tasks, which are masked here too.
    pub masked: Vec<String>,
    pub source: SecretSource,
    /// Secrets of tasks that have other sources, which are masked here too.
    pub other_sources: Vec<(SecretSource, Vec<String>)>,
}

impl Secrets {
    pub fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// All names that the task may find in its environment.
    pub fn exposed(&self) -> impl Iterator<Item = &String> {
        self.names.iter().chain(&self.on_demand)
    }

    /// The [exposed](Self::exposed) names and their source; None if there are no such names.
    pub fn declared(&self) -> Option<(Vec<&String>, &SecretSource)> {
        let exposed: Vec<&String> = self.exposed().collect();
        (!exposed.is_empty()).then_some((exposed, &self.source))
    }

    /// Every secret that is looked up for the task, with its source.
    pub fn all(&self) -> impl Iterator<Item = (&SecretSource, &String)> {
        let primary = self
            .exposed()
            .chain(&self.masked)
            .map(|name| (&self.source, name));
        let others = self.other_sources.iter();
        primary
            .chain(others.flat_map(|(source, names)| names.iter().map(move |name| (source, name))))
    }

    /// The worker's environment variables that hold the required secrets; empty for other sources.
    pub fn variables(&self) -> Vec<String> {
        match &self.source {
            SecretSource::Environment { prefix, suffix } => self
                .names
                .iter()
                .map(|name| format!("{prefix}{name}{suffix}"))
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// Where secrets are looked up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum SecretSource {
    /// In variables of the worker's environment, between `prefix` and `suffix`.
    Environment {
        prefix: String,
        suffix: String,
    },
    /// In a file with lines `NAME=value`.
    Dotenv {
        file: String,
    },
    /// In a directory with one file per secret. Defaults to systemd's credentials directory, or
    /// `/run/secrets`.
    Files {
        folder: String,
    },
    /// A command for `/bin/sh` prints the secret that `$DAGMAR_SECRET` names.
    Command {
        text: String,
    },
    Plugin(Plugin),
    /// In AWS Secrets Manager. With a `location`, that one secret holds all others as JSON.
    Aws {
        region: String,
        prefix: String,
        location: String,
    },
}

impl SecretSource {
    /// Whether a lookup calls a process or a service, and is therefore slow.
    pub fn is_external(&self) -> bool {
        matches!(
            self,
            SecretSource::Command { .. } | SecretSource::Plugin(_) | SecretSource::Aws { .. }
        )
    }
}

impl Default for SecretSource {
    fn default() -> Self {
        SecretSource::Environment {
            prefix: String::new(),
            suffix: String::new(),
        }
    }
}

/// A value that a task returns under a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Return {
    pub name: String,
    pub kind: ReturnKind,
    /// The type in which text is read as a value.
    pub declared_type: ParameterKind,
}

impl Return {
    /// An entry of `returns` that is only a name.
    pub fn named(name: &str) -> Self {
        Return {
            name: name.to_owned(),
            kind: ReturnKind::Value,
            declared_type: ParameterKind::Any,
        }
    }
}

/// How a returned value is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReturnKind {
    /// As it was returned: JSON if that reads back unchanged, and a pickle otherwise.
    #[default]
    Value,
    /// Converted to the closest JSON.
    Json,
    /// A parameter that is also a metric of the step.
    Metric,
    /// Any Python object. It is pickled, and the parameter refers to the blob.
    Object,
}

impl ReturnKind {
    /// The keyword in pipeline files.
    pub fn as_str(self) -> &'static str {
        match self {
            ReturnKind::Value => "value",
            ReturnKind::Json => "json",
            ReturnKind::Metric => "metric",
            ReturnKind::Object => "object",
        }
    }
}

/// The environment and working directory that a pipeline sets for a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskEnvironment {
    /// Environment variables, sorted by name. They replace inherited ones and plain parameters.
    /// Each value is a [`crate::template::Template`].
    pub env: Vec<(String, String)>,
    /// The only variables of the submitter that the task gets. Without `pass_env`, a task in a
    /// local run inherits all of them.
    pub pass_env: Option<PassedVariables>,
    /// The working directory, relative to that of the worker; None: the same.
    pub working_dir: Option<String>,
    /// The directory in the project from which the pipeline was submitted; empty for its root. The
    /// paths under `python` start there, and secret providers run there.
    pub base_dir: String,
    /// The image of the container in which the process runs; None: it runs on the worker itself.
    pub container: Option<String>,
    /// The names of the container's extra mounts, which workers define. Sorted, without duplicates.
    pub mounts: Vec<String>,
    /// The name of the worker's credentials with which the image is pulled.
    pub registry_credentials: Option<String>,
    /// The virtual environment for a Python function; None to use an existing interpreter.
    pub python: Option<PythonEnvironment>,
    /// The plugin that launches the process. It is then also responsible for `container`.
    pub executor: Option<Plugin>,
}

impl TaskEnvironment {
    /// The text that `env` has for a variable, or else its passed value.
    pub fn variable(&self, name: &str) -> Option<&str> {
        match self.env.iter().find(|(other, _)| other == name) {
            Some((_, value)) => Some(value),
            None => self.pass_env.as_ref()?.value(name),
        }
    }
}

/// A virtual environment, which the worker builds.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PythonEnvironment {
    /// Such as `3.12`; empty for the worker's version.
    pub version: String,
    /// pip requirement specifiers, such as `pandas==2.1`.
    pub packages: Vec<String>,
    /// A requirements file or a PEP 723 script, relative to the base directory; empty if there is none.
    pub requirements: String,
    /// A file that pins the versions of all packages, relative to the base directory; empty if
    /// there is none.
    pub lockfile: String,
    /// The versions to which this resolved in the run that is being reproduced.
    pub pin: Option<PythonPin>,
}

/// The exact versions in a virtual environment.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PythonPin {
    /// Such as `3.12.4`.
    pub version: String,
    /// Versions by normalized name.
    pub packages: crate::collections::SortedMap<String, String>,
}

impl PythonPin {
    pub fn is_valid(&self) -> bool {
        PythonEnvironment::is_version(&self.version)
            && self
                .packages
                .iter()
                .all(|(name, version)| Self::is_package(name, version))
    }

    /// Whether `name==version` is safe to pass to an installer, which must not mistake it for an
    /// option or a URL.
    pub fn is_package(name: &str, version: &str) -> bool {
        let is_word = |text: &str, symbols: &[u8]| {
            text.starts_with(|first: char| first.is_ascii_alphanumeric())
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || symbols.contains(&byte))
        };
        is_word(name, b"-") && is_word(version, b".+!_")
    }

    /// The packages as lines of a requirements file.
    pub fn requirements(&self) -> Vec<String> {
        self.packages
            .iter()
            .map(|(name, version)| format!("{name}=={version}"))
            .collect()
    }
}

impl PythonEnvironment {
    /// Whether a text can be a version, such as `3`, `3.12` or `3.12.4`.
    pub fn is_version(text: &str) -> bool {
        let is_number = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        text.len() <= 16 && text.split('.').all(is_number)
    }
}

/// The artifacts that a task gets and puts, each a [`crate::artifact::PathPattern`], relative to
/// the task's working directory. Until [`Task::bind`], `get` and `put` can have placeholders.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Catalog {
    pub get: Vec<String>,
    /// Files that the task's code appears to fetch at run time. They are not staged, but are
    /// recorded as inputs, and decide which steps take turns in a shared directory.
    pub requested: Vec<String>,
    pub put: Vec<String>,
    /// A pattern without matches is not an error.
    pub is_optional: bool,
    /// Only the hash of a file is recorded, and the file stays where it is.
    pub is_hash_only: bool,
}

impl Catalog {
    pub fn is_empty(&self) -> bool {
        self.get.is_empty() && self.requested.is_empty() && self.put.is_empty()
    }
}

/// The computation of a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Function {
    Process(TaskCommand),
    /// Does nothing, and is completed by the worker's agent itself; used by `bench` only.
    Noop,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TaskCommand {
    /// A program and its arguments, run without a shell.
    Argv(Vec<String>),
    /// A script for a shell.
    Script {
        text: String,
        shell: Shell,
    },
    Python(PythonFunction),
    Notebook(Notebook),
}

/// A notebook that is executed once.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Notebook {
    pub path: String,
    /// The file for the executed notebook.
    pub output_path: String,
    /// The tag of cells that print parameters.
    pub output_tag: String,
    /// As for a [`PythonFunction`].
    pub interpreter: Option<String>,
    pub import_as: Vec<String>,
    pub conversion: ValueConversion,
}

/// A function that an interpreter imports and calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PythonFunction {
    /// `package.module.function`, `package.module:Class.method`, or `lambda x: …`.
    pub path: String,
    /// The interpreter, or the directory of its virtual environment. None: the worker's default.
    pub interpreter: Option<String>,
    /// Module aliases under which the function can import the Dagmar API.
    pub import_as: Vec<String>,
    /// True for the reducer of a map: `path` is then any function or a lambda. It is called for
    /// each list that the task `returns`, and its results replace the lists.
    pub is_reducer: bool,
    /// Whether the function always gets a fresh interpreter instead of a fork of a warm one.
    pub cold_start: bool,
    /// The installed modules that the interpreter imports, in this order, before it is forked.
    pub warm_modules: Vec<String>,
    pub reuse: ProcessReuse,
    /// How many attempts a process with `reuse: true` runs at once, on one event loop.
    pub concurrency: Option<u32>,
    pub conversion: ValueConversion,
    /// The sorted names of the parameters whose values come from Python code.
    /// [`ValueConversion::Text`] leaves these unconverted.
    pub python_values: Vec<String>,
}

/// Which calls of a function in one run share a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProcessReuse {
    /// Short ones, as long as they leave nothing behind in it.
    #[default]
    ShortCalls,
    /// All of them, so that what they load stays in memory.
    Always,
    Never,
}

impl ProcessReuse {
    /// The value of `reuse`.
    pub fn to_key(self) -> Option<bool> {
        match self {
            ProcessReuse::ShortCalls => None,
            ProcessReuse::Always => Some(true),
            ProcessReuse::Never => Some(false),
        }
    }

    pub fn from_key(reuse: Option<bool>) -> Self {
        match reuse {
            None => ProcessReuse::ShortCalls,
            Some(true) => ProcessReuse::Always,
            Some(false) => ProcessReuse::Never,
        }
    }
}

/// What a generated section inherits about the values of its Python steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ValueDefaults {
    pub conversion: ValueConversion,
    /// The [`PythonFunction::python_values`] among the parameters that the section sees from
    /// outside.
    pub python_values: Vec<String>,
}

/// Which arguments of a function are converted to the types of its annotations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum ValueConversion {
    /// Arguments that were written as text, and not returned by Python code.
    #[default]
    Text,
    /// All arguments. Results are also converted to JSON, as in Magnus and runnable.
    All,
    /// No arguments, because `with` holds their exact values.
    None,
}

impl ValueConversion {
    /// The name that the Python runtime knows.
    pub fn as_str(self) -> &'static str {
        match self {
            ValueConversion::Text => "text",
            ValueConversion::All => "all",
            ValueConversion::None => "none",
        }
    }

    /// The value of `convert_values`.
    pub fn to_key(self) -> Option<bool> {
        match self {
            ValueConversion::Text => None,
            ValueConversion::All => Some(true),
            ValueConversion::None => Some(false),
        }
    }

    pub fn from_key(converts: Option<bool>) -> Self {
        match converts {
            None => ValueConversion::Text,
            Some(true) => ValueConversion::All,
            Some(false) => ValueConversion::None,
        }
    }
}

impl PythonFunction {
    /// The module of the function, and its top-level name there. None for a lambda.
    pub fn module_and_name(&self) -> Option<(&str, &str)> {
        let path = self.path.as_str();
        if !PythonFunction::is_path(path) {
            return None;
        }
        let (module, name) = path.split_once(':').or(path.rsplit_once('.'))?;
        Some((module, name.split('.').next()?))
    }

    /// Whether a text is a valid function path: names separated by `.` and at most one `:`.
    pub fn is_path(text: &str) -> bool {
        let (module, function) = match text.split_once(':') {
            Some(halves) => halves,
            None => text.rsplit_once('.').unwrap_or_default(),
        };
        Self::is_module(module) && function.split('.').all(Self::is_identifier)
    }

    /// Whether a text is a lambda expression: `lambda x: …`.
    pub fn is_lambda(text: &str) -> bool {
        let rest = text
            .strip_prefix("lambda")
            .filter(|rest| rest.contains(':'));
        // `lambda_utils:run` is the path of a function, not a lambda.
        rest.is_some_and(|rest| !rest.starts_with(|c: char| c.is_alphanumeric() || c == '_'))
    }

    /// Whether `warm` can list a text.
    pub fn is_warm_module(text: &str) -> bool {
        text.len() <= WARM_MODULE_BYTES_MAX && Self::is_module(text)
    }

    /// Whether a text can be the path of a module.
    pub fn is_module(text: &str) -> bool {
        // `-` is allowed: a dynamic import finds files that an `import` statement cannot name.
        let is_part = |name: &str| {
            !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_alphanumeric() || "_-".contains(c))
        };
        text.split('.').all(is_part)
    }

    /// Whether a text is a valid Python identifier.
    pub fn is_identifier(text: &str) -> bool {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        !text.starts_with(char::is_numeric) && !text.is_empty() && text.chars().all(is_word)
    }
}

/// The shell that runs a script.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Shell {
    /// `/bin/sh -e -c`: fails at the first line that fails.
    #[default]
    Sh,
    /// `bash -eo pipefail -c`: fails also when a command in a pipe fails.
    Bash,
    /// `/bin/sh -c`: only the last line decides, as in Magnus.
    ShNoErrexit,
    /// A program and its arguments; the script is the last argument.
    Custom(Vec<String>),
}

/// The resources that a trial occupies on its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub cpu_millis: u32,
}

impl Default for Resources {
    fn default() -> Self {
        Resources { cpu_millis: 1_000 }
    }
}

/// Execution guarantees for tasks that are unsafe to duplicate. By default there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExecutionGuarantees {
    /// `exclusive: true`: never two processes of this trial at once, on any worker. A worker that
    /// loses contact with the leader stops the process.
    pub exclusive: bool,
    /// `idempotent: false`: never started twice. If its worker is lost and its progress is unknown,
    /// the trial fails.
    pub at_most_once: bool,
}

impl ExecutionGuarantees {
    /// True if the trial may be restarted at any time, even concurrently with itself.
    pub fn is_none(self) -> bool {
        self == ExecutionGuarantees::default()
    }
}
