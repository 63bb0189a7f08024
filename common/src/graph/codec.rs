//! The graph's bytes: one canonical protobuf message, which is stored, sent and hashed.
//!
//! Protobuf allows many encodings of one message. A graph is identified by the hash of its bytes,
//! so only the *canonical* one, which [`encode`] writes, is accepted. This file converts between
//! the generated `wire` types and the graph's own; `decoder.rs` reads the byte stream.

use prost::Message as _;
use thiserror::Error;

use super::condition::condition_to_wire;
use super::invariants::VerifyError;
use super::map::{Dimension, DimensionValues, FailureAllowance, ItemFill, ItemSource, MapItems};
use super::{
    Backoff, Branch, CacheDefaults, CachePolicy, Catalog, Composite, CompositeMode, DynamicSection,
    ExecutionGuarantees, Function, Graph, GraphAssembler, NodeKind, Notebook, Parameter,
    ParameterKind, ParameterKinds, PassedVariables, Placement, ProjectDefaults, PythonEnvironment,
    PythonFunction, PythonPin, Resources, Return, ReturnKind, Section, SectionRole, Shell,
    StepArgument, StepDescription, Task, TaskCommand, TaskEnvironment, ValueConversion,
    ValueDefaults, secrets,
};
use crate::ids::{Digest, SectionNo};
use crate::limits::WILDCARD_PATTERNS_MAX;
use crate::plugin::Plugin;
use crate::time::Span;
use crate::value::Value;

/// The messages of `proto/dagmar/v1/graph.proto`.
#[allow(clippy::doc_markdown, clippy::all)]
pub(super) mod wire {
    include!(concat!(env!("OUT_DIR"), "/graph/dagmar.v1.rs"));
}

pub(super) const VERSION: u32 = 1;

/// Why bytes are not a valid graph for this build.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    #[error("malformed graph: {0}")]
    Malformed(String),
    #[error("the graph has version {found}, but the newest supported version is {VERSION}")]
    Newer { found: u32 },
    #[error("the graph is not in canonical form: encoding it again produces different bytes")]
    NotCanonical,
    #[error(
        "a coordinator in this cluster is too old to support `{key}`: upgrade all coordinators, \
         then submit again"
    )]
    LevelTooLow { key: &'static str },
    #[error("a step has more than {WILDCARD_PATTERNS_MAX} patterns with wildcards in one list")]
    TooManyPatterns,
    #[error(
        "a step has `keep`, which was removed; write its checkpoints to `$DAGMAR_CHECKPOINT`, and \
         run or deploy the changed pipeline"
    )]
    RemovedKeep,
    #[error("the graph takes at least {footprint} bytes of memory, which is too much")]
    TooLarge { footprint: u64 },
    #[error("invalid graph: {0}")]
    Invalid(#[from] VerifyError),
}

impl Graph {
    /// Returns the hash of a graph's canonical bytes, which identifies it.
    pub fn hash(bytes: &[u8]) -> Digest {
        Digest::of(bytes)
    }
}

/// Encodes a graph. Equal graphs give equal bytes.
pub fn encode(graph: &Graph) -> Vec<u8> {
    to_wire(graph).encode_to_vec()
}

/// Decodes a graph. Rejects bytes that [`encode`] would not have written and graphs that do not
/// verify.
pub fn decode(bytes: &[u8]) -> Result<Graph, DecodeError> {
    let mut assembler = GraphAssembler::default();
    assembler.push(bytes)?;
    assembler.finish().map(|(graph, _)| graph)
}

/// Each package is a line `name==version`. A line without `==` gets an empty version here, and
/// verification rejects it later.
fn pin_from_wire(pin: wire::PythonPin) -> PythonPin {
    let packages = pin
        .packages
        .iter()
        .map(|line| line.split_once("==").unwrap_or((line, "")))
        .map(|(name, version)| (name.to_owned(), version.to_owned()))
        .collect();
    PythonPin {
        version: pin.version,
        packages,
    }
}

pub(super) fn plugin_from_wire(text: String) -> Result<Plugin, DecodeError> {
    text.parse()
        .map_err(|_| malformed("a plugin has an invalid name or invalid settings"))
}

pub(super) fn malformed(message: &str) -> DecodeError {
    DecodeError::Malformed(message.to_owned())
}

/// Reads an optional text, which is empty on the wire if it is absent.
fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn to_wire(graph: &Graph) -> wire::Graph {
    wire::Graph {
        version: VERSION,
        name: graph.name.clone(),
        description: graph.description.clone(),
        parameters: graph.parameters.iter().map(parameter_to_wire).collect(),
        tasks: graph.tasks.iter().map(task_to_wire).collect(),
        composites: graph.composites.iter().map(composite_to_wire).collect(),
        sections: graph.sections.iter().map(section_to_wire).collect(),
        time_limit_micros: graph.time_limit.map(|limit| limit.0),
        fail_fast: graph.fail_fast.iter().map(|section| section.0).collect(),
        conditions: graph.conditions.iter().map(condition_to_wire).collect(),
        waits: graph.waits.iter().map(super::Wait::to_wire).collect(),
        step_descriptions: graph
            .step_descriptions
            .iter()
            .map(StepDescription::to_wire)
            .collect(),
        result_json: graph.result.as_ref().map_or("", Value::raw_json).to_owned(),
        settings: graph.settings.to_wire(),
    }
}

fn section_to_wire(section: &Section) -> wire::Section {
    // A node's kind is split into two columns: a tag for every node, and a table index for only
    // those nodes that have one.
    let mut references = Vec::new();
    let mut kinds = Vec::with_capacity(section.kinds.len());
    for kind in &section.kinds {
        let (wire_kind, reference) = match *kind {
            NodeKind::Task(task) => (wire::NodeKind::Task, Some(task.0)),
            NodeKind::Composite(composite) => (wire::NodeKind::Composite, Some(composite.0)),
            NodeKind::Wait(wait) => (wire::NodeKind::Wait, Some(wait.0)),
            NodeKind::Stub => (wire::NodeKind::Stub, None),
            NodeKind::Success => (wire::NodeKind::Success, None),
            NodeKind::Fail => (wire::NodeKind::Fail, None),
        };
        kinds.push(wire_kind as u8);
        if let Some(reference) = reference {
            references.push(reference);
        }
    }

    wire::Section {
        names: section.names.clone(),
        name_lengths: lengths(&section.name_ends),
        kinds,
        references,
        heads: section.heads.iter().map(|head| u8::from(*head)).collect(),
        edge_counts: lengths(&section.edge_ends),
        targets: section.targets.iter().map(|target| target.0).collect(),
        edge_kinds: section.edge_kinds.iter().map(|kind| *kind as u8).collect(),
    }
}

/// Converts end offsets to lengths, which take one byte each where offsets take four.
fn lengths(ends: &[u32]) -> Vec<u32> {
    let mut previous_end = 0;
    let mut lengths = Vec::with_capacity(ends.len());
    for &end in ends {
        lengths.push(end - previous_end);
        previous_end = end;
    }
    lengths
}

/// The canonical bytes of one task.
pub fn encode_task(task: &Task) -> Vec<u8> {
    task_to_wire(task).encode_to_vec()
}

pub fn decode_task(bytes: &[u8]) -> Result<Task, DecodeError> {
    let message = wire::Task::decode(bytes).map_err(|error| malformed(&error.to_string()))?;
    task_from_wire(message)
}

/// Encodes the declared types of a pipeline's parameters, with which workers parse outputs.
pub fn encode_kinds(kinds: &ParameterKinds) -> Vec<u8> {
    let mut parameters = Vec::new();
    for (name, kind) in kinds.iter() {
        parameters.push(parameter_to_wire(&Parameter {
            name: name.clone(),
            kind: *kind,
            ..Parameter::default()
        }));
    }
    wire::DeclaredTypes { parameters }.encode_to_vec()
}

pub fn decode_kinds(bytes: &[u8]) -> Result<ParameterKinds, DecodeError> {
    let message =
        wire::DeclaredTypes::decode(bytes).map_err(|error| malformed(&error.to_string()))?;
    let parameters = message.parameters.into_iter().map(parameter_from_wire);
    parameters
        .map(|parameter| parameter.map(|parameter| (parameter.name, parameter.kind)))
        .collect()
}

/// The declared parameters of an encoded graph. Its other fields, which can be large, are skipped.
pub fn decode_parameters(graph: &[u8]) -> Result<Vec<Parameter>, DecodeError> {
    #[derive(prost::Message)]
    struct GraphParameters {
        #[prost(message, repeated, tag = "4")]
        parameters: Vec<wire::Parameter>,
    }
    let message = GraphParameters::decode(graph).map_err(|error| malformed(&error.to_string()))?;
    message
        .parameters
        .into_iter()
        .map(parameter_from_wire)
        .collect()
}

/// Decodes only the settings of a graph.
pub fn decode_settings(graph: &[u8]) -> Result<super::PipelineSettings, DecodeError> {
    #[derive(prost::Message)]
    struct GraphSettings {
        #[prost(message, optional, tag = "14")]
        settings: Option<wire::PipelineSettings>,
    }
    let message = GraphSettings::decode(graph).map_err(|error| malformed(&error.to_string()))?;
    match message.settings {
        Some(settings) => super::PipelineSettings::from_wire(settings),
        None => Ok(super::PipelineSettings::default()),
    }
}

/// Decodes only the result of a graph.
pub fn decode_result(graph: &[u8]) -> Result<Option<Value>, DecodeError> {
    #[derive(prost::Message)]
    struct GraphResult {
        #[prost(string, optional, tag = "13")]
        json: Option<String>,
    }
    let message = GraphResult::decode(graph).map_err(|error| malformed(&error.to_string()))?;
    message.json.map(result_from_wire).transpose()
}

pub(super) fn result_from_wire(json: String) -> Result<Value, DecodeError> {
    if json.len() > crate::limits::RESULT_BYTES_MAX {
        return Err(malformed("the result is too large"));
    }
    let value = Value::parse(&json).map_err(|_| malformed("the result is not valid JSON"))?;
    if value.raw_json() == json {
        Ok(value)
    } else {
        Err(DecodeError::NotCanonical)
    }
}

fn function_to_wire(function: &Function) -> wire::task::Function {
    use wire::task::Function as Wire;
    match function {
        Function::Process(TaskCommand::Argv(argv)) => Wire::Argv(wire::Argv { args: argv.clone() }),
        Function::Process(TaskCommand::Script { text, shell }) => {
            Wire::Script(script_to_wire(text.clone(), shell))
        }
        Function::Process(TaskCommand::Notebook(notebook)) => Wire::Notebook(wire::Notebook {
            path: notebook.path.clone(),
            output_path: notebook.output_path.clone(),
            output_tag: notebook.output_tag.clone(),
            interpreter: notebook.interpreter.clone().unwrap_or_default(),
            import_as: notebook.import_as.clone(),
            convert_values: notebook.conversion.to_key(),
        }),
        Function::Process(TaskCommand::Python(function)) => Wire::Python(wire::PythonFunction {
            path: function.path.clone(),
            interpreter: function.interpreter.clone().unwrap_or_default(),
            import_as: function.import_as.clone(),
            is_reducer: function.is_reducer,
            cold_start: function.cold_start,
            warm_modules: function.warm_modules.clone(),
            reuse: function.is_resident,
            concurrency: function.concurrency,
            convert_values: function.conversion.to_key(),
            python_values: function.python_values.clone(),
        }),
        Function::Noop => Wire::Noop(wire::Noop {}),
    }
}

fn resources_to_wire(task: &Task) -> wire::Resources {
    let amounts = task.placement.amounts.iter().cloned();
    wire::Resources {
        cpu_millis: task.resources.cpu_millis,
        requests: amounts.map(amount_to_wire).collect(),
    }
}

fn python_environment_to_wire(python: PythonEnvironment) -> wire::PythonEnvironment {
    let PythonEnvironment {
        version,
        packages,
        requirements,
        lockfile,
        pin,
    } = python;
    let pin = pin.map(|pin| wire::PythonPin {
        packages: pin.requirements(),
        version: pin.version,
    });
    wire::PythonEnvironment {
        version,
        packages,
        requirements,
        lockfile,
        pin,
    }
}

fn task_to_wire(task: &Task) -> wire::Task {
    wire::Task {
        function: Some(function_to_wire(&task.function)),
        arguments: task.arguments.as_ref().map(|arguments| wire::Arguments {
            entries: arguments.iter().map(argument_to_wire).collect(),
        }),
        max_attempts: task.max_attempts,
        retry_on: task.retry_on.clone(),
        backoff: task.backoff.map(|backoff| wire::Backoff {
            initial_micros: backoff.initial.0,
            max_micros: backoff.max.0,
        }),
        time_limit_micros: task.time_limit.map(|limit| limit.0),
        resources: Some(resources_to_wire(task)),
        exclusive: task.guarantees.exclusive,
        at_most_once: task.guarantees.at_most_once,
        mutex: task.mutex.clone().unwrap_or_default(),
        pool: task.pool.clone().unwrap_or_default(),
        env: task
            .environment
            .env
            .iter()
            .cloned()
            .map(variable_to_wire)
            .collect(),
        pass_env: task
            .environment
            .pass_env
            .as_ref()
            .map(PassedVariables::to_wire),
        working_dir: task.environment.working_dir.clone().unwrap_or_default(),
        base_dir: task.environment.base_dir.clone(),
        container: task.environment.container.clone().unwrap_or_default(),
        mounts: task.environment.mounts.clone(),
        registry_credentials: task
            .environment
            .registry_credentials
            .clone()
            .unwrap_or_default(),
        executor: task.environment.executor.as_ref().map(Plugin::to_string),
        python_environment: task
            .environment
            .python
            .clone()
            .map(python_environment_to_wire),
        returns: task.returns.iter().map(return_to_wire).collect(),
        catalog: (!task.catalog.is_empty()).then(|| catalog_to_wire(&task.catalog)),
        requires: task
            .placement
            .requires
            .iter()
            .cloned()
            .map(variable_to_wire)
            .collect(),
        priority: task.placement.priority,
        nodes: task.placement.nodes,
        secrets: secrets::to_wire(&task.secrets),
        cache: task.cache.as_ref().map(cache_to_wire),
        varies: task.varies.clone(),
        attached_streams: task.attached_streams.map(super::AttachedStreams::to_wire),
        replay: task.replay.map(super::Replay::to_wire),
        poll: task.poll.map(super::PollPolicy::to_wire),
        keep: task.keep.clone(),
        trace: task.trace,
    }
}

fn return_to_wire(value: &Return) -> wire::Return {
    let kind = match value.kind {
        ReturnKind::Value => wire::ReturnKind::Value,
        ReturnKind::Json => wire::ReturnKind::Json,
        ReturnKind::Metric => wire::ReturnKind::Metric,
        ReturnKind::Object => wire::ReturnKind::Object,
    };
    let declared = Some(value.declared_type).filter(|declared| *declared != ParameterKind::Any);
    wire::Return {
        name: value.name.clone(),
        kind: kind.into(),
        declared_type: declared.map(|declared| type_to_wire(declared).into()),
    }
}

fn return_from_wire(message: wire::Return) -> Result<Return, DecodeError> {
    let kind = match wire::ReturnKind::try_from(message.kind) {
        Ok(wire::ReturnKind::Value) => ReturnKind::Value,
        Ok(wire::ReturnKind::Json) => ReturnKind::Json,
        Ok(wire::ReturnKind::Metric) => ReturnKind::Metric,
        Ok(wire::ReturnKind::Object) => ReturnKind::Object,
        Ok(wire::ReturnKind::Unspecified) | Err(_) => {
            return Err(malformed("a returned value has an unknown kind"));
        }
    };

    let declared = message
        .declared_type
        .map(type_from_wire)
        .transpose()?
        .unwrap_or_default();
    Ok(Return {
        name: message.name,
        kind,
        declared_type: declared,
    })
}

fn catalog_to_wire(catalog: &Catalog) -> wire::Catalog {
    let Catalog {
        get,
        requested,
        put,
        is_optional,
        is_hash_only,
    } = catalog.clone();
    wire::Catalog {
        get,
        put,
        optional: is_optional,
        hash_only: is_hash_only,
        requested,
    }
}

fn catalog_from_wire(catalog: wire::Catalog) -> Result<Catalog, DecodeError> {
    let wire::Catalog {
        get,
        put,
        optional,
        hash_only,
        requested,
    } = catalog;
    let catalog = Catalog {
        get,
        requested,
        put,
        is_optional: optional,
        is_hash_only: hash_only,
    };
    // `encode` omits an empty catalog, so accepting one would give a task two encodings.
    if catalog.is_empty() {
        Err(malformed("a task has an empty catalog"))
    } else {
        Ok(catalog)
    }
}

fn amount_to_wire((name, amount): (String, u64)) -> wire::ResourceRequest {
    wire::ResourceRequest { name, amount }
}

fn variable_to_wire((name, value): (String, String)) -> wire::Variable {
    wire::Variable { name, value }
}

fn script_to_wire(text: String, shell: &Shell) -> wire::Script {
    let (shell, program) = match shell {
        Shell::Sh => (wire::Shell::Sh, Vec::new()),
        Shell::Bash => (wire::Shell::Bash, Vec::new()),
        Shell::ShNoErrexit => (wire::Shell::ShNoErrexit, Vec::new()),
        Shell::Custom(argv) => (wire::Shell::Custom, argv.clone()),
    };
    wire::Script {
        text,
        shell: shell.into(),
        program,
    }
}

fn script_from_wire(script: wire::Script) -> Result<TaskCommand, DecodeError> {
    let shell = match (wire::Shell::try_from(script.shell), script.program) {
        (Ok(wire::Shell::Custom), argv) => Shell::Custom(argv),
        (_, argv) if !argv.is_empty() => {
            return Err(malformed("a built-in shell has a custom program"));
        }
        (Ok(wire::Shell::Sh), _) => Shell::Sh,
        (Ok(wire::Shell::Bash), _) => Shell::Bash,
        (Ok(wire::Shell::ShNoErrexit), _) => Shell::ShNoErrexit,
        (Ok(wire::Shell::Unspecified) | Err(_), _) => {
            return Err(malformed("a script has an unknown shell"));
        }
    };
    Ok(TaskCommand::Script {
        text: script.text,
        shell,
    })
}

fn function_from_wire(message: Option<wire::task::Function>) -> Result<Function, DecodeError> {
    use wire::task::Function as Wire;
    Ok(match message {
        Some(Wire::Argv(argv)) => Function::Process(TaskCommand::Argv(argv.args)),
        Some(Wire::Script(script)) => Function::Process(script_from_wire(script)?),
        Some(Wire::Notebook(notebook)) => Function::Process(TaskCommand::Notebook(Notebook {
            path: notebook.path,
            output_path: notebook.output_path,
            output_tag: notebook.output_tag,
            interpreter: non_empty(notebook.interpreter),
            import_as: notebook.import_as,
            conversion: ValueConversion::from_key(notebook.convert_values),
        })),
        Some(Wire::Python(function)) => Function::Process(TaskCommand::Python(PythonFunction {
            path: function.path,
            interpreter: non_empty(function.interpreter),
            import_as: function.import_as,
            is_reducer: function.is_reducer,
            cold_start: function.cold_start,
            warm_modules: function.warm_modules,
            is_resident: function.reuse,
            concurrency: function.concurrency,
            conversion: ValueConversion::from_key(function.convert_values),
            python_values: function.python_values,
        })),
        Some(Wire::Noop(wire::Noop {})) => Function::Noop,
        None => return Err(malformed("a task has an unknown function")),
    })
}

fn python_environment_from_wire(message: wire::PythonEnvironment) -> PythonEnvironment {
    let wire::PythonEnvironment {
        version,
        packages,
        requirements,
        lockfile,
        pin,
    } = message;
    PythonEnvironment {
        version,
        packages,
        requirements,
        lockfile,
        pin: pin.map(pin_from_wire),
    }
}

pub(super) fn task_from_wire(message: wire::Task) -> Result<Task, DecodeError> {
    let function = function_from_wire(message.function)?;
    let Some(resources) = message.resources else {
        return Err(malformed("a task is missing its resources"));
    };
    let arguments = match message.arguments {
        Some(arguments) => Some(arguments_from_wire(arguments.entries)?),
        None => None,
    };

    Ok(Task {
        function,
        arguments,
        max_attempts: message.max_attempts,
        retry_on: message.retry_on,
        backoff: message.backoff.map(|backoff| Backoff {
            initial: Span(backoff.initial_micros),
            max: Span(backoff.max_micros),
        }),
        time_limit: message.time_limit_micros.map(Span),
        resources: Resources {
            cpu_millis: resources.cpu_millis,
        },
        placement: Placement {
            amounts: resources
                .requests
                .into_iter()
                .map(|entry| (entry.name, entry.amount))
                .collect(),
            requires: message
                .requires
                .into_iter()
                .map(|entry| (entry.name, entry.value))
                .collect(),
            priority: message.priority,
            nodes: message.nodes,
        },
        guarantees: ExecutionGuarantees {
            exclusive: message.exclusive,
            at_most_once: message.at_most_once,
        },
        mutex: non_empty(message.mutex),
        pool: non_empty(message.pool),
        environment: TaskEnvironment {
            env: message
                .env
                .into_iter()
                .map(|entry| (entry.name, entry.value))
                .collect(),
            pass_env: message.pass_env.map(PassedVariables::from_wire),
            working_dir: non_empty(message.working_dir),
            base_dir: message.base_dir,
            container: non_empty(message.container),
            mounts: message.mounts,
            registry_credentials: non_empty(message.registry_credentials),
            executor: message.executor.map(plugin_from_wire).transpose()?,
            python: message.python_environment.map(python_environment_from_wire),
        },
        returns: message
            .returns
            .into_iter()
            .map(return_from_wire)
            .collect::<Result<_, _>>()?,
        catalog: match message.catalog {
            Some(catalog) => catalog_from_wire(catalog)?,
            None => Catalog::default(),
        },
        secrets: message
            .secrets
            .map(secrets::from_wire)
            .transpose()?
            .unwrap_or_default(),
        cache: message.cache.map(cache_from_wire),
        varies: message.varies,
        attached_streams: message
            .attached_streams
            .map(super::AttachedStreams::from_wire),
        replay: message.replay.map(super::Replay::from_wire).transpose()?,
        poll: message.poll.map(super::PollPolicy::from_wire),
        keep: message.keep,
        trace: message.trace,
    })
}

fn type_to_wire(kind: ParameterKind) -> wire::ParameterKind {
    match kind {
        ParameterKind::Any => wire::ParameterKind::Any,
        ParameterKind::Boolean => wire::ParameterKind::Boolean,
        ParameterKind::Integer => wire::ParameterKind::Integer,
        ParameterKind::Number => wire::ParameterKind::Number,
        ParameterKind::Text => wire::ParameterKind::String,
        ParameterKind::List => wire::ParameterKind::List,
        ParameterKind::Object => wire::ParameterKind::Object,
        ParameterKind::File => wire::ParameterKind::File,
        ParameterKind::Dir => wire::ParameterKind::Dir,
        ParameterKind::Date => wire::ParameterKind::Date,
        ParameterKind::DateTime => wire::ParameterKind::Datetime,
    }
}

fn type_from_wire(kind: i32) -> Result<ParameterKind, DecodeError> {
    match wire::ParameterKind::try_from(kind) {
        Ok(wire::ParameterKind::Any) => Ok(ParameterKind::Any),
        Ok(wire::ParameterKind::Boolean) => Ok(ParameterKind::Boolean),
        Ok(wire::ParameterKind::Integer) => Ok(ParameterKind::Integer),
        Ok(wire::ParameterKind::Number) => Ok(ParameterKind::Number),
        Ok(wire::ParameterKind::String) => Ok(ParameterKind::Text),
        Ok(wire::ParameterKind::List) => Ok(ParameterKind::List),
        Ok(wire::ParameterKind::Object) => Ok(ParameterKind::Object),
        Ok(wire::ParameterKind::File) => Ok(ParameterKind::File),
        Ok(wire::ParameterKind::Dir) => Ok(ParameterKind::Dir),
        Ok(wire::ParameterKind::Date) => Ok(ParameterKind::Date),
        Ok(wire::ParameterKind::Datetime) => Ok(ParameterKind::DateTime),
        Ok(wire::ParameterKind::Unspecified) | Err(_) => {
            Err(malformed("a parameter has an unknown kind"))
        }
    }
}

fn parameter_to_wire(parameter: &Parameter) -> wire::Parameter {
    wire::Parameter {
        name: parameter.name.clone(),
        kind: type_to_wire(parameter.kind).into(),
        default: parameter
            .default
            .as_ref()
            .map(|value| value.raw_json().to_owned()),
        description: parameter.description.clone(),
        choices: parameter
            .choices
            .iter()
            .map(|value| value.raw_json().to_owned())
            .collect(),
        is_implicit: parameter.is_implicit,
        is_bound: parameter.is_bound,
    }
}

pub(super) fn parameter_from_wire(message: wire::Parameter) -> Result<Parameter, DecodeError> {
    let kind = type_from_wire(message.kind)?;
    // Embedded JSON must be canonical too, or `[1,2]` and `[1, 2]` would make different graphs.
    for text in message.default.iter().chain(&message.choices) {
        let value = Value::parse(text).map_err(|error| {
            DecodeError::Malformed(format!("a default or a choice is not valid JSON: {error}"))
        })?;
        if value.raw_json() != text {
            return Err(DecodeError::NotCanonical);
        }
    }

    Ok(Parameter {
        name: message.name,
        kind,
        default: message.default.map(Value::from_raw_json),
        description: message.description,
        choices: message
            .choices
            .into_iter()
            .map(Value::from_raw_json)
            .collect(),
        is_implicit: message.is_implicit,
        is_bound: message.is_bound,
    })
}

pub(super) fn composite_to_wire(composite: &Composite) -> wire::Composite {
    wire::Composite {
        mode: Some(mode_to_wire(&composite.mode)),
        fail_fast: composite.fail_fast,
    }
}

fn mode_to_wire(mode: &CompositeMode) -> wire::composite::Mode {
    use wire::composite::Mode;
    match mode {
        CompositeMode::Map {
            body,
            items,
            index_as,
            max_parallel,
            reducer,
            allowance,
        } => {
            let (iterate_on, matrix) = item_source_to_wire(&items.source);
            Mode::Map(wire::Map {
                body: body.0,
                iterate_on,
                iterate_as: items.iterate_as.clone().unwrap_or_default(),
                index_as: index_as.clone(),
                max_parallel: *max_parallel,
                reducer: reducer.map(|section| section.0),
                glob: items.glob.clone(),
                batch: items.batch,
                matrix,
                allowance: allowance.clone().map(allowance_to_wire),
                stream: items.stream,
                fill: items.fill.as_ref().map(fill_to_wire),
            })
        }
        CompositeMode::Parallel {
            branches,
            max_parallel,
        } => Mode::Parallel(wire::Parallel {
            branches: branches_to_wire(branches),
            max_parallel: *max_parallel,
        }),
        CompositeMode::Nested { body, arguments } => Mode::Nested(wire::Nested {
            body: body.0,
            arguments: arguments.iter().map(argument_to_wire).collect(),
        }),
        CompositeMode::Dynamic {
            parameter,
            arguments,
            data_folder,
            secrets,
            executor,
            cache_defaults,
            value_defaults,
            pass_env,
            project_defaults,
            has_calls,
            sections,
        } => Mode::Dynamic(wire::Dynamic {
            has_calls: *has_calls,
            parameter: parameter.clone(),
            arguments: arguments.iter().map(argument_to_wire).collect(),
            sections: sections.iter().map(dynamic_section_to_wire).collect(),
            data_folder: data_folder.clone(),
            executor: executor.as_ref().map(ToString::to_string),
            secrets: secrets::source_to_wire(secrets),
            cache: cache_defaults.cache.as_ref().map(cache_to_wire),
            trace: cache_defaults.trace,
            convert_values: value_defaults.conversion.to_key(),
            python_values: value_defaults.python_values.clone(),
            pass_env: pass_env.as_ref().map(PassedVariables::to_wire),
            base_dir: project_defaults.base_dir.clone(),
            packages_file: project_defaults.packages_file.clone(),
        }),
        CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        } => Mode::Conditional(wire::Conditional {
            parameter: parameter.clone(),
            branches: branches_to_wire(branches),
            has_default: *has_default,
        }),
        CompositeMode::Loop {
            body,
            max_iterations,
            break_on,
            index_as,
        } => Mode::Loop(wire::Loop {
            body: body.0,
            max_iterations: *max_iterations,
            break_on: break_on.clone(),
            index_as: index_as.clone(),
        }),
    }
}

/// The fields `iterate_on` and `matrix` of a map, of which one is empty.
fn item_source_to_wire(source: &ItemSource) -> (String, Vec<wire::Dimension>) {
    match source {
        ItemSource::Parameter(name) => (name.clone(), Vec::new()),
        ItemSource::Matrix(dimensions) => (
            String::new(),
            dimensions.iter().map(dimension_to_wire).collect(),
        ),
    }
}

fn allowance_to_wire(allowance: FailureAllowance) -> wire::FailureAllowance {
    let FailureAllowance { max, failures_as } = allowance;
    wire::FailureAllowance { max, failures_as }
}

fn allowance_from_wire(message: wire::FailureAllowance) -> FailureAllowance {
    let wire::FailureAllowance { max, failures_as } = message;
    FailureAllowance { max, failures_as }
}

fn cache_to_wire(cache: &CachePolicy) -> wire::CachePolicy {
    wire::CachePolicy {
        ignore: cache.ignored_paths.clone(),
        ignore_env: cache.ignored_variables.clone(),
        ignore_network: cache.ignores_network,
        ttl_micros: cache.ttl.map(|ttl| ttl.0),
    }
}

fn cache_from_wire(message: wire::CachePolicy) -> CachePolicy {
    CachePolicy {
        ignored_paths: message.ignore,
        ignored_variables: message.ignore_env,
        ignores_network: message.ignore_network,
        ttl: message.ttl_micros.map(Span),
    }
}

pub(super) fn composite_from_wire(message: wire::Composite) -> Result<Composite, DecodeError> {
    use wire::composite::Mode;
    let mode = match message.mode {
        Some(Mode::Map(map)) => map_from_wire(map)?,
        Some(Mode::Parallel(parallel)) => CompositeMode::Parallel {
            branches: branches_from_wire(parallel.branches),
            max_parallel: parallel.max_parallel,
        },
        Some(Mode::Nested(nested)) => CompositeMode::Nested {
            body: SectionNo(nested.body),
            arguments: arguments_from_wire(nested.arguments)?,
        },
        Some(Mode::Dynamic(dynamic)) => dynamic_from_wire(dynamic)?,
        Some(Mode::Conditional(conditional)) => CompositeMode::Conditional {
            parameter: conditional.parameter,
            branches: branches_from_wire(conditional.branches),
            has_default: conditional.has_default,
        },
        Some(Mode::Loop(loop_mode)) => CompositeMode::Loop {
            body: SectionNo(loop_mode.body),
            max_iterations: loop_mode.max_iterations,
            break_on: loop_mode.break_on,
            index_as: loop_mode.index_as,
        },
        None => return Err(malformed("a composite has an unknown mode")),
    };

    Ok(Composite {
        mode,
        fail_fast: message.fail_fast,
    })
}

fn dynamic_from_wire(dynamic: wire::Dynamic) -> Result<CompositeMode, DecodeError> {
    Ok(CompositeMode::Dynamic {
        parameter: dynamic.parameter,
        has_calls: dynamic.has_calls,
        data_folder: dynamic.data_folder,
        cache_defaults: CacheDefaults {
            cache: dynamic.cache.map(cache_from_wire),
            trace: dynamic.trace,
        },
        value_defaults: ValueDefaults {
            conversion: ValueConversion::from_key(dynamic.convert_values),
            python_values: dynamic.python_values,
        },
        pass_env: dynamic.pass_env.map(PassedVariables::from_wire),
        project_defaults: ProjectDefaults {
            base_dir: dynamic.base_dir,
            packages_file: dynamic.packages_file,
        },
        executor: dynamic.executor.map(plugin_from_wire).transpose()?,
        secrets: {
            let secrets = dynamic.secrets.map(secrets::from_wire).transpose()?;
            secrets.unwrap_or_default().source
        },
        arguments: arguments_from_wire(dynamic.arguments)?,
        sections: dynamic
            .sections
            .iter()
            .map(dynamic_section_from_wire)
            .collect::<Result<_, _>>()?,
    })
}

fn map_from_wire(map: wire::Map) -> Result<CompositeMode, DecodeError> {
    let source = if map.matrix.is_empty() {
        ItemSource::Parameter(map.iterate_on)
    } else {
        let dimensions = map.matrix.into_iter().map(dimension_from_wire);
        ItemSource::Matrix(dimensions.collect::<Result<_, _>>()?)
    };

    let iterate_as = non_empty(map.iterate_as);
    Ok(CompositeMode::Map {
        body: SectionNo(map.body),
        items: MapItems {
            source,
            glob: map.glob,
            batch: map.batch,
            iterate_as,
            stream: map.stream,
            fill: map.fill.map(fill_from_wire).transpose()?,
        },
        index_as: map.index_as,
        max_parallel: map.max_parallel,
        reducer: map.reducer.map(SectionNo),
        allowance: map.allowance.map(allowance_from_wire),
    })
}

fn fill_to_wire(fill: &ItemFill) -> wire::ItemFill {
    wire::ItemFill {
        failures: fill.failures.clone(),
        value: Some(argument_to_wire(&fill.value)),
    }
}

fn fill_from_wire(message: wire::ItemFill) -> Result<ItemFill, DecodeError> {
    let value = message
        .value
        .ok_or_else(|| malformed("a fill has no value"))?;
    Ok(ItemFill {
        failures: message.failures,
        value: argument_from_wire(value)?,
    })
}

fn dimension_to_wire(dimension: &Dimension) -> wire::Dimension {
    use wire::dimension::Values;
    let values = match &dimension.values {
        DimensionValues::Parameter(name) => Values::Parameter(name.clone()),
        DimensionValues::List(list) => Values::List(list.raw_json().to_owned()),
    };
    wire::Dimension {
        key: dimension.key.clone(),
        values: Some(values),
    }
}

fn dimension_from_wire(message: wire::Dimension) -> Result<Dimension, DecodeError> {
    use wire::dimension::Values;
    let values = match message.values {
        Some(Values::Parameter(name)) => DimensionValues::Parameter(name),
        Some(Values::List(text)) => match Value::parse(&text) {
            Ok(list) if list.raw_json() == text => DimensionValues::List(list),
            Ok(_) => return Err(DecodeError::NotCanonical),
            Err(_) => return Err(malformed("a list of a matrix is not valid JSON")),
        },
        None => return Err(malformed("a key of a matrix has no values")),
    };

    Ok(Dimension {
        key: message.key,
        values,
    })
}

fn branches_to_wire(branches: &[Branch]) -> Vec<wire::Branch> {
    branches
        .iter()
        .map(|branch| wire::Branch {
            name: branch.name.clone(),
            body: branch.body.0,
        })
        .collect()
}

fn branches_from_wire(branches: Vec<wire::Branch>) -> Vec<Branch> {
    branches
        .into_iter()
        .map(|branch| Branch {
            name: branch.name,
            body: SectionNo(branch.body),
        })
        .collect()
}

fn dynamic_section_to_wire(section: &DynamicSection) -> wire::DynamicSection {
    wire::DynamicSection {
        source_digest: section.source_digest.0.to_vec(),
        body: section.body.0,
        is_definition: section.role == SectionRole::Definition,
    }
}

fn dynamic_section_from_wire(
    message: &wire::DynamicSection,
) -> Result<DynamicSection, DecodeError> {
    let source = message
        .source_digest
        .as_slice()
        .try_into()
        .map_err(|_| malformed("a generated section has no digest"))?;
    Ok(DynamicSection {
        source_digest: Digest(source),
        role: if message.is_definition {
            SectionRole::Definition
        } else {
            SectionRole::Generated
        },
        body: SectionNo(message.body),
    })
}

pub(super) fn argument_to_wire(argument: &StepArgument) -> wire::Argument {
    use wire::argument::Source;
    let source = match argument {
        StepArgument::Value { value, .. } => Source::Value(value.raw_json().to_owned()),
        StepArgument::Parameter { from, .. } => Source::Parameter(from.clone()),
    };
    wire::Argument {
        name: argument.name().to_owned(),
        source: Some(source),
    }
}

pub(super) fn arguments_from_wire(
    entries: Vec<wire::Argument>,
) -> Result<Vec<StepArgument>, DecodeError> {
    entries.into_iter().map(argument_from_wire).collect()
}

fn argument_from_wire(message: wire::Argument) -> Result<StepArgument, DecodeError> {
    use wire::argument::Source;
    let name = message.name;
    match message.source {
        Some(Source::Parameter(from)) => Ok(StepArgument::Parameter { name, from }),
        Some(Source::Value(text)) => match Value::parse(&text) {
            Ok(value) if value.raw_json() == text => Ok(StepArgument::Value { name, value }),
            Ok(_) => Err(DecodeError::NotCanonical),
            Err(error) => Err(DecodeError::Malformed(format!(
                "a value is not valid JSON: {error}"
            ))),
        },
        None => Err(malformed("an entry of `with` has no value")),
    }
}
