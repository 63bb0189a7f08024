//! Formats a step's cache options as a line that the user can paste: in YAML, in Python or as
//! command-line flags, depending on how the pipeline was written.

use dagmar_types::context::RunContext;
use dagmar_types::error::shell_quote;
use dagmar_types::graph::{CachePolicy, Function, Graph, Task, TaskCommand, ValueConversion};
use serde_json::{Value as Json, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Yaml,
    Python,
    /// The flags of `dagmar run --cache -- COMMAND`.
    Flags,
}

impl Syntax {
    pub fn of(context: &RunContext, graph: &Graph) -> Syntax {
        // A pipeline that was built in a notebook has no program that could be loaded again.
        let is_call = |task: &Task| {
            matches!(&task.function,
            Function::Process(TaskCommand::Python(function)) if function.conversion == ValueConversion::None)
        };
        if graph
            .tasks
            .iter()
            .any(|task| task.attached_streams.is_some())
        {
            Syntax::Flags
        } else if context.python_pipeline.is_some() || graph.tasks.iter().any(is_call) {
            Syntax::Python
        } else {
            Syntax::Yaml
        }
    }

    pub fn line(self, policy: &CachePolicy) -> String {
        match self {
            Syntax::Yaml => format!("cache: {}", mapping(policy, yaml_text)),
            Syntax::Python => format!("cache={}", mapping(policy, quoted)),
            Syntax::Flags => flags(policy),
        }
    }
}

/// The keys that are set. Each value is a text or a list of texts.
pub(super) fn options(policy: &CachePolicy) -> Vec<(&'static str, Json)> {
    let mut options = Vec::new();
    if !policy.ignored_paths.is_empty() {
        options.push(("ignore", json!(policy.ignored_paths)));
    }
    if !policy.ignored_variables.is_empty() {
        options.push(("ignore_env", json!(policy.ignored_variables)));
    }
    if policy.ignores_network {
        options.push(("network", json!("ignore")));
    }
    if let Some(ttl) = policy.ttl {
        options.push(("ttl", json!(ttl.to_exact_text())));
    }
    options
}

fn mapping(policy: &CachePolicy, write_text: fn(&str) -> String) -> String {
    let write = |text: &Json| write_text(text.as_str().unwrap_or_default());
    let mut entries = Vec::new();
    for (key, value) in options(policy) {
        let value = match value.as_array() {
            Some(items) => format!("[{}]", Vec::from_iter(items.iter().map(write)).join(", ")),
            None => write(&value),
        };
        entries.push(format!("{}: {value}", write_text(key)));
    }
    format!("{{{}}}", entries.join(", "))
}

fn flags(policy: &CachePolicy) -> String {
    let mut flags = Vec::new();
    for pattern in &policy.ignored_paths {
        // A separate word that starts with a hyphen would be taken for a flag.
        let separator = if pattern.starts_with('-') { '=' } else { ' ' };
        flags.push(format!("--ignore{separator}{}", shell_quote(pattern)));
    }
    for name in &policy.ignored_variables {
        flags.push(format!("--ignore-env {}", shell_quote(name)));
    }
    if policy.ignores_network {
        flags.push("--ignore-network".to_owned());
    }
    if let Some(ttl) = policy.ttl {
        flags.push(format!("--ttl {}", shell_quote(&ttl.to_exact_text())));
    }
    flags.join(" ")
}

/// A JSON string is also a string in YAML and in Python.
fn quoted(text: &str) -> String {
    json!(text).to_string()
}

/// Leaves out the quotes only where YAML cannot read anything but this text.
fn yaml_text(text: &str) -> String {
    let word = text.trim_start_matches(['.', '/']).to_ascii_lowercase();
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "._-/".contains(character);
    let is_keyword = [
        "true", "false", "yes", "no", "on", "off", "null", "inf", "nan",
    ]
    .contains(&&*word);
    let starts_with_letter = word.starts_with(|first: char| first.is_ascii_alphabetic());
    if starts_with_letter && word.chars().all(is_plain) && !is_keyword {
        text.to_owned()
    } else {
        quoted(text)
    }
}
