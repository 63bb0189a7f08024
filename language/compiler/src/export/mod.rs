//! Exporters: they write a pipeline in the language of another engine.
//!
//! The other engine only orders the steps. Each step runs `dagmar execute-step` in a container,
//! which applies the rules of the coordinator and finds the rest of the run in a shared store.

mod argo;
mod step_functions;
#[cfg(test)]
mod testing;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Graph, NodeKind, Parameter, Wait};
use dagmar_types::ids::{Digest, NodeNo, SectionNo};
use dagmar_types::parameter::is_hidden;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::step_path::{format_frame_key, format_step_path};
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use crate::ExportTarget;

/// The variable in which a container gets the inputs of its run, unless they are in the store.
pub const INPUTS_VARIABLE: &str = "DAGMAR_RUN_INPUTS";

/// A pipeline to export, and where its steps find their plan.
#[derive(Clone, Copy, Debug)]
pub struct ExportRequest<'a> {
    pub graph: &'a Graph,
    /// The name of the pipeline, or of its file.
    pub name: &'a str,
    /// The URL of the shared store.
    pub store: &'a str,
    pub plan: Digest,
}

/// The translation of pipelines for one engine.
pub trait Exporter {
    /// Writes the definition of a pipeline that `crate::places` has accepted.
    fn render(&self, request: ExportRequest<'_>) -> String;

    /// The command that submits the written file.
    fn submit_command(&self, file: &str, is_scheduled: bool) -> String;

    /// The parameters that a run can set, each with the text that the engine passes otherwise.
    fn inputs(&self, graph: &Graph) -> SortedMap<String, Option<String>>;
}

/// The exporter for the engine that a configuration selects.
pub fn exporter(target: &ExportTarget) -> &dyn Exporter {
    match target {
        ExportTarget::Argo(argo) => argo,
        ExportTarget::StepFunctions(settings) => settings,
    }
}

/// Whether the engine has work to do at a node. It has none at stubs and terminals.
fn is_step(graph: &Graph, section: SectionNo, node: NodeNo) -> bool {
    let kind = graph.section(section).kind(node);
    matches!(kind, NodeKind::Task(_) | NodeKind::Composite(_))
        || wait_seconds(graph, section, node).is_some()
}

/// The whole seconds for which the engine waits at a node; None for all other nodes.
fn wait_seconds(graph: &Graph, section: SectionNo, node: NodeNo) -> Option<u64> {
    let NodeKind::Wait(wait) = graph.section(section).kind(node) else {
        return None;
    };
    let Wait::Duration(span) = graph.wait(wait) else {
        return None;
    };
    graph
        .condition(section, node)
        .is_none()
        .then(|| span.0.div_ceil(1_000_000))
}

/// Characters in names that an engine would interpret.
const ESCAPES: [(char, &str); 5] = [
    ('$', "%24"),
    ('{', "%7B"),
    ('}', "%7D"),
    ('\'', "%27"),
    ('\\', "%5C"),
];

/// Escapes a part of a step path for an engine. Names never contain `%`.
fn escape(part: String) -> String {
    ESCAPES
        .iter()
        .fold(part, |part, (from, to)| part.replace(*from, to))
}

/// The name of a step, as an engine puts it into a step path.
fn escape_name(name: &str) -> String {
    escape(format_step_path(name))
}

/// What an engine appends to the path of a composite for the frame with this key.
fn frame_suffix(key: &str) -> String {
    escape(format_frame_key(key))
}

/// Decodes a step path that an engine has assembled from escaped parts.
pub fn unescape_path(path: &str) -> String {
    ESCAPES.iter().fold(path.to_owned(), |path, (to, from)| {
        path.replace(from, &to.to_string())
    })
}

/// The option that tells the last container how long to try to deliver the run.
fn delivery_option(timeout: Span) -> String {
    format!("--delivery-timeout={}", timeout.0.div_ceil(1_000_000))
}

/// Whether a parameter is a constant of the pipeline, which only its plan holds.
fn is_constant(parameter: &Parameter) -> bool {
    is_hidden(&parameter.name) && parameter.default.is_some()
}

/// The shortest text that parses back to this value.
fn as_text(kind: ParameterKind, value: &Value) -> String {
    let unquoted = value.unquoted();
    let is_plain_text = kind == ParameterKind::Text && !unquoted.starts_with('"');
    let round_trips = is_plain_text || Value::infer(&unquoted) == *value;
    if unquoted.contains("{{") {
        // Argo would substitute the text between double braces.
        return value.raw_json().replace("{{", "{\\u007b");
    }
    if round_trips {
        unquoted
    } else {
        value.raw_json().to_owned()
    }
}
