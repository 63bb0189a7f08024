//! The variables that a run or a step was passed, and those that were withheld from it.
//!
//! With `pass_env`, a step gets only the listed variables of the submitter's shell. Showing the
//! names of the others helps a user find the one that is missing from the list.

use dagmar_types::collections::SortedSet;
use dagmar_types::context::RunContext;
use dagmar_types::error::shell_quote;
use dagmar_types::graph::Graph;

use super::Screen;
use super::text::{escaped, width};

/// Lines for the header of `show`, about the task at `path`, or else about all tasks.
pub fn lines(
    graph: &Graph,
    path: Option<&str>,
    context: &RunContext,
    screen: &Screen,
) -> Vec<String> {
    let selected = path.and_then(|path| graph.task_at(path));
    let passed = match selected {
        Some(task) => task.environment.pass_env.clone(),
        None => graph.passed_variables(),
    };
    let Some(passed) = passed else {
        return Vec::new();
    };

    let mut withheld = SortedSet::from_iter(&context.shell_variables);
    withheld.retain(|name| !passed.contains(name));
    // A variable that a step gets as a secret is not withheld.
    let tasks = match selected {
        Some(task) => std::slice::from_ref(task),
        None => &graph.tasks[..],
    };
    for task in tasks {
        for secret in task.secrets.exposed() {
            withheld.remove(secret);
        }
    }

    let values = passed.iter().map(|(name, value)| match value {
        Some(value) => format!("{name}={}", shell_quote(value)),
        None => format!("{name} (not set)"),
    });
    let mut lines = field("pass_env", values, screen);
    lines.extend(field("withheld", withheld.into_iter().cloned(), screen));
    lines
}

/// Lists `items` after a label, on as many lines as they need. Nothing is truncated, because the
/// reader looks for one particular name.
fn field(label: &str, items: impl Iterator<Item = String>, screen: &Screen) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for item in items {
        let item = format!("  {}", escaped(&item));
        match lines.last_mut() {
            Some(line) if width(line) + width(&item) <= screen.width => line.push_str(&item),
            Some(_) => lines.push(format!("  {:10}{item}", "")),
            None => lines.push(format!("  {label:10}{item}")),
        }
    }
    lines
}
