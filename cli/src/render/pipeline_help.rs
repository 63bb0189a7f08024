//! Formats the text of `dagmar run FILE --help`: the pipeline's description, its parameters and an
//! example of how to run it.

use dagmar_run_log::display::describe_references;
use dagmar_submission::python::PythonSignature;
use dagmar_types::error::shell_quote;
use dagmar_types::graph::{Graph, Parameter};
use dagmar_types::parameter::is_hidden;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;

use super::text::{escaped, padded, truncate, width};

const DEFAULT_WIDTH_MAX: usize = 60;

/// One line in the list of parameters or of options.
pub struct HelpRow {
    pub(crate) name: String,
    pub(crate) description: String,
}

/// `file` must already be quoted for the shell.
pub fn lines(
    file: &str,
    graph: &Graph,
    signature: &PythonSignature,
    options: &[HelpRow],
) -> Vec<String> {
    let mut lines: Vec<String> = graph.description.trim().lines().map(escaped).collect();
    if !lines.is_empty() {
        lines.push(String::new());
    }
    lines.push(format!("Usage: dagmar run {file} [OPTIONS]"));
    let parameters: Vec<&Parameter> = graph
        .parameters
        .iter()
        .filter(|parameter| !is_hidden(&parameter.name))
        .collect();
    let rows: Vec<_> = parameters
        .iter()
        .map(|parameter| row(parameter, graph, signature))
        .collect();
    add_section(&mut lines, "Parameters:", &rows);
    add_section(&mut lines, "Options:", options);

    let example = format!("  dagmar run {file}{}", example_arguments(&parameters));
    lines.extend([String::new(), "Example:".to_owned(), example, String::new()]);
    lines.push("All options: dagmar run --help".to_owned());
    lines
}

/// ` -p NAME=VALUE` for each required parameter. If none is required, the first parameter serves to
/// show the syntax.
fn example_arguments(parameters: &[&Parameter]) -> String {
    let mut shown: Vec<_> = parameters
        .iter()
        .filter(|parameter| parameter.default.is_none() && !parameter.is_bound)
        .collect();
    if shown.is_empty() {
        shown.extend(parameters.first());
    }

    let arguments = shown.into_iter().map(|parameter| {
        let choice = parameter.choices.first().map(Value::unquoted);
        let value = choice.as_deref().unwrap_or(example_value(parameter.kind));
        format!(
            " -p {}",
            shell_quote(&format!("{}={value}", parameter.name))
        )
    });
    escaped(&arguments.collect::<String>())
}

/// Describes a parameter, as in `epochs: int  Passes over the data [default: 10]`.
fn row(parameter: &Parameter, graph: &Graph, signature: &PythonSignature) -> HelpRow {
    let python = signature.get(&parameter.name).cloned().unwrap_or_default();
    let kind = python
        .annotation
        .unwrap_or_else(|| parameter.kind.as_str().to_owned());
    let partitioning = graph
        .settings
        .partition
        .as_ref()
        .filter(|partition| partition.name == parameter.name);
    let default = match partitioning {
        Some(partitioning) => Some(format!("the last complete {}", partitioning.period.noun())),
        None => python.default.or_else(|| declared_default(parameter)),
    };
    let default_note = match default {
        Some(default) => format!("[default: {}]", truncate(&default, DEFAULT_WIDTH_MAX)),
        None if parameter.is_bound => "[set automatically]".to_owned(),
        None => "[required]".to_owned(),
    };

    let choices: Vec<String> = parameter.choices.iter().map(Value::unquoted).collect();
    let mut words: Vec<String> = parameter
        .description
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    if !choices.is_empty() {
        words.push(format!("[choices: {}]", choices.join(", ")));
    }
    words.push(default_note);
    HelpRow {
        name: escaped(&format!("{}: {kind}", parameter.name)),
        description: escaped(&words.join(" ")),
    }
}

fn declared_default(parameter: &Parameter) -> Option<String> {
    let default = describe_references(parameter.default.as_ref()?);
    Some(default.raw_json().to_owned())
}

fn example_value(kind: ParameterKind) -> &'static str {
    match kind {
        ParameterKind::Boolean => "true",
        ParameterKind::Integer => "1",
        ParameterKind::Number => "0.5",
        ParameterKind::List => "[A, B]",
        ParameterKind::Object => "{\"KEY\": VALUE}",
        ParameterKind::Date => "2026-12-01",
        ParameterKind::DateTime => "2026-12-01T06:00:00Z",
        ParameterKind::File => "FILE",
        ParameterKind::Dir => "DIR",
        ParameterKind::Any | ParameterKind::Text => "VALUE",
    }
}

fn add_section(lines: &mut Vec<String>, heading: &str, rows: &[HelpRow]) {
    let Some(columns) = rows.iter().map(|row| width(&row.name)).max() else {
        return;
    };
    lines.extend([String::new(), heading.to_owned()]);
    for HelpRow { name, description } in rows {
        lines.push(format!("  {}  {description}", padded(name, columns)));
    }
}
