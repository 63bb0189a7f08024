//! The `run_config` of a run log: the recorded configuration, and the graph as a `dag`.

use std::io::{self, Write};

use super::composite::composite;
use super::names::step_type;
use super::{JsonWriter, Page};
use crate::graph::{
    Backoff, Condition, EdgeKind, Environment, Function, Graph, NodeKind, ParameterKind, Section,
    Shell, Task, TaskCommand,
};
use crate::ids::{NodeNo, SectionNo};
use crate::plugin::Plugin;
use crate::record::words;

/// The keys in front of the `dag`, in the order of Magnus's run logs; other keys come last.
const KEYS: [&str; 14] = [
    "executor",
    "run_log_store",
    "secrets_handler",
    "catalog_handler",
    "experiment_tracker",
    "pipeline_file",
    "parameters_file",
    "configuration_file",
    "tag",
    "run_id",
    "variables",
    "use_cached",
    "original_run_id",
    "execution_plan",
];

pub(super) fn write<W: Write>(json: &mut JsonWriter<W>, page: Page<'_>) -> io::Result<()> {
    let context = page.record.context.to_json();
    let none = serde_json::Map::new();
    let context = context.as_object().unwrap_or(&none);
    json.object_field("run_config")?;
    for key in &KEYS[..KEYS.len() - 1] {
        match (*key, context.get(*key)) {
            ("tag", _) => json.text_field("tag", &page.record.tag)?,
            ("run_id", _) => json.text_field("run_id", page.record.run_id.as_str())?,
            (_, Some(value)) => recorded(json, key, value)?,
            (_, None) => {}
        }
    }
    json.key("dag")?;
    section(json, page.graph, SectionNo(0), "")?;
    json.text_field("dag_hash", &page.record.graph.to_string())?;
    json.text_field("execution_plan", "chained")?;
    for (key, value) in context {
        if !KEYS.contains(&key.as_str()) {
            recorded(json, key, value)?;
        }
    }
    json.end_object()
}

/// Writes a recorded value with the page's indentation.
fn recorded<W: Write>(
    json: &mut JsonWriter<W>,
    key: &str,
    value: &serde_json::Value,
) -> io::Result<()> {
    json.key(key)?;
    any(json, value)
}

fn any<W: Write>(json: &mut JsonWriter<W>, value: &serde_json::Value) -> io::Result<()> {
    match value {
        serde_json::Value::Object(fields) => {
            json.begin_object()?;
            for (key, value) in fields {
                recorded(json, key, value)?;
            }
            json.end_object()
        }
        serde_json::Value::Array(items) => {
            json.begin_array()?;
            for item in items {
                any(json, item)?;
            }
            json.end_array()
        }
        other => json.raw(other),
    }
}

pub(super) fn section<W: Write>(
    json: &mut JsonWriter<W>,
    graph: &Graph,
    number: SectionNo,
    branch: &str,
) -> io::Result<()> {
    let Some(section) = graph.sections.get(number.0 as usize) else { return json.raw("null") };
    let is_root = number == SectionNo(0);
    json.begin_object()?;
    json.text_field("start_at", first(section).map_or("", |node| section.name(node)))?;
    json.text_field("name", if is_root { &graph.name } else { "" })?;
    json.text_field("description", if is_root { &graph.description } else { "" })?;
    match graph.time_limit.filter(|_| is_root) {
        Some(limit) => json.field("max_time", limit.0 / 1_000_000)?,
        None => json.field("max_time", "null")?,
    }
    json.text_field("internal_branch_name", branch)?;
    let needs = needs(section);
    json.object_field("steps")?;
    for node in section.nodes() {
        let condition = graph.condition(number, node);
        step(json, graph, section, node, (branch, condition), &needs[node.0 as usize])?;
    }
    json.end_object()?;
    json.end_object()
}

/// The first declared head without incoming edges.
fn first(section: &Section) -> Option<NodeNo> {
    section.nodes().find(|node| section.is_head(*node) && section.incoming(*node) == 0)
}

/// For each node, the nodes that it needs.
fn needs(section: &Section) -> Vec<Vec<NodeNo>> {
    let mut needs = vec![Vec::new(); section.len() as usize];
    for node in section.nodes() {
        for (kind, target) in section.edges(node).iter() {
            if kind == EdgeKind::Needs {
                needs[target.0 as usize].push(node);
            }
        }
    }
    needs
}

fn step<W: Write>(
    json: &mut JsonWriter<W>,
    graph: &Graph,
    section_of: &Section,
    node: NodeNo,
    (branch, condition): (&str, Option<&Condition>),
    needs: &[NodeNo],
) -> io::Result<()> {
    let (name, kind) = (section_of.name(node), section_of.kind(node));
    let internal = if branch.is_empty() { name.to_owned() } else { format!("{branch}.{name}") };
    json.object_field(name)?;
    json.text_field("type", step_type(graph, kind))?;
    json.text_field("name", name)?;
    json.text_field("internal_name", &internal)?;
    json.text_field("internal_branch_name", branch)?;
    json.field("is_composite", matches!(kind, NodeKind::Composite(_)))?;
    for (kind, key) in [(EdgeKind::Next, "next"), (EdgeKind::OnFailure, "on_failure")] {
        let target = section_of.edges(node).iter().find(|(found, _)| *found == kind);
        if let Some((_, target)) = target {
            json.text_field(key, section_of.name(target))?;
        }
    }
    if !needs.is_empty() {
        json.array_field("needs")?;
        for need in needs {
            json.text(section_of.name(*need))?;
        }
        json.end_array()?;
    }
    match condition.map(|condition| &condition.when) {
        None => {}
        Some(Some(when)) => json.text_field("when", when)?,
        Some(None) => json.field("enabled", false)?,
    }
    match kind {
        NodeKind::Task(number) => task(json, graph.task(number))?,
        NodeKind::Composite(number) => composite(json, graph, number, &internal)?,
        NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {}
    }
    json.end_object()
}

fn task<W: Write>(json: &mut JsonWriter<W>, task: &Task) -> io::Result<()> {
    match &task.function {
        Function::Process(TaskCommand::Words(words)) => {
            json.text_field("command_type", "shell")?;
            texts(json, "command", words)?;
        }
        Function::Process(TaskCommand::Script { text, shell }) => {
            json.text_field("command_type", "shell")?;
            json.text_field("command", text)?;
            match shell {
                Shell::Sh => {}
                Shell::Bash => json.text_field("shell", "bash")?,
                Shell::ShLastLine => json.text_field("shell", "sh-last-line")?,
                Shell::Program(words) => texts(json, "shell", words)?,
            }
        }
        Function::Process(TaskCommand::Notebook(notebook)) => {
            json.text_field("command_type", "notebook")?;
            json.text_field("command", &notebook.path)?;
            json.text_field("notebook_output_path", &notebook.output_path)?;
        }
        Function::Process(TaskCommand::Python(function)) => {
            json.text_field("command_type", "python")?;
            json.text_field("command", &function.path)?;
            if let Some(interpreter) = &function.interpreter {
                json.text_field("python", interpreter)?;
            }
        }
        Function::Noop => json.text_field("command_type", "noop")?,
    }
    if !task.returns.is_empty() {
        json.array_field("returns")?;
        for one in &task.returns {
            json.begin_object()?;
            json.text_field("name", &one.name)?;
            json.text_field("kind", one.kind.word())?;
            if one.declared != ParameterKind::Any {
                json.text_field("type", one.declared.word())?;
            }
            json.end_object()?;
        }
        json.end_array()?;
    }
    surroundings(json, &task.surroundings)?;
    if !task.catalog.is_empty() {
        json.object_field("catalog")?;
        texts(json, "get", &task.catalog.get)?;
        texts(json, "put", &task.catalog.put)?;
        json.end_object()?;
    }
    attempts(json, task)?;
    if let Some(limit) = task.time_limit {
        json.text_field("timeout", &words::format_span(limit))?;
    }
    json.object_field("resources")?;
    json.field("cpus", f64::from(task.resources.cpu_millis) / 1_000.0)?;
    json.end_object()
}

fn surroundings<W: Write>(json: &mut JsonWriter<W>, own: &Environment) -> io::Result<()> {
    let Environment { env, working_dir, container, python, executor } = own;
    let executor = &executor.as_ref().map(Plugin::type_name);
    if !env.is_empty() {
        json.object_field("env")?;
        for (name, value) in env {
            json.text_field(name, value)?;
        }
        json.end_object()?;
    }
    for (key, text) in
        [("working_dir", working_dir), ("container", container), ("executor", executor)]
    {
        if let Some(text) = text {
            json.text_field(key, text)?;
        }
    }
    let Some(python) = python else { return Ok(()) };
    json.object_field("python_environment")?;
    json.text_field("version", &python.version)?;
    texts(json, "packages", &python.packages)?;
    json.text_field("requirements", &python.requirements)?;
    json.text_field("lockfile", &python.lockfile)?;
    json.end_object()
}

fn attempts<W: Write>(json: &mut JsonWriter<W>, task: &Task) -> io::Result<()> {
    json.field("max_attempts", task.max_attempts)?;
    if !task.retry_on.is_empty() {
        json.array_field("retry_on")?;
        task.retry_on.iter().try_for_each(|code| json.raw(code))?;
        json.end_array()?;
    }
    if let Some(Backoff { first, most }) = task.backoff {
        json.object_field("backoff")?;
        json.text_field("first", &words::format_span(first))?;
        json.text_field("most", &words::format_span(most))?;
        json.end_object()?;
    }
    Ok(())
}

fn texts<W: Write>(json: &mut JsonWriter<W>, key: &str, texts: &[String]) -> io::Result<()> {
    json.array_field(key)?;
    for text in texts {
        json.text(text)?;
    }
    json.end_array()
}
