//! Describes a pipeline as texts, so that two pipelines can be compared key by key.

use std::collections::BTreeMap;

use super::display;
use crate::graph::{
    CachePolicy, CompositeMode, EdgeKind, Function, Graph, ItemSource, NodeKind, SecretSource,
    Shell, StepArgument, Task, TaskCommand,
};
use crate::ids::{NodeNo, SectionNo};
use crate::time::Span;

/// The key that lists the steps of a section in rank order.
pub const ORDER_KEY: &str = "order of steps";
/// The key that every step has.
pub const KIND_KEY: &str = "step";
/// The keys that can change whether a step succeeds, but not what it computes.
pub const POLICY_KEYS: [&str; 5] = ["retry", "timeout", "resources", "idempotent", "fail_fast"];
/// The keys that only say how a step is observed.
pub const OBSERVATION_KEYS: [&str; 2] = ["cache", "trace"];

/// Texts by key, such as `command` or `variable STAGE`.
pub type StepAttributes = BTreeMap<String, String>;

/// The parts of all steps by path, with `*` for the items of maps and the iterations of loops. The
/// empty path stands for the pipeline itself.
pub fn describe(graph: &Graph) -> BTreeMap<String, StepAttributes> {
    let mut steps = BTreeMap::from([(String::new(), StepAttributes::new())]);
    let mut stack = vec![(SectionNo(0), String::new())];
    while let Some((number, prefix)) = stack.pop() {
        let Some(section) = graph.sections.get(number.0 as usize) else { continue };
        let mut nodes: Vec<NodeNo> =
            section.nodes().filter(|node| !section.kind(*node).is_terminal()).collect();
        let mut needs: BTreeMap<NodeNo, Vec<String>> = BTreeMap::new();
        for node in section.nodes() {
            for (kind, target) in section.edges(node).iter() {
                needs.entry(target).or_default().push(describe_edge(kind, section.name(node)));
            }
        }
        for node in &nodes {
            let path = format!("{prefix}{}", section.name(*node));
            let mut attributes = StepAttributes::new();
            let mut add = |key: &str, text: String| {
                if !text.is_empty() {
                    attributes.insert(key.to_owned(), text);
                }
            };
            let mut predecessors = needs.remove(node).unwrap_or_default();
            predecessors.sort_unstable();
            add("needs", predecessors.join(", "));
            describe_condition(graph, number, *node, &mut add);
            match section.kind(*node) {
                NodeKind::Task(index) => describe_task(graph.task(index), &mut add),
                NodeKind::Composite(index) => {
                    let composite = graph.composite(index);
                    add("fail_fast", composite.fail_fast.to_string());
                    describe_mode(&composite.mode, &mut add);
                    let has_names = !composite.branches().is_empty();
                    let bodies = composite.sections().into_iter().zip(0..).map(|(body, frame)| {
                        let key = composite.frame_key(frame, body);
                        let is_number = key.bytes().all(|byte| byte.is_ascii_digit());
                        let key = if is_number && !has_names { "*" } else { &key };
                        (body, format!("{path}.{key}."))
                    });
                    stack.extend(bodies);
                }
                NodeKind::Wait(index) => {
                    let wait = graph.wait(index);
                    add(KIND_KEY, wait.type_name().to_owned());
                    wait.keys().into_iter().for_each(|(key, text)| add(key, text));
                    add("show", wait.show().join(", "));
                    add("with", describe_arguments(wait.arguments()));
                }
                _ => add(KIND_KEY, "stub".to_owned()),
            }
            steps.insert(path, attributes);
        }
        nodes.sort_by_key(|node| section.rank(*node));
        let names: Vec<&str> = nodes.into_iter().map(|node| section.name(node)).collect();
        let parent = steps.entry(prefix.trim_end_matches('.').to_owned()).or_default();
        parent.insert(ORDER_KEY.to_owned(), names.join(", "));
        if let Some(limit) = graph.time_limit.filter(|_| number.0 == 0) {
            parent.insert("timeout".to_owned(), limit.to_exact_text());
        }
    }
    steps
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
    let Some(condition) = graph.condition(section, node) else { return };
    match &condition.when {
        None => add("enabled", "false".to_owned()),
        Some(when) => add("when", when.clone()),
    }
}

fn describe_task(task: &Task, add: &mut impl FnMut(&str, String)) {
    describe_function(&task.function, add);
    for (key, text) in task.poll.into_iter().flat_map(|poll| poll.keys()) {
        add(&format!("poll {key}"), text);
    }
    if let Some(converts) = task.conversion().and_then(|conversion| conversion.to_key()) {
        add("convert_values", converts.to_string());
    }
    if let Some(arguments) = &task.arguments {
        add("with", format!("{{{}}}", describe_arguments(arguments)));
    }
    let environment = &task.environment;
    add("image", environment.container.clone().unwrap_or_default());
    add("executor", environment.executor.as_ref().map(ToString::to_string).unwrap_or_default());
    add("working_dir", environment.working_dir.clone().unwrap_or_default());
    for (name, value) in &environment.env {
        add(&format!("variable {name}"), format!("{value:?}"));
    }
    if let Some(python) = &environment.python {
        let files = [&python.version, &python.requirements, &python.lockfile].map(String::as_str);
        let all = files.into_iter().filter(|text| !text.is_empty());
        let all: Vec<&str> = all.chain(python.packages.iter().map(String::as_str)).collect();
        add("python", all.join(", "));
    }
    let codes: Vec<String> = task.retry_on.iter().map(u8::to_string).collect();
    let codes = if codes.is_empty() { codes } else { vec![format!("on {}", codes.join(", "))] };
    let delay =
        task.backoff.map(|backoff| format!("after {}", Span::to_exact_text(backoff.initial)));
    let attempts = display::format_count(task.max_attempts.into(), "attempt");
    let retry: Vec<String> = [attempts].into_iter().chain(codes).chain(delay).collect();
    add("retry", retry.join(", "));
    add("timeout", task.time_limit.map(Span::to_exact_text).unwrap_or_default());
    add("resources", display::format_requirements(task.resources.cpu_millis, &task.placement));
    add("idempotent", (!task.guarantees.at_most_once).to_string());
    let returns = task.returns.iter().map(|value| {
        format!("{} ({}, {:?})", value.name, value.kind.as_str(), value.declared_type)
            .to_lowercase()
    });
    add("returns", returns.collect::<Vec<_>>().join(", "));
    add("catalog get", task.catalog.get.join(", "));
    add("catalog put", task.catalog.put.join(", "));
    add("secrets", task.secrets.names.join(", "));
    add("get_secret", task.secrets.on_demand.join(", "));
    if task.secrets.exposed().next().is_some() && task.secrets.source != SecretSource::default() {
        add("source of secrets", format!("{:?}", task.secrets.source));
    }
    add("cache", task.cache.as_ref().map_or_else(|| "false".to_owned(), describe_cache));
    add("trace", task.trace.to_string());
}

fn describe_cache(cache: &CachePolicy) -> String {
    let variables = &cache.ignored_variables;
    let options = [
        (!variables.is_empty()).then(|| format!("ignore_env: [{}]", variables.join(", "))),
        cache.ignores_network.then(|| "network: ignore".to_owned()),
        cache.ttl.map(|ttl| format!("ttl: {}", ttl.to_exact_text())),
    ];
    let options: Vec<String> = options.into_iter().flatten().collect();
    if options.is_empty() { "true".to_owned() } else { format!("{{{}}}", options.join(", ")) }
}

fn describe_function(function: &Function, add: &mut impl FnMut(&str, String)) {
    let command = match function {
        Function::Noop => "none".to_owned(),
        Function::Process(TaskCommand::Argv(argv)) => argv.join(" "),
        Function::Process(TaskCommand::Script { text, shell }) => {
            let shell = match shell {
                Shell::Sh => "sh".to_owned(),
                Shell::Bash => "bash".to_owned(),
                Shell::ShNoErrexit => "sh-last-line".to_owned(),
                Shell::Custom(argv) => argv.join(" "),
            };
            add("shell", shell);
            text.clone()
        }
        Function::Process(TaskCommand::Python(python)) => {
            add("interpreter", python.interpreter.clone().unwrap_or_default());
            python.path.clone()
        }
        Function::Process(TaskCommand::Notebook(notebook)) => {
            add("interpreter", notebook.interpreter.clone().unwrap_or_default());
            notebook.path.clone()
        }
    };
    add("command", command);
}

fn describe_arguments(arguments: &[StepArgument]) -> String {
    let describe_argument = |argument: &StepArgument| match argument {
        StepArgument::Value { name, value } => {
            format!("{name}: {}", super::compare::describe_value(value))
        }
        StepArgument::Parameter { name, from } => format!("{name}: ${from}"),
    };
    arguments.iter().map(describe_argument).collect::<Vec<_>>().join(", ")
}

fn describe_mode(mode: &CompositeMode, add: &mut impl FnMut(&str, String)) {
    let kind = match mode {
        CompositeMode::Map { items, allowance, .. } => {
            match &items.source {
                ItemSource::Parameter(name) => add("iterate_on", name.clone()),
                ItemSource::Matrix(dimensions) => {
                    let keys = dimensions.iter().map(|it| format!("{}: {}", it.key, it.values));
                    add("matrix", keys.collect::<Vec<_>>().join(", "));
                }
            }
            let options = [
                ("iterate_as", items.iterate_as.clone()),
                ("glob", items.glob.clone()),
                ("batch", items.batch.map(|size| size.to_string())),
                ("allow_failures", allowance.as_ref().map(ToString::to_string)),
            ];
            for (key, value) in options {
                value.into_iter().for_each(|value| add(key, value));
            }
            "map"
        }
        CompositeMode::Parallel { .. } => "parallel",
        CompositeMode::Nested { arguments, .. } => {
            add("with", describe_arguments(arguments));
            "nested"
        }
        CompositeMode::Dynamic { parameter, arguments, .. } => {
            add("parameter", parameter.clone());
            add("with", describe_arguments(arguments));
            "generated section"
        }
        CompositeMode::Conditional { parameter, .. } => {
            add("parameter", parameter.clone());
            "conditional"
        }
        CompositeMode::Loop { max_iterations, break_on, .. } => {
            add("max_iterations", max_iterations.to_string());
            add("break_on", break_on.clone().unwrap_or_default());
            "loop"
        }
    };
    add(KIND_KEY, kind.to_owned());
}
