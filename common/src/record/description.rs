//! Describes a pipeline as texts, so that two pipelines can be compared key by key.

use std::collections::BTreeMap;

use crate::graph::{
    CompositeMode, EdgeKind, Function, Given, Graph, NodeKind, SecretSource, Shell, Task,
    TaskCommand,
};
use crate::ids::{NodeNo, SectionNo};
use crate::time::Span;

use super::words;

/// The key that lists the steps of a section in rank order.
pub const ORDER: &str = "order of steps";
/// The key that every step has.
pub const KIND: &str = "step";

/// Texts by key, such as `command` or `variable STAGE`.
pub type Parts = BTreeMap<String, String>;

/// The parts of all steps by path, with `*` for the items of maps and the iterations of loops. The
/// empty path stands for the pipeline itself.
pub fn describe(graph: &Graph) -> BTreeMap<String, Parts> {
    let mut steps = BTreeMap::from([(String::new(), Parts::new())]);
    let mut open = vec![(SectionNo(0), String::new())];
    while let Some((number, around)) = open.pop() {
        let Some(section) = graph.sections.get(number.0 as usize) else { continue };
        let mut nodes: Vec<NodeNo> =
            section.nodes().filter(|node| !section.kind(*node).is_terminal()).collect();
        let mut needs: BTreeMap<NodeNo, Vec<String>> = BTreeMap::new();
        for node in section.nodes() {
            for (kind, target) in section.edges(node).iter() {
                needs.entry(target).or_default().push(edge(kind, section.name(node)));
            }
        }
        for node in &nodes {
            let path = format!("{around}{}", section.name(*node));
            let mut parts = Parts::new();
            let mut add = |key: &str, text: String| {
                if !text.is_empty() {
                    parts.insert(key.to_owned(), text);
                }
            };
            let mut before = needs.remove(node).unwrap_or_default();
            before.sort_unstable();
            add("needs", before.join(", "));
            condition(graph, (number, *node), &mut add);
            match section.kind(*node) {
                NodeKind::Task(own) => task(graph.task(own), &mut add),
                NodeKind::Composite(own) => {
                    let composite = graph.composite(own);
                    add("fail_fast", composite.fail_fast.to_string());
                    mode(&composite.mode, &mut add);
                    let has_names = !composite.branches().is_empty();
                    let inside = composite.sections().into_iter().zip(0..).map(|(body, frame)| {
                        let key = composite.key(frame, body);
                        let is_number = key.bytes().all(|byte| byte.is_ascii_digit());
                        let key = if is_number && !has_names { "*" } else { &key };
                        (body, format!("{path}.{key}."))
                    });
                    open.extend(inside);
                }
                NodeKind::Approval(own) => {
                    add(KIND, "approval".to_owned());
                    add("message", graph.approval_message(own).to_owned());
                }
                _ => add(KIND, "stub".to_owned()),
            }
            steps.insert(path, parts);
        }
        nodes.sort_by_key(|node| section.rank(*node));
        let names: Vec<&str> = nodes.into_iter().map(|node| section.name(node)).collect();
        let whole = steps.entry(around.trim_end_matches('.').to_owned()).or_default();
        whole.insert(ORDER.to_owned(), names.join(", "));
        if let Some(limit) = graph.time_limit.filter(|_| number.0 == 0) {
            whole.insert("timeout".to_owned(), exact(limit));
        }
    }
    steps
}

/// Formats in the largest unit that leaves no remainder: `90s`, `2h`.
fn exact(span: Span) -> String {
    let units = [("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000)];
    let unit = units.into_iter().find(|(_, micros)| span.0.is_multiple_of(*micros));
    let (unit, micros) = unit.unwrap_or(("µs", 1));
    format!("{}{unit}", span.0 / micros)
}

fn edge(kind: EdgeKind, name: &str) -> String {
    match kind {
        EdgeKind::Next | EdgeKind::Needs => name.to_owned(),
        EdgeKind::OnFailure => format!("{name} (on_failure)"),
        EdgeKind::State => format!("the state of {name}"),
    }
}

fn condition(graph: &Graph, place: (SectionNo, NodeNo), add: &mut impl FnMut(&str, String)) {
    let Some(condition) = graph.condition(place.0, place.1) else { return };
    match &condition.when {
        None => add("enabled", "false".to_owned()),
        Some(when) => add("when", when.clone()),
    }
}

fn task(task: &Task, add: &mut impl FnMut(&str, String)) {
    function(&task.function, add);
    let around = &task.surroundings;
    add("image", around.container.clone().unwrap_or_default());
    add("executor", around.executor.as_ref().map(ToString::to_string).unwrap_or_default());
    add("working_dir", around.working_dir.clone().unwrap_or_default());
    for (name, value) in &around.env {
        add(&format!("variable {name}"), format!("{value:?}"));
    }
    if let Some(own) = &around.python {
        let files = [&own.version, &own.requirements, &own.lockfile].map(String::as_str);
        let all = files.into_iter().filter(|text| !text.is_empty());
        let all: Vec<&str> = all.chain(own.packages.iter().map(String::as_str)).collect();
        add("python", all.join(", "));
    }
    let codes: Vec<String> = task.retry_on.iter().map(u8::to_string).collect();
    let codes = if codes.is_empty() { codes } else { vec![format!("on {}", codes.join(", "))] };
    let waits = task.backoff.map(|it| format!("after {}", exact(it.first)));
    let attempts = words::format_count(task.max_attempts.into(), "attempt");
    let retry: Vec<String> = [attempts].into_iter().chain(codes).chain(waits).collect();
    add("retry", retry.join(", "));
    add("timeout", task.time_limit.map(exact).unwrap_or_default());
    add("resources", words::format_requirements(task.resources.cpu_millis, &task.placement));
    add("idempotent", (!task.care.once).to_string());
    let returns = task.returns.iter().map(|one| {
        format!("{} ({}, {:?})", one.name, one.kind.word(), one.declared).to_lowercase()
    });
    add("returns", returns.collect::<Vec<_>>().join(", "));
    add("catalog get", task.catalog.get.join(", "));
    add("catalog put", task.catalog.put.join(", "));
    add("get_from_catalog", task.catalog.asked.join(", "));
    add("secrets", task.secrets.names.join(", "));
    add("get_secret", task.secrets.asked.join(", "));
    if task.secrets.given().next().is_some() && task.secrets.source != SecretSource::default() {
        add("source of secrets", format!("{:?}", task.secrets.source));
    }
    add("cache", task.cache.to_string());
}

fn function(function: &Function, add: &mut impl FnMut(&str, String)) {
    let command = match function {
        Function::Noop => "none".to_owned(),
        Function::Process(TaskCommand::Words(words)) => words.join(" "),
        Function::Process(TaskCommand::Script { text, shell }) => {
            let shell = match shell {
                Shell::Sh => "sh".to_owned(),
                Shell::Bash => "bash".to_owned(),
                Shell::ShLastLine => "sh, where the last line decides".to_owned(),
                Shell::Program(words) => words.join(" "),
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

fn mode(mode: &CompositeMode, add: &mut impl FnMut(&str, String)) {
    let given = |with: &[Given]| {
        let one = |given: &Given| match given {
            Given::Value { name, value } => format!("{name}: {}", value.spelled()),
            Given::Parameter { name, from } => format!("{name}: ${from}"),
        };
        with.iter().map(one).collect::<Vec<_>>().join(", ")
    };
    let kind = match mode {
        CompositeMode::Map { iterate_on, iterate_as, .. } => {
            add("iterate_on", iterate_on.clone());
            add("iterate_as", iterate_as.clone());
            "map"
        }
        CompositeMode::Parallel { .. } => "parallel",
        CompositeMode::Nested { with, .. } => {
            add("with", given(with));
            "nested"
        }
        CompositeMode::Written { parameter, with, .. } => {
            add("parameter", parameter.clone());
            add("with", given(with));
            "written by a step"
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
    add(KIND, kind.to_owned());
}
