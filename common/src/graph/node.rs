//! The nodes of a graph: kinds, functions, policies.

use crate::ids::{ApprovalNo, CompositeNo, TaskNo};
use crate::plugin::Plugin;
use crate::time::Span;

use super::{ParameterKind, Placement, SecretPlace};

/// The kind of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKind {
    Task(TaskNo),
    Composite(CompositeNo),
    /// Waits until a person approves or refuses it.
    Approval(ApprovalNo),
    /// Succeeds at once, without a trial.
    Stub,
    /// Terminals decide how their frame ends, and need no trial either.
    Success,
    Fail,
}

impl NodeKind {
    pub fn is_terminal(self) -> bool {
        matches!(self, NodeKind::Success | NodeKind::Fail)
    }
}

/// One computation with its policy. Equal tasks of a graph share one entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Task {
    pub function: Function,
    /// At least 1.
    pub max_attempts: u32,
    /// Exit codes after which another attempt is worth it, sorted; empty: any failure.
    pub retry_on: Vec<u8>,
    /// The wait before the next attempt; None: it starts at once.
    pub backoff: Option<Backoff>,
    /// The time limit of one attempt, enforced by the supervisor.
    pub time_limit: Option<Span>,
    pub resources: Resources,
    pub placement: Placement,
    pub care: Care,
    /// The name of a lock that only one trial of all runs can hold. It implies `exclusive`.
    pub mutex: Option<String>,
    pub surroundings: Environment,
    /// The values that the task promises, in the order in which a function returns them.
    pub returns: Vec<Return>,
    pub catalog: Catalog,
    pub secrets: Secrets,
    /// Takes the result of an earlier run if nothing has changed since.
    pub cache: bool,
    /// Names of values and patterns of files that differ from run to run, such as times.
    pub varies: Vec<String>,
    /// Patterns of files that the next attempt starts with.
    pub keep: Vec<String>,
    /// Patterns of files of the project that the command reads without naming them.
    pub reads: Vec<String>,
}

/// One attempt that does nothing: the base on which tests and benchmarks write the fields that they
/// need, so that a new field changes none of them.
impl Default for Task {
    fn default() -> Self {
        Task {
            function: Function::Noop,
            max_attempts: 1,
            retry_on: Vec::new(),
            backoff: None,
            time_limit: None,
            resources: Resources::default(),
            placement: Placement::default(),
            care: Care::default(),
            mutex: None,
            surroundings: Environment::default(),
            catalog: Catalog::default(),
            returns: Vec::new(),
            secrets: Secrets::default(),
            cache: false,
            varies: Vec::new(),
            keep: Vec::new(),
            reads: Vec::new(),
        }
    }
}

impl Task {
    /// Everything that its worker must have. Secrets that owners of workers hand out count as
    /// labels.
    pub fn needs(&self) -> Placement {
        let placement = match &self.secrets.source {
            SecretSource::Files { folder } if folder.is_empty() => {
                self.placement.with_secrets(SecretPlace::File, &self.secrets.names)
            }
            _ => self.placement.with_secrets(SecretPlace::Variable, &self.secrets.variables()),
        };
        placement.with_stay(self.time_limit)
    }
}

/// The secrets of a task: names alone. Their values are looked up where the task runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Secrets {
    /// The task finds each of them in its environment, and does not start without them.
    pub names: Vec<String>,
    /// Names for which the code of the task asks while it runs. It finds them in the same place,
    /// and starts without them, too.
    pub asked: Vec<String>,
    /// Secrets of other tasks, which are masked here too.
    pub masked: Vec<String>,
    pub source: SecretSource,
    /// Secrets of tasks that have other sources, which are masked here too.
    pub others: Vec<(SecretSource, Vec<String>)>,
}

impl Secrets {
    pub fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// All names that the task may find in its environment.
    pub fn given(&self) -> impl Iterator<Item = &String> {
        self.names.iter().chain(&self.asked)
    }

    /// These names, and their source; None if there are none.
    pub fn declared(&self) -> Option<(Vec<&String>, &SecretSource)> {
        let given: Vec<&String> = self.given().collect();
        (!given.is_empty()).then_some((given, &self.source))
    }

    /// Every secret that is looked up for the task, with its source.
    pub fn all(&self) -> impl Iterator<Item = (&SecretSource, &String)> {
        let own = self.given().chain(&self.masked).map(|name| (&self.source, name));
        let others = self.others.iter();
        own.chain(others.flat_map(|(source, names)| names.iter().map(move |name| (source, name))))
    }

    /// The variables of the worker that hold them; none if they come from elsewhere.
    pub fn variables(&self) -> Vec<String> {
        match &self.source {
            SecretSource::Environment { prefix, suffix } => {
                self.names.iter().map(|name| format!("{prefix}{name}{suffix}")).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Where secrets are looked up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    /// In a folder with a file for each. Empty: the folder that systemd names, or `/run/secrets`.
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
    /// Whether a process or a service has to be asked, which takes time.
    pub fn is_asked(&self) -> bool {
        matches!(
            self,
            SecretSource::Command { .. } | SecretSource::Plugin(_) | SecretSource::Aws { .. }
        )
    }
}

impl Default for SecretSource {
    fn default() -> Self {
        SecretSource::Environment { prefix: String::new(), suffix: String::new() }
    }
}

/// A value that a task returns under a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Return {
    pub name: String,
    pub kind: ReturnKind,
    /// The type in which text is read as a value.
    pub declared: ParameterKind,
}

impl Return {
    /// A value of any type that JSON can hold.
    pub fn json(name: &str) -> Self {
        let (kind, declared) = (ReturnKind::Json, ParameterKind::Any);
        Return { name: name.to_owned(), kind, declared }
    }
}

/// How a returned value is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReturnKind {
    #[default]
    Json,
    /// A parameter that is also a metric of the step.
    Metric,
    /// Any Python object. A file carries it, and the parameter only names its type.
    Object,
}

impl ReturnKind {
    /// The word of the pipeline file.
    pub fn word(self) -> &'static str {
        match self {
            ReturnKind::Json => "json",
            ReturnKind::Metric => "metric",
            ReturnKind::Object => "object",
        }
    }
}

/// The environment and working directory that a pipeline sets for a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Environment {
    /// Environment variables, sorted by name. They replace inherited ones and plain parameters.
    pub env: Vec<(String, String)>,
    /// The working directory, relative to that of the worker; None: the same.
    pub working_dir: Option<String>,
    /// The image of the container in which the process runs; None: it runs on the worker itself.
    pub container: Option<String>,
    /// The environment in which a Python function runs; None: an interpreter that is there.
    pub python: Option<PythonEnvironment>,
    /// The plugin that decides how the process starts. It is then in charge of `container`, too.
    pub executor: Option<Plugin>,
}

/// A virtual environment, which the worker builds.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PythonEnvironment {
    /// Such as `3.12`; empty: that of the worker.
    pub version: String,
    /// Packages as pip takes them, such as `pandas==2.1`.
    pub packages: Vec<String>,
    /// A file with such lines, relative to the project; empty: none.
    pub requirements: String,
    /// The same for a file that names all packages with their versions.
    pub lockfile: String,
}

impl PythonEnvironment {
    /// Whether a text can be a version, such as `3`, `3.12` or `3.12.4`.
    pub fn is_version(text: &str) -> bool {
        let is_number = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        text.len() <= 16 && text.split('.').all(is_number)
    }
}

/// The files that a task gets from earlier steps, and those that it hands on, as patterns of
/// [`crate::data::Pattern`]. Paths are relative to the directory in which the task runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Catalog {
    pub get: Vec<String>,
    /// Files for which the code of the task asks while it runs. They wait for it aside, and none
    /// of them has to be there.
    pub asked: Vec<String>,
    pub put: Vec<String>,
    /// A pattern that finds nothing is no error.
    pub is_optional: bool,
    /// Only the hash of a file is handed on, and the file stays where it is.
    pub is_hash_only: bool,
}

impl Catalog {
    pub fn is_empty(&self) -> bool {
        self.got().next().is_none() && self.put.is_empty()
    }

    /// The patterns of all files that the task may find.
    pub fn got(&self) -> impl Iterator<Item = &String> {
        self.get.iter().chain(&self.asked)
    }
}

/// The wait before attempt n + 1: `first * 2^(n-1)`, at most `most`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backoff {
    pub first: Span,
    pub most: Span,
}

impl Backoff {
    /// The wait after `failed` attempts (at least 1).
    pub fn after(&self, failed: u32) -> Span {
        let doubled = self.first.0.checked_shl(failed.saturating_sub(1)).unwrap_or(u64::MAX);
        let doubled = if doubled >> failed.saturating_sub(1).min(63) == self.first.0 {
            doubled
        } else {
            u64::MAX
        };
        Span(doubled.min(self.most.0))
    }
}

/// The computation of a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Function {
    Process(TaskCommand),
    /// Does nothing and is answered by the worker's agent itself; used by `bench` only.
    Noop,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TaskCommand {
    /// A program and its arguments, run without a shell.
    Words(Vec<String>),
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
}

/// A function that an interpreter imports and calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PythonFunction {
    /// `package.module.function`, `package.module:Class.method`, or `lambda x: …`.
    pub path: String,
    /// The interpreter, or the folder of its virtual environment. None: that of the worker.
    pub interpreter: Option<String>,
    /// Other names under which the function can import the API of Dagmar.
    pub import_as: Vec<String>,
    /// True for the reducer of a map: `path` is then any function or a lambda. It is called for
    /// each list that the task `returns`, and its results take the place of the lists.
    pub reduces: bool,
    /// Whether the function always gets an interpreter of its own, instead of a fork of one that
    /// has imported modules.
    pub is_cold: bool,
    /// Modules that are imported before the fork, beside those that the worker chooses.
    pub ahead: Vec<String>,
}

impl PythonFunction {
    /// Whether a text can be the path of a function: names that `.` and one `:` separate.
    pub fn is_path(text: &str) -> bool {
        let (module, function) = match text.split_once(':') {
            Some(halves) => halves,
            None => text.rsplit_once('.').unwrap_or_default(),
        };
        Self::is_module(module) && function.split('.').all(Self::is_name)
    }

    /// Whether a text is a function itself: `lambda x: …`.
    pub fn is_lambda(text: &str) -> bool {
        let rest = text.strip_prefix("lambda").filter(|rest| rest.contains(':'));
        rest.is_some_and(|rest| !rest.starts_with(|one: char| one.is_alphanumeric() || one == '_'))
    }

    /// Whether a text can be the path of a module.
    pub fn is_module(text: &str) -> bool {
        // An import by name finds also files that an `import` statement could not name.
        let is_part = |name: &str| {
            !name.is_empty() && name.chars().all(|one| one.is_alphanumeric() || "_-".contains(one))
        };
        text.split('.').all(is_part)
    }

    /// Whether Python accepts a text as a name.
    pub fn is_name(text: &str) -> bool {
        let is_word = |one: char| one.is_alphanumeric() || one == '_';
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
    ShLastLine,
    /// A program and its arguments; the script is the last argument.
    Program(Vec<String>),
}

/// The resources that a trial occupies on its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Resources {
    /// Thousandths of a cpu.
    pub cpu_millis: u32,
}

impl Default for Resources {
    fn default() -> Self {
        Resources { cpu_millis: 1_000 }
    }
}

/// Guarantees for tasks that a second process could harm. By default there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Care {
    /// `exclusive: true`: never two processes of this trial at once, on any worker. A worker that
    /// loses contact with the leader stops the process.
    pub exclusive: bool,
    /// `idempotent: false`: never started twice. If a worker is lost and nobody knows how far the
    /// trial came, it fails.
    pub once: bool,
}

impl Care {
    /// True if the trial may be started again at any time, even beside itself.
    pub fn is_none(self) -> bool {
        self == Care::default()
    }
}
