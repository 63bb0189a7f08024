//! The `run_config` of a run log: the recorded configuration, and the graph as a `dag`.
//!
//! This part of the JSON run log says what was to run, not what happened. It follows the format of
//! the workflow engine Magnus, which explains names such as `map_variable_placeholder`, and fields
//! that are constant here, such as `execution_plan`.

use std::io;

use dagmar_types::context::{RunContext, ServiceAddress, StoreConfig};
use dagmar_types::graph::{
    Backoff, Branch, CompositeMode, Dimension, DimensionValues, DynamicSection, EdgeKind,
    FailureAllowance, Function, Graph, ItemSource, MapItems, NodeKind, Return, Section, Shell,
    StepArgument, Task, TaskCommand, TaskEnvironment, TaskField,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::plugin::Plugin;
use serde_json::{Value as Json, json};

use super::step_index::step_type;
use super::{JsonWriter, RawJson, RunLogHeader};
use crate::display;

/// The keys of a task whose entries [`write_task`] groups into one object each.
const KEYS_WITH_OWN_OBJECT: [&str; 5] = ["with", "env", "pass_env", "catalog", "resources"];

/// The other fields for which [`write_task`] has code of its own, because the JSON run log gives
/// them another form than `Task::fields` does.
const FIELDS_WITH_OWN_FORM: [&str; 16] = [
    "command",
    "command_type",
    "shell",
    "notebook_output_path",
    "interpreter",
    "poll.every",
    "poll.timeout",
    "returns",
    "working_dir",
    "container",
    "executor",
    "python",
    "retry",
    "retry.on",
    "retry.backoff",
    "timeout",
];

pub(super) fn write(json: &mut JsonWriter<'_>, header: RunLogHeader<'_>) -> io::Result<()> {
    let record = header.record;
    let context = &header.record.context;
    json.object_field("run_config")?;

    // Up to `execution_plan`, these are the fields of Magnus in its order.
    json.fields(without_nulls(services(context)))?;
    json.fields(json!({
        "pipeline_file": context.pipeline_file,
        "parameters_file": context.parameters_file,
        "configuration_file": context.configuration_file,
        "tag": record.tag,
        "run_id": record.run_id.as_str(),
        "variables": {},
        "use_cached": context.original_run_id.is_some(),
        "original_run_id": context.original_run_id(),
    }))?;
    write_section(json, "dag", header.graph, SectionNo(0), "")?;
    json.field("dag_hash", record.graph.to_string())?;
    json.field("execution_plan", "chained")?;
    json.fields(without_nulls(extensions(context)))?;
    json.end_object()
}

fn services(context: &RunContext) -> Json {
    let executor = context.executor.as_ref().map(|executor| {
        let config = serde_json::from_str::<Json>(executor.plugin_config_json()).ok();
        let options = json!({
            "config": config,
            "enable_parallel": executor.enable_parallel,
            "docker_image": executor.docker_image,
            "patches": (executor.kind == "mocked").then_some(&executor.patched_steps),
            "image": executor.pod_image,
            "task_definition": executor.task_definition,
        });
        service("executor", &executor.kind, options)
    });
    let secrets = context.secrets.as_ref().map(|secrets| {
        let options = json!({ "location": secrets.location });
        service("secrets", &secrets.kind, options)
    });
    let tracker = match &context.tracker {
        Some(tracker) => {
            let options = json!({ "autolog": tracker.autolog, "run_id": tracker.mlflow_run_id });
            let options = with_address(options, context.tracker_address(), "server_url");
            service("experiment_tracker", "mlflow", options)
        }
        None => service("experiment_tracker", "do-nothing", Json::Null),
    };

    json!({
        "executor": executor,
        "run_log_store": store("run_log_store", &context.run_log_store, "log_folder"),
        "secrets_handler": secrets,
        "catalog_handler": store("catalog", &context.catalog, "catalog_location"),
        "experiment_tracker": tracker,
    })
}

fn store(service_type: &str, config: &Option<StoreConfig>, location_key: &str) -> Option<Json> {
    let config = config.as_ref()?;
    let address = config
        .target
        .as_ref()
        .and_then(|target| target.address.as_ref());
    let options = with_address(json!({ location_key: config.location }), address, "url");
    Some(service(service_type, &config.kind, options))
}

fn service(service_type: &str, name: &str, options: Json) -> Json {
    let mut service = json!({ "service_name": name, "service_type": service_type });
    for (key, value) in options.as_object().into_iter().flatten() {
        service[key] = value.clone();
    }
    without_nulls(service)
}

fn with_address(mut options: Json, address: Option<&ServiceAddress>, url_key: &str) -> Json {
    let (key, value) = match address {
        Some(ServiceAddress::Name(name)) => ("name", name),
        Some(ServiceAddress::Url(url)) => (url_key, url),
        Some(ServiceAddress::UrlVariable(name)) => ("url_variable", name),
        Some(ServiceAddress::Plugin(text)) => ("plugin", text),
        None => return options,
    };
    options[key] = value.as_str().into();
    options
}

/// The fields that Magnus and runnable do not have.
fn extensions(context: &RunContext) -> Json {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let submitter = context
        .submitter
        .as_ref()
        .map(|submitter| json!({ "name": submitter.name, "role": non_empty(&submitter.role) }));
    let notifier = context.notifier.as_ref().map(|notifier| {
        let when = if notifier.failures_only {
            "failure"
        } else {
            "always"
        };
        with_address(json!({ "when": when }), context.notifier_address(), "url")
    });
    let nested = context
        .nested_files
        .iter()
        .map(|(file, digest)| (file, digest.to_string()));
    json!({
        "submitter": submitter,
        "first_submitted": context.first_submit_time.map(|time| time.rfc3339()),
        "program": non_empty(&context.client),
        "host": non_empty(&context.client_host),
        "notifier": notifier,
        "pipeline_name": non_empty(&context.pipeline_name),
        "pipeline_digest": context.pipeline_digest.map(|digest| digest.to_string()),
        "nested_files": (!context.nested_files.is_empty()).then(|| nested.collect::<Json>()),
        "code_snapshot": context.code_snapshot.map(|digest| digest.to_string()),
        "in_place_snapshot": context.in_place_snapshot.map(|digest| digest.to_string()),
        "snapshot_gaps": (!context.snapshot_gaps.is_empty()).then_some(&context.snapshot_gaps),
        "jobs": context.jobs,
        "shell_variables": (!context.shell_variables.is_empty()).then_some(&context.shell_variables),
    })
}

fn without_nulls(mut object: Json) -> Json {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

/// `branch` is the path that the steps of the section are under, such as `both.left`. It is empty
/// for the root section.
fn write_section(
    json: &mut JsonWriter<'_>,
    key: &str,
    graph: &Graph,
    number: SectionNo,
    branch: &str,
) -> io::Result<()> {
    let Some(section) = graph.sections.get(number.0 as usize) else {
        return json.field(key, Json::Null);
    };
    let is_root = number == SectionNo(0);
    let time_limit = if is_root { graph.time_limit } else { None };
    json.object_field(key)?;
    json.fields(json!({
        "start_at": start_node(section).map_or("", |node| section.name(node)),
        "name": if is_root { graph.name.as_str() } else { "" },
        "description": if is_root { graph.description.as_str() } else { "" },
        "max_time": time_limit.map(|limit| limit.0 / 1_000_000),
        "internal_branch_name": branch,
    }))?;

    json.object_field("steps")?;
    for (node, incoming) in section.nodes().zip(section.incoming_edges()) {
        write_step(json, graph, number, node, branch, &incoming)?;
    }
    json.end_object()?;
    json.end_object()
}

/// The first declared step that starts as soon as its section does.
fn start_node(section: &Section) -> Option<NodeNo> {
    section
        .nodes()
        .find(|node| section.is_head(*node) && section.incoming(*node) == 0)
}

fn write_step(
    json: &mut JsonWriter<'_>,
    graph: &Graph,
    number: SectionNo,
    node: NodeNo,
    branch: &str,
    incoming: &[(EdgeKind, NodeNo)],
) -> io::Result<()> {
    let section = graph.section(number);
    let name = section.name(node);
    let kind = section.kind(node);
    let internal_name = if branch.is_empty() {
        name.to_owned()
    } else {
        format!("{branch}.{name}")
    };

    json.object_field(name)?;
    json.field("type", step_type(graph, kind))?;
    json.field("name", name)?;
    json.field("internal_name", &internal_name)?;
    json.field("internal_branch_name", branch)?;
    json.field("is_composite", matches!(kind, NodeKind::Composite(_)))?;
    let successor = |edge| Some(section.name(section.successor(node, edge)?));
    json.optional("next", successor(EdgeKind::Next))?;
    json.optional("on_failure", successor(EdgeKind::OnFailure))?;
    let needs = incoming.iter().filter(|(kind, _)| *kind == EdgeKind::Needs);
    let needs: Vec<&str> = needs.map(|(_, source)| section.name(*source)).collect();
    if !needs.is_empty() {
        json.field("needs", needs)?;
    }
    if let Some(condition) = graph.condition(number, node) {
        match &condition.when {
            Some(when) => json.field("when", when)?,
            None => json.field("enabled", false)?,
        }
    }

    match kind {
        NodeKind::Task(number) => write_task(json, graph.task(number))?,
        NodeKind::Composite(number) => write_composite(json, graph, number, &internal_name)?,
        NodeKind::Wait(number) => {
            let wait = graph.wait(number);
            json.fields(Json::from_iter(wait.keys()))?;
            if !wait.show().is_empty() {
                json.field("show", wait.show())?;
            }
            write_arguments_if_any(json, wait.arguments())?;
        }
        NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {}
    }
    json.end_object()
}

fn write_task(json: &mut JsonWriter<'_>, task: &Task) -> io::Result<()> {
    let mut fields = task.fields();
    fields.retain(|field| !field.is_hidden);

    write_function(json, &task.function)?;
    json.optional("poll", task.poll.map(|poll| Json::from_iter(poll.keys())))?;
    write_returns(json, &task.returns)?;
    if let Some(arguments) = &task.arguments {
        write_arguments(json, arguments)?;
    }
    write_environment(json, &task.environment)?;
    if task.environment.pass_env.is_some() {
        write_entries(json, &fields, "pass_env")?;
    }
    if !task.catalog.is_empty() {
        write_catalog(json, task, &fields)?;
    }

    write_retry_policy(json, task)?;
    json.optional("timeout", task.time_limit.map(display::format_span))?;
    write_entries(json, &fields, "resources")?;
    write_remaining_fields(json, &fields)
}

/// Writes the fields that have no form of their own as [`Task::fields`] describes them. So a new
/// field of tasks appears in run logs without a change in this file.
fn write_remaining_fields(json: &mut JsonWriter<'_>, fields: &[TaskField<'_>]) -> io::Result<()> {
    for field in fields {
        let name = field.name();
        let is_written = KEYS_WITH_OWN_OBJECT.contains(&field.key)
            || FIELDS_WITH_OWN_FORM.contains(&name.as_str());
        if !is_written {
            json.field(&name, RawJson(field.value.raw_json()))?;
        }
    }
    Ok(())
}

/// Writes the entries of a key as one object: the field `resources.gpus` as `gpus` in `resources`.
fn write_entries(json: &mut JsonWriter<'_>, fields: &[TaskField<'_>], key: &str) -> io::Result<()> {
    json.object_field(key)?;
    for field in fields.iter().filter(|field| field.key == key) {
        if let Some(entry) = field.entry {
            json.field(entry, RawJson(field.value.raw_json()))?;
        }
    }
    json.end_object()
}

fn write_catalog(
    json: &mut JsonWriter<'_>,
    task: &Task,
    fields: &[TaskField<'_>],
) -> io::Result<()> {
    json.object_field("catalog")?;
    // These two are written even if they are empty, in which case `fields` lacks them.
    json.field("get", &task.catalog.get)?;
    json.field("put", &task.catalog.put)?;
    for field in fields.iter().filter(|field| field.key == "catalog") {
        if let Some(entry) = field.entry
            && !matches!(entry, "get" | "put")
        {
            json.field(entry, RawJson(field.value.raw_json()))?;
        }
    }
    json.end_object()
}

fn write_function(json: &mut JsonWriter<'_>, function: &Function) -> io::Result<()> {
    match function {
        Function::Process(TaskCommand::Argv(argv)) => {
            json.field("command_type", "shell")?;
            json.field("command", argv)?;
        }
        Function::Process(TaskCommand::Script { text, shell }) => {
            json.field("command_type", "shell")?;
            json.field("command", text)?;
            match shell {
                Shell::Sh => {}
                Shell::Bash => json.field("shell", "bash")?,
                Shell::ShNoErrexit => json.field("shell", "sh-last-line")?,
                Shell::Custom(argv) => json.field("shell", argv)?,
            }
        }
        Function::Process(TaskCommand::Notebook(notebook)) => {
            json.field("command_type", "notebook")?;
            json.field("command", &notebook.path)?;
            json.field("notebook_output_path", &notebook.output_path)?;
            json.optional("python", notebook.interpreter.as_deref())?;
        }
        Function::Process(TaskCommand::Python(function)) => {
            json.field("command_type", "python")?;
            json.field("command", &function.path)?;
            json.optional("python", function.interpreter.as_deref())?;
        }
        Function::Noop => json.field("command_type", "noop")?,
    }
    Ok(())
}

fn write_returns(json: &mut JsonWriter<'_>, returns: &[Return]) -> io::Result<()> {
    if returns.is_empty() {
        return Ok(());
    }

    let returns = returns.iter().map(|value| {
        let has_type = value.declared_type != ParameterKind::Any;
        without_nulls(json!({
            "name": value.name,
            "kind": value.kind.as_str(),
            "type": has_type.then(|| value.declared_type.as_str()),
        }))
    });
    json.field("returns", Json::from_iter(returns))
}

fn write_environment(json: &mut JsonWriter<'_>, environment: &TaskEnvironment) -> io::Result<()> {
    let env = &environment.env;
    let executor = environment.executor.as_ref().map(Plugin::type_name);
    if !env.is_empty() {
        json.field("env", Json::from_iter(env.iter().cloned()))?;
    }

    json.optional("working_dir", environment.working_dir.as_deref())?;
    json.optional("container", environment.container.as_deref())?;
    json.optional("executor", executor.as_deref())?;

    let Some(python) = &environment.python else {
        return Ok(());
    };
    json.object_field("python_environment")?;
    json.field("version", &python.version)?;
    json.field("packages", &python.packages)?;
    json.field("requirements", &python.requirements)?;
    json.field("lockfile", &python.lockfile)?;
    json.end_object()
}

fn write_retry_policy(json: &mut JsonWriter<'_>, task: &Task) -> io::Result<()> {
    json.field("max_attempts", task.max_attempts)?;
    if !task.retry_on.is_empty() {
        json.field("retry_on", &task.retry_on)?;
    }

    if let Some(Backoff { initial, max }) = task.backoff {
        let [first, most] = [initial, max].map(display::format_span);
        json.field("backoff", json!({ "first": first, "most": most }))?;
    }
    Ok(())
}

/// Writes the fields of a composite; `internal_name` is the path of its node.
fn write_composite(
    json: &mut JsonWriter<'_>,
    graph: &Graph,
    number: CompositeNo,
    internal_name: &str,
) -> io::Result<()> {
    let composite = graph.composite(number);
    if composite.fail_fast {
        json.field("fail_fast", true)?;
    }
    json.optional("max_parallel", composite.max_parallel())?;

    let write_body = |json: &mut JsonWriter<'_>, body: SectionNo, key: &str| -> io::Result<()> {
        write_section(
            json,
            "branch",
            graph,
            body,
            &format!("{internal_name}.{key}"),
        )
    };

    match &composite.mode {
        CompositeMode::Map {
            body,
            items,
            index_as,
            reducer,
            allowance,
            ..
        } => {
            write_items(json, items)?;
            if let Some(allowance) = allowance {
                write_allowance(json, allowance)?;
            }
            json.optional("index_as", index_as.as_deref())?;
            let reducer = reducer.and_then(|section| reducer_of(graph, section));
            json.optional("reducer", reducer)?;
            write_body(json, *body, "map_variable_placeholder")
        }
        CompositeMode::Parallel { branches, .. } => {
            write_branches(json, graph, branches, internal_name)
        }
        CompositeMode::Nested { body, arguments } => {
            write_arguments_if_any(json, arguments)?;
            write_body(json, *body, &composite.frame_key(0, *body))
        }
        CompositeMode::Dynamic {
            parameter,
            arguments,
            sections,
            ..
        } => {
            json.field("from", parameter)?;
            if composite.has_calls() {
                json.field("calls", true)?;
            }
            write_arguments_if_any(json, arguments)?;
            write_dynamic_sections(json, graph, sections, internal_name)
        }
        CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        } => {
            json.field("parameter", parameter)?;
            json.field("has_default", has_default)?;
            write_branches(json, graph, branches, internal_name)
        }
        CompositeMode::Loop {
            body,
            max_iterations,
            break_on,
            index_as,
        } => {
            json.field("max_iterations", max_iterations)?;
            json.optional("break_on", break_on.as_deref())?;
            json.optional("index_as", index_as.as_deref())?;
            write_body(json, *body, "loop_variable_placeholder")
        }
    }
}

fn write_allowance(json: &mut JsonWriter<'_>, allowance: &FailureAllowance) -> io::Result<()> {
    match allowance.max {
        Some(max) => json.field("allow_failures", max)?,
        None => json.field("allow_failures", "all")?,
    }
    json.field("failures_as", &allowance.failures_as)
}

fn write_dynamic_sections(
    json: &mut JsonWriter<'_>,
    graph: &Graph,
    sections: &[DynamicSection],
    internal_name: &str,
) -> io::Result<()> {
    json.object_field("branches")?;
    for dynamic in sections {
        let key = dynamic.source_digest.to_string();
        write_section(
            json,
            &key,
            graph,
            dynamic.body,
            &format!("{internal_name}.dag"),
        )?;
    }
    json.end_object()
}

fn write_arguments_if_any(json: &mut JsonWriter<'_>, arguments: &[StepArgument]) -> io::Result<()> {
    if arguments.is_empty() {
        Ok(())
    } else {
        write_arguments(json, arguments)
    }
}

fn write_arguments(json: &mut JsonWriter<'_>, arguments: &[StepArgument]) -> io::Result<()> {
    json.object_field("with")?;
    for argument in arguments {
        match argument {
            StepArgument::Value { name, value } => json.field(name, RawJson(value.raw_json()))?,
            StepArgument::Parameter { name, from } => json.field(name, format!("${from}"))?,
        }
    }
    json.end_object()
}

/// The function that reduces the lists of a map. It is the first node of the reducer's section.
fn reducer_of(graph: &Graph, section: SectionNo) -> Option<&str> {
    match &graph.task_of(section, NodeNo(0))?.function {
        Function::Process(TaskCommand::Python(function)) => Some(&function.path),
        _ => None,
    }
}

fn write_items(json: &mut JsonWriter<'_>, items: &MapItems) -> io::Result<()> {
    match &items.source {
        ItemSource::Parameter(name) => json.field("iterate_on", name)?,
        ItemSource::Matrix(dimensions) => {
            json.object_field("matrix")?;
            for Dimension { key, values } in dimensions {
                match values {
                    DimensionValues::Parameter(_) => json.field(key, values.to_string())?,
                    DimensionValues::List(list) => json.field(key, RawJson(list.raw_json()))?,
                }
            }
            json.end_object()?;
        }
    }

    json.optional("iterate_as", items.iterate_as.as_deref())?;
    json.optional("glob", items.glob.as_deref())?;
    json.optional("batch", items.batch)?;
    if items.stream {
        json.field("stream", true)?;
    }
    json.optional("fill", items.fill.as_ref().map(ToString::to_string))
}

fn write_branches(
    json: &mut JsonWriter<'_>,
    graph: &Graph,
    branches: &[Branch],
    internal_name: &str,
) -> io::Result<()> {
    json.object_field("branches")?;
    for Branch { name, body } in branches {
        write_section(json, name, graph, *body, &format!("{internal_name}.{name}"))?;
    }
    json.end_object()
}
