//! Describes a pipeline as texts, so that two pipelines can be compared key by key.

use std::collections::BTreeMap;

use super::display;
use crate::code_identity::PINNED_IMAGE_VARIABLE;
use crate::graph::{
    CachePolicy, Composite, CompositeMode, EdgeKind, Function, Graph, ItemSource, NodeKind,
    PYTHON_PATH_VARIABLE, Return, SecretSource, Section, Shell, StepArgument, Task, TaskCommand,
    TaskEnvironment,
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
        let Some(section) = graph.sections.get(number.0 as usize) else {
            continue;
        };
        let mut nodes: Vec<NodeNo> = section
            .nodes()
            .filter(|node| !section.kind(*node).is_terminal())
            .collect();

        let mut needs = describe_incoming_edges(section);
        for node in &nodes {
            let path = format!("{prefix}{}", section.name(*node));
            if let NodeKind::Composite(index) = section.kind(*node) {
                stack.extend(bodies_with_prefixes(graph.composite(index), &path));
            }
            let predecessors = needs.remove(node).unwrap_or_default();
            steps.insert(path, describe_step(graph, number, *node, predecessors));
        }

        nodes.sort_by_key(|node| section.rank(*node));
        let names: Vec<&str> = nodes.into_iter().map(|node| section.name(node)).collect();
        let parent = steps
            .entry(prefix.trim_end_matches('.').to_owned())
            .or_default();
        parent.insert(ORDER_KEY.to_owned(), names.join(", "));
        if number == SectionNo(0)
            && let Some(limit) = graph.time_limit
        {
            parent.insert("timeout".to_owned(), limit.to_exact_text());
        }
    }
    steps
}

fn describe_incoming_edges(section: &Section) -> BTreeMap<NodeNo, Vec<String>> {
    let mut edges: BTreeMap<NodeNo, Vec<String>> = BTreeMap::new();
    for node in section.nodes() {
        for (kind, target) in section.edges(node).iter() {
            let text = describe_edge(kind, section.name(node));
            edges.entry(target).or_default().push(text);
        }
    }
    edges
}

/// The sections of the composite at `path`, each with the start of the paths of its steps.
fn bodies_with_prefixes(composite: &Composite, path: &str) -> Vec<(SectionNo, String)> {
    let has_names = !composite.branches().is_empty();
    let mut bodies = Vec::new();
    for (body, frame) in composite.sections().into_iter().zip(0..) {
        let key = composite.frame_key(frame, body);
        let is_number = key.bytes().all(|byte| byte.is_ascii_digit());
        let key = if is_number && !has_names { "*" } else { &key };
        bodies.push((body, format!("{path}.{key}.")));
    }
    bodies
}

fn describe_step(
    graph: &Graph,
    section: SectionNo,
    node: NodeNo,
    mut predecessors: Vec<String>,
) -> StepAttributes {
    let mut attributes = StepAttributes::new();
    let mut add = |key: &str, text: String| {
        if !text.is_empty() {
            attributes.insert(key.to_owned(), text);
        }
    };

    predecessors.sort_unstable();
    add("needs", predecessors.join(", "));
    describe_condition(graph, section, node, &mut add);

    match graph.section(section).kind(node) {
        NodeKind::Task(index) => describe_task(graph.task(index), &mut add),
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
            settings.push((key.to_owned(), text));
        }
    };

    let is_needed = |other: &NodeNo| {
        section
            .edges(*other)
            .iter()
            .any(|edge| edge == (EdgeKind::Needs, node))
    };

    let needs = section
        .nodes()
        .filter(is_needed)
        .map(|other| section.name(other));
    add("needs", Vec::from_iter(needs).join(", "));
    let handler = section
        .edges(node)
        .iter()
        .find(|(kind, _)| *kind == EdgeKind::OnFailure);
    add(
        "on_failure",
        handler
            .map_or("", |(_, target)| section.name(target))
            .to_owned(),
    );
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

fn task_settings(task: &Task, add: &mut impl FnMut(&str, String)) {
    let script = TaskCommand::Script {
        text: String::new(),
        shell: Shell::default(),
    };
    let mut defaults = StepAttributes::new();
    let plain = Task {
        function: Function::Process(script),
        ..Task::default()
    };
    describe_task(&plain, &mut |key, text| {
        defaults.insert(key.to_owned(), text);
    });
    describe_task(
        task,
        &mut |key, text| match key.split_once(' ').unwrap_or((key, "")) {
            _ if defaults.get(key) == Some(&text) => {}
            ("variable", PINNED_IMAGE_VARIABLE | PYTHON_PATH_VARIABLE) => {}
            ("variable", name) => add(&format!("env.{name}"), text),
            ("catalog", name) => add(&format!("catalog.{name}"), text),
            ("poll", name) => add(name, text),
            ("image", _) => add("container", text),
            ("interpreter", _) => add("python", text),
            ("returns", _) => add(
                key,
                Vec::from_iter(task.returns.iter().map(|returned| &*returned.name)).join(", "),
            ),
            // These come from the configuration or the code, and a plugin's options may be private.
            ("command" | "executor" | "get_secret" | "source", _) => {}
            _ => add(key, text),
        },
    );
    add("pool", task.pool.clone().unwrap_or_default());
    add("mutex", task.mutex.clone().unwrap_or_default());
    add("keep", task.keep.join(", "));
    add("varies", task.varies.join(", "));
    if task.placement.priority != 0 {
        add("priority", task.placement.priority.to_string());
    }

    if task.guarantees.exclusive && task.mutex.is_none() {
        add("exclusive", "true".to_owned());
    }
    if task.resident_function().is_some() {
        add("reuse", "true".to_owned());
    }
}

fn composite_settings(composite: &Composite, add: &mut impl FnMut(&str, String)) {
    describe_mode(&composite.mode, &mut |key, text| match key {
        KIND_KEY => {}
        "parameter" if composite.is_dynamic() => add("from", text),
        _ => add(key, text),
    });
    if let CompositeMode::Map { index_as, .. } | CompositeMode::Loop { index_as, .. } =
        &composite.mode
    {
        add("index_as", index_as.clone().unwrap_or_default());
    }

    add(
        "max_parallel",
        composite
            .max_parallel()
            .map(|max| max.to_string())
            .unwrap_or_default(),
    );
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

    describe_environment(&task.environment, add);
    add("retry", describe_retry_policy(task));
    add(
        "timeout",
        task.time_limit.map(Span::to_exact_text).unwrap_or_default(),
    );
    add(
        "resources",
        display::format_requirements(task.resources.cpu_millis, &task.placement),
    );
    add("idempotent", (!task.guarantees.at_most_once).to_string());

    add("returns", describe_returns(&task.returns));
    add("catalog get", task.catalog.get.join(", "));
    add("catalog put", task.catalog.put.join(", "));
    add("secrets", task.secrets.names.join(", "));
    add("get_secret", task.secrets.on_demand.join(", "));
    if task.secrets.exposed().next().is_some() && task.secrets.source != SecretSource::default() {
        add("source of secrets", format!("{:?}", task.secrets.source));
    }

    add(
        "cache",
        task.cache
            .as_ref()
            .map_or_else(|| "false".to_owned(), describe_cache),
    );
    add("trace", task.trace.to_string());
}

fn describe_environment(environment: &TaskEnvironment, add: &mut impl FnMut(&str, String)) {
    add("image", environment.container.clone().unwrap_or_default());
    add(
        "executor",
        environment
            .executor
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    );
    add(
        "working_dir",
        environment.working_dir.clone().unwrap_or_default(),
    );
    for (name, value) in &environment.env {
        add(&format!("variable {name}"), format!("{value:?}"));
    }

    if let Some(python) = &environment.python {
        let files = [&python.version, &python.requirements, &python.lockfile].map(String::as_str);
        let all = files.into_iter().filter(|text| !text.is_empty());
        let all: Vec<&str> = all
            .chain(python.packages.iter().map(String::as_str))
            .collect();
        add("python", all.join(", "));
    }
}

fn describe_retry_policy(task: &Task) -> String {
    let mut parts = vec![display::format_count(task.max_attempts.into(), "attempt")];
    if !task.retry_on.is_empty() {
        let codes: Vec<String> = task.retry_on.iter().map(u8::to_string).collect();
        parts.push(format!("on {}", codes.join(", ")));
    }
    if let Some(backoff) = task.backoff {
        parts.push(format!("after {}", backoff.initial.to_exact_text()));
    }
    parts.join(", ")
}

fn describe_returns(returns: &[Return]) -> String {
    let describe_return = |value: &Return| {
        let kind = value.kind.as_str();
        format!("{} ({kind}, {:?})", value.name, value.declared_type).to_lowercase()
    };
    let texts: Vec<String> = returns.iter().map(describe_return).collect();
    texts.join(", ")
}

fn describe_cache(cache: &CachePolicy) -> String {
    let variables = &cache.ignored_variables;
    let options = [
        (!variables.is_empty()).then(|| format!("ignore_env: [{}]", variables.join(", "))),
        cache.ignores_network.then(|| "network: ignore".to_owned()),
        cache.ttl.map(|ttl| format!("ttl: {}", ttl.to_exact_text())),
    ];
    let options: Vec<String> = options.into_iter().flatten().collect();
    if options.is_empty() {
        "true".to_owned()
    } else {
        format!("{{{}}}", options.join(", "))
    }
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
            add(
                "interpreter",
                python.interpreter.clone().unwrap_or_default(),
            );
            python.path.clone()
        }
        Function::Process(TaskCommand::Notebook(notebook)) => {
            add(
                "interpreter",
                notebook.interpreter.clone().unwrap_or_default(),
            );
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
    arguments
        .iter()
        .map(describe_argument)
        .collect::<Vec<_>>()
        .join(", ")
}

fn describe_mode(mode: &CompositeMode, add: &mut impl FnMut(&str, String)) {
    let kind = match mode {
        CompositeMode::Map {
            items, allowance, ..
        } => {
            match &items.source {
                ItemSource::Parameter(name) => add("iterate_on", name.clone()),
                ItemSource::Matrix(dimensions) => {
                    let keys = dimensions
                        .iter()
                        .map(|dimension| format!("{}: {}", dimension.key, dimension.values));
                    add("matrix", keys.collect::<Vec<_>>().join(", "));
                }
            }

            let options = [
                ("iterate_as", items.iterate_as.clone()),
                ("glob", items.glob.clone()),
                ("batch", items.batch.map(|size| size.to_string())),
                (
                    "allow_failures",
                    allowance.as_ref().map(ToString::to_string),
                ),
            ];
            for (key, value) in options {
                if let Some(value) = value {
                    add(key, value);
                }
            }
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
        CompositeMode::Conditional { parameter, .. } => {
            add("parameter", parameter.clone());
            "conditional"
        }
        CompositeMode::Loop {
            max_iterations,
            break_on,
            ..
        } => {
            add("max_iterations", max_iterations.to_string());
            add("break_on", break_on.clone().unwrap_or_default());
            "loop"
        }
    };
    add(KIND_KEY, kind.to_owned());
}
