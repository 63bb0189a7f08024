//! Converts a [`Task`], the definition of what a step runs, to and from its protobuf message.
//!
//! The `wire` types are generated from `graph.proto`. Decoding checks only that a message is
//! well-formed. `graph/invariants.rs` checks its values afterwards.

use super::parameter::{type_from_wire, type_to_wire};
use super::secrets;
use super::step_options::{
    argument_to_wire, arguments_from_wire, cache_from_wire, cache_to_wire, non_empty,
    plugin_from_wire,
};
use crate::graph::decode_error::{DecodeError, malformed};
use crate::graph::{
    AttachedStreams, Backoff, Catalog, ExecutionGuarantees, Function, Notebook, PassedVariables,
    Placement, PollPolicy, ProcessReuse, PythonEnvironment, PythonFunction, PythonPin, Replay,
    Resources, Return, ReturnKind, Shell, Task, TaskCommand, TaskEnvironment, ValueConversion,
    wire,
};
use crate::parameter_kind::ParameterKind;
use crate::plugin::Plugin;
use crate::time::Span;

pub(super) fn task_to_wire(task: &Task) -> wire::Task {
    let environment = &task.environment;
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
        env: variables_to_wire(&environment.env),
        pass_env: environment.pass_env.as_ref().map(PassedVariables::to_wire),
        working_dir: environment.working_dir.clone().unwrap_or_default(),
        base_dir: environment.base_dir.clone(),
        container: environment.container.clone().unwrap_or_default(),
        mounts: environment.mounts.clone(),
        registry_credentials: environment.registry_credentials.clone().unwrap_or_default(),
        executor: environment.executor.as_ref().map(Plugin::to_string),
        python_environment: environment.python.clone().map(python_environment_to_wire),
        returns: task.returns.iter().map(return_to_wire).collect(),
        catalog: (!task.catalog.is_empty()).then(|| catalog_to_wire(&task.catalog)),
        requires: variables_to_wire(&task.placement.requires),
        priority: task.placement.priority,
        nodes: task.placement.nodes,
        secrets: secrets::to_wire(&task.secrets),
        cache: task.cache.as_ref().map(cache_to_wire),
        varies: task.varies.clone(),
        attached_streams: task.attached_streams.map(AttachedStreams::to_wire),
        replay: task.replay.map(Replay::to_wire),
        poll: task.poll.map(PollPolicy::to_wire),
        trace: task.trace,
    }
}

pub(in crate::graph) fn task_from_wire(message: wire::Task) -> Result<Task, DecodeError> {
    let function = function_from_wire(message.function)?;
    let Some(resources) = message.resources else {
        return Err(malformed("a task is missing its resources"));
    };
    let arguments = match message.arguments {
        Some(arguments) => Some(arguments_from_wire(arguments.entries)?),
        None => None,
    };

    let placement = Placement {
        amounts: resources
            .requests
            .into_iter()
            .map(|entry| (entry.name, entry.amount))
            .collect(),
        requires: variables_from_wire(message.requires),
        priority: message.priority,
        nodes: message.nodes,
    };
    let environment = TaskEnvironment {
        env: variables_from_wire(message.env),
        pass_env: message.pass_env.map(PassedVariables::from_wire),
        working_dir: non_empty(message.working_dir),
        base_dir: message.base_dir,
        container: non_empty(message.container),
        mounts: message.mounts,
        registry_credentials: non_empty(message.registry_credentials),
        executor: message.executor.map(plugin_from_wire).transpose()?,
        python: message.python_environment.map(python_environment_from_wire),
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
        placement,
        guarantees: ExecutionGuarantees {
            exclusive: message.exclusive,
            at_most_once: message.at_most_once,
        },
        mutex: non_empty(message.mutex),
        pool: non_empty(message.pool),
        environment,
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
        attached_streams: message.attached_streams.map(AttachedStreams::from_wire),
        replay: message.replay.map(Replay::from_wire).transpose()?,
        poll: message.poll.map(PollPolicy::from_wire),
        trace: message.trace,
    })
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
            reuse: function.reuse.to_key(),
            concurrency: function.concurrency,
            convert_values: function.conversion.to_key(),
            python_values: function.python_values.clone(),
        }),
        Function::Noop => Wire::Noop(wire::Noop {}),
    }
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
            reuse: ProcessReuse::from_key(function.reuse),
            concurrency: function.concurrency,
            conversion: ValueConversion::from_key(function.convert_values),
            python_values: function.python_values,
        })),
        Some(Wire::Noop(wire::Noop {})) => Function::Noop,
        None => return Err(malformed("a task has an unknown function")),
    })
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

fn python_environment_to_wire(python: PythonEnvironment) -> wire::PythonEnvironment {
    wire::PythonEnvironment {
        version: python.version,
        packages: python.packages,
        requirements: python.requirements,
        lockfile: python.lockfile,
        pin: python.pin.map(|pin| wire::PythonPin {
            packages: pin.requirements(),
            version: pin.version,
        }),
    }
}

fn python_environment_from_wire(message: wire::PythonEnvironment) -> PythonEnvironment {
    PythonEnvironment {
        version: message.version,
        packages: message.packages,
        requirements: message.requirements,
        lockfile: message.lockfile,
        pin: message.pin.map(pin_from_wire),
    }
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
    wire::Catalog {
        get: catalog.get.clone(),
        put: catalog.put.clone(),
        optional: catalog.is_optional,
        hash_only: catalog.is_hash_only,
        requested: catalog.requested.clone(),
    }
}

fn catalog_from_wire(message: wire::Catalog) -> Result<Catalog, DecodeError> {
    let catalog = Catalog {
        get: message.get,
        requested: message.requested,
        put: message.put,
        is_optional: message.optional,
        is_hash_only: message.hash_only,
    };
    // `encode` omits an empty catalog, so accepting one would give a task two encodings.
    if catalog.is_empty() {
        Err(malformed("a task has an empty catalog"))
    } else {
        Ok(catalog)
    }
}

fn resources_to_wire(task: &Task) -> wire::Resources {
    let amounts = task.placement.amounts.iter().cloned();
    wire::Resources {
        cpu_millis: task.resources.cpu_millis,
        requests: amounts.map(amount_to_wire).collect(),
    }
}

fn amount_to_wire((name, amount): (String, u64)) -> wire::ResourceRequest {
    wire::ResourceRequest { name, amount }
}

fn variables_to_wire(pairs: &[(String, String)]) -> Vec<wire::Variable> {
    pairs
        .iter()
        .cloned()
        .map(|(name, value)| wire::Variable { name, value })
        .collect()
}

fn variables_from_wire(variables: Vec<wire::Variable>) -> Vec<(String, String)> {
    variables
        .into_iter()
        .map(|variable| (variable.name, variable.value))
        .collect()
}
