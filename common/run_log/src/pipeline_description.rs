//! Describes the steps of a pipeline as texts by key, such as `command`: `python fit.py`.
//!
//! The indices in two graphs are unrelated, so `definition_changes` compares these texts. They also
//! show a step's settings.

use dagmar_types::collections::SortedMap;
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::{
    Composite, CompositeMode, EdgeKind, FieldEffect, Graph, ItemSource, MEMORY, MapItems, NodeKind,
    PYTHON_PATH_VARIABLE, Section, StepArgument, Task, TaskField,
};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::parameter::constant_hash;
use dagmar_types::value::Value;
use serde_json::Value as Json;

use super::display::describe_value;

/// The key that lists the steps of a section in rank order.
pub const ORDER_KEY: &str = "order of steps";
/// The key for the kind of a step that is not a task, such as `map` or `approval`.
pub const KIND_KEY: &str = "step";
/// The keys of pipelines, composites and waits that have [`FieldEffect::Policy`].
const POLICY_KEYS: [&str; 2] = ["timeout", "fail_fast"];
/// Of a longer constant, only the size is shown.
const CONSTANT_BYTES_MAX: usize = 300;

/// By key, such as `command` or `env.STAGE`.
pub type StepAttributes = SortedMap<String, StepAttribute>;

#[derive(Debug, PartialEq, Eq)]
pub struct StepAttribute {
    pub(crate) text: String,
    pub(crate) effect: FieldEffect,
    /// The value of a field of a task. Only `==` reads it, to tell apart values that have the same
    /// text, such as `["a, b"]` and `["a", "b"]`.
    exact: Option<Value>,
}

/// The attributes of a section itself.
pub fn describe_section(graph: &Graph, number: SectionNo) -> StepAttributes {
    let mut attributes = StepAttributes::new();
    let order = describe_order(graph.section(number));
    insert_text(&mut attributes, ORDER_KEY, order);
    if number == SectionNo(0)
        && let Some(limit) = graph.time_limit
    {
        insert_text(&mut attributes, "timeout", limit.to_exact_text());
    }
    attributes
}

/// Lists the steps by rank. Reordering them can change results, because of two outputs with the same
/// name, that of the later step wins.
fn describe_order(section: &Section) -> String {
    let mut nodes = section.nodes_by_rank();
    nodes.retain(|node| !section.kind(*node).is_terminal());
    let names: Vec<&str> = nodes.into_iter().map(|node| section.name(node)).collect();
    names.join(", ")
}

fn insert_text(attributes: &mut StepAttributes, key: &str, text: String) {
    let effect = if POLICY_KEYS.contains(&key) {
        FieldEffect::Policy
    } else {
        FieldEffect::Computation
    };
    let attribute = StepAttribute {
        text,
        effect,
        exact: None,
    };
    attributes.insert(key.to_owned(), attribute);
}

/// The attributes of a step, except those of its task. `incoming` has the edges that lead to it.
pub fn describe_step(
    graph: &Graph,
    section: SectionNo,
    node: NodeNo,
    incoming: &[(EdgeKind, NodeNo)],
) -> StepAttributes {
    let mut attributes = StepAttributes::new();
    let mut add = |key: &str, text: String| {
        if !text.is_empty() {
            insert_text(&mut attributes, key, text);
        }
    };

    let mut predecessors: Vec<String> = incoming
        .iter()
        .map(|(kind, from)| describe_edge(*kind, graph.section(section).name(*from)))
        .collect();
    predecessors.sort_unstable();
    add("needs", predecessors.join(", "));
    describe_condition(graph, section, node, &mut add);

    match graph.section(section).kind(node) {
        NodeKind::Task(_) => {}
        NodeKind::Composite(index) => {
            let composite = graph.composite(index);
            add("fail_fast", composite.fail_fast.to_string());
            describe_mode(&composite.mode, &mut add);
        }
        NodeKind::Wait(index) => {
            let wait = graph.wait(index);
            add(KIND_KEY, wait.type_name().to_owned());
            for (key, text) in wait.keys() {
                add(key, text);
            }
            add("show", wait.show().join(", "));
            add("with", describe_arguments(wait.arguments()));
        }
        _ => add(KIND_KEY, "stub".to_owned()),
    }
    attributes
}

/// The keys of a step that are set, other than its command, under their names in a pipeline file.
pub fn step_settings(graph: &Graph, number: SectionNo, node: NodeNo) -> Vec<(String, String)> {
    let section = graph.section(number);
    let mut settings = Vec::new();
    let mut add = |key: &str, text: String| {
        if !text.is_empty() {
            settings.push((key.to_owned(), with_constants(graph, text)));
        }
    };

    let mut needs = Vec::new();
    for other in section.nodes() {
        let edges = section.edges(other);
        if edges.iter().any(|edge| edge == (EdgeKind::Needs, node)) {
            needs.push(section.name(other));
        }
    }
    add("needs", needs.join(", "));
    if let Some(handler) = section.handler(node) {
        add("on_failure", section.name(handler).to_owned());
    }
    describe_condition(graph, number, node, &mut add);
    match section.kind(node) {
        NodeKind::Task(index) => task_settings(graph.task(index), &mut add),
        NodeKind::Composite(index) => composite_settings(graph.composite(index), &mut add),
        NodeKind::Wait(index) => {
            let wait = graph.wait(index);
            for (key, text) in wait.keys() {
                add(key, text);
            }
            add("with", describe_arguments(wait.arguments()));
        }
        NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {}
    }
    settings
}

/// Writes the constants of a Python pipeline in place of the names that the SDK has made up for them.
pub fn with_constants(graph: &Graph, mut text: String) -> String {
    for parameter in &graph.parameters {
        if constant_hash(&parameter.name).is_some()
            && let Some(value) = &parameter.default
            && text.contains(&parameter.name)
        {
            let shown = match value.raw_json().len() {
                ..=CONSTANT_BYTES_MAX => describe_value(value),
                bytes => format!("a constant of {}", format_bytes(bytes as u64)),
            };
            text = text.replace(&format!("${}", parameter.name), &shown);
            text = text.replace(&parameter.name, &shown);
        }
    }
    text
}

fn task_settings(task: &Task, add: &mut impl FnMut(&str, String)) {
    let plain = Task::default();
    let defaults = plain.fields();
    for field in task.fields() {
        if field.is_hidden || defaults.contains(&field) {
            continue;
        }

        let name = match (field.key, field.entry) {
            ("command" | "command_type", _) | ("env", Some(PYTHON_PATH_VARIABLE)) => continue,
            ("interpreter", _) => "python".to_owned(),
            ("poll", Some(key)) => key.to_owned(),
            _ => field.name(),
        };
        add(&name, describe_field(&field));
    }
}

fn composite_settings(composite: &Composite, add: &mut impl FnMut(&str, String)) {
    describe_mode(&composite.mode, &mut |key, text| match key {
        KIND_KEY => {}
        "parameter" if composite.is_dynamic() => add("from", text),
        _ => add(key, text),
    });

    if let Some(max) = composite.max_parallel() {
        add("max_parallel", max.to_string());
    }
    if composite.fail_fast {
        add("fail_fast", "true".to_owned());
    }
}

fn describe_edge(kind: EdgeKind, name: &str) -> String {
    match kind {
        EdgeKind::Next | EdgeKind::Needs => name.to_owned(),
        EdgeKind::OnFailure => format!("{name} (on_failure)"),
        EdgeKind::State => format!("the state of {name}"),
    }
}

fn describe_condition(
    graph: &Graph,
    section: SectionNo,
    node: NodeNo,
    add: &mut impl FnMut(&str, String),
) {
    let Some(condition) = graph.condition(section, node) else {
        return;
    };
    match &condition.when {
        None => add("enabled", "false".to_owned()),
        Some(when) => add("when", when.clone()),
    }
}

pub fn describe_task(task: &Task, attributes: &mut StepAttributes) {
    for field in task.fields() {
        // An inherited field changes with an earlier step, which is reported instead.
        if field.effect != FieldEffect::Inherited {
            let name = field.name();
            let attribute = StepAttribute {
                text: describe_field(&field),
                effect: field.effect,
                exact: Some(field.value),
            };
            attributes.insert(name, attribute);
        }
    }
}

fn describe_field(field: &TaskField<'_>) -> String {
    // An argument can be too large to parse.
    if field.key == "with" {
        return describe_value(&field.value);
    }

    let value = field.value.to_json();
    if field.entry == Some(MEMORY)
        && let Some(bytes) = value.as_u64()
    {
        return format_bytes(bytes);
    }
    match (field.key, &value) {
        // Keep the quotes of JSON, which show where an argument or a value ends.
        ("command" | "shell", Json::Array(_)) | ("env", _) => value.to_string(),
        (_, Json::Array(items)) => describe_items(items),
        _ => describe_json(&value),
    }
}

/// In the flow style of YAML, without quotes.
fn describe_json(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Array(items) => format!("[{}]", describe_items(items)),
        Json::Object(members) => {
            let members = members
                .iter()
                .map(|(name, member)| format!("{name}: {}", describe_json(member)));
            format!("{{{}}}", Vec::from_iter(members).join(", "))
        }
        other => other.to_string(),
    }
}

fn describe_items(items: &[Json]) -> String {
    Vec::from_iter(items.iter().map(describe_json)).join(", ")
}

fn describe_arguments(arguments: &[StepArgument]) -> String {
    arguments
        .iter()
        .map(describe_argument)
        .collect::<Vec<_>>()
        .join(", ")
}

fn describe_argument(argument: &StepArgument) -> String {
    match argument {
        StepArgument::Value { name, value } => format!("{name}: {}", describe_value(value)),
        StepArgument::Parameter { name, from } => format!("{name}: ${from}"),
    }
}

fn describe_mode(mode: &CompositeMode, add: &mut impl FnMut(&str, String)) {
    let kind = match mode {
        CompositeMode::Map {
            body: _,
            items,
            index_as,
            max_parallel: _,
            reducer: _,
            allowance,
        } => {
            describe_map_items(items, add);
            if let Some(allowance) = allowance {
                add("allow_failures", allowance.to_string());
                add("failures_as", allowance.failures_as.clone());
            }
            add("index_as", index_as.clone().unwrap_or_default());
            "map"
        }
        CompositeMode::Parallel { .. } => "parallel",
        CompositeMode::Nested { arguments, .. } => {
            add("with", describe_arguments(arguments));
            "nested"
        }
        CompositeMode::Dynamic {
            parameter,
            arguments,
            ..
        } => {
            add("parameter", parameter.clone());
            add("with", describe_arguments(arguments));
            "generated section"
        }
        CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        } => {
            add("parameter", parameter.clone());
            if *has_default && let Some(branch) = branches.last() {
                add("default", branch.name.clone());
            }
            "conditional"
        }
        CompositeMode::Loop {
            max_iterations,
            break_on,
            index_as,
            body: _,
        } => {
            add("max_iterations", max_iterations.to_string());
            add("break_on", break_on.clone().unwrap_or_default());
            add("index_as", index_as.clone().unwrap_or_default());
            "loop"
        }
    };
    add(KIND_KEY, kind.to_owned());
}

fn describe_map_items(items: &MapItems, add: &mut impl FnMut(&str, String)) {
    match &items.source {
        ItemSource::Parameter(name) => add("iterate_on", name.clone()),
        ItemSource::Matrix(dimensions) => {
            let keys = dimensions
                .iter()
                .map(|dimension| format!("{}: {}", dimension.key, dimension.values));
            add("matrix", keys.collect::<Vec<_>>().join(", "));
        }
    }

    if let Some(name) = &items.iterate_as {
        add("iterate_as", name.clone());
    }
    if let Some(glob) = &items.glob {
        add("glob", glob.clone());
    }
    if let Some(size) = items.batch {
        add("batch", size.to_string());
    }
    if items.stream {
        add("stream", "true".to_owned());
    }
    if let Some(fill) = &items.fill {
        add("fill", fill.to_string());
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::{CachePolicy, Function, GPUS, SectionBuilder, TaskCommand};
    use dagmar_types::ids::TaskNo;

    use super::*;
    use crate::definition_changes::{DefinitionChange, compare_definitions};

    fn graph(argv: &[&str], edit: impl FnOnce(&mut Task)) -> Graph {
        let argv = argv.iter().map(ToString::to_string).collect();
        let mut task = Task {
            function: Function::Process(TaskCommand::Argv(argv)),
            ..Task::default()
        };
        edit(&mut task);

        let mut root = SectionBuilder::default();
        root.node("fit", NodeKind::Task(TaskNo(0)), true);
        Graph {
            tasks: vec![task],
            sections: vec![root.finish()],
            ..Graph::default()
        }
    }

    fn only_change(old: &Graph, new: &Graph) -> DefinitionChange {
        let mut changes = compare_definitions([old, new]);
        assert_eq!(changes.len(), 1, "{changes:?}");
        changes.remove(0)
    }

    #[test]
    fn a_command_differs_if_its_words_are_split_differently() {
        let change = only_change(&graph(&["a b"], |_| ()), &graph(&["a", "b"], |_| ()));
        assert_eq!(change.subject(), "command of fit");
        assert_eq!(
            change.values.each_ref().map(Option::as_deref),
            [Some(r#"["a b"]"#), Some(r#"["a","b"]"#)]
        );
        assert!(!change.is_policy());
    }

    #[test]
    fn the_name_of_an_index_is_part_of_a_loop() {
        let mode = CompositeMode::Loop {
            body: SectionNo(1),
            max_iterations: 3,
            break_on: None,
            index_as: Some("epoch".to_owned()),
        };
        let mut keys = Vec::new();
        describe_mode(&mode, &mut |key, text| keys.push(format!("{key}: {text}")));
        assert!(keys.contains(&"index_as: epoch".to_owned()), "{keys:?}");
    }

    #[test]
    fn values_differ_even_if_their_texts_are_the_same() {
        let old = graph(&["fit"], |task| task.catalog.put = vec!["a, b".into()]);
        let new = graph(&["fit"], |task| {
            task.catalog.put = vec!["a".into(), "b".into()];
        });
        assert_eq!(only_change(&old, &new).subject(), "catalog.put of fit");
    }

    #[test]
    fn a_pool_is_a_policy() {
        let new = graph(&["fit"], |task| task.pool = Some("db".into()));
        let change = only_change(&graph(&["fit"], |_| ()), &new);
        assert_eq!(change.subject(), "pool of fit");
        assert!(change.is_policy());
    }

    #[test]
    fn the_settings_of_a_task_omit_defaults_and_the_options_of_its_executor() {
        let graph = graph(&["fit"], |task| {
            task.environment.executor = r#"exec:nice {"token": "hunter2"}"#.parse().ok();
            task.placement.amounts = vec![(GPUS.into(), 2), (MEMORY.into(), 4_000_000_000)];
            task.cache = Some(CachePolicy {
                ignored_variables: vec!["CI_*".into()],
                ..CachePolicy::default()
            });
        });

        let settings = step_settings(&graph, SectionNo(0), NodeNo(0));
        let lines = settings.iter().map(|(key, text)| format!("{key}: {text}"));
        assert_eq!(
            Vec::from_iter(lines),
            [
                "executor: exec:nice",
                "resources.gpus: 2",
                "resources.memory: 4.0 GB",
                "cache: {ignore_env: [CI_*]}",
            ]
        );
    }
}
