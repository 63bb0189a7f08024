//! The pipeline compiler: turns YAML into a validated graph, or reports all errors.
//!
//! No other crate parses YAML. The text becomes a tree with spans (`yaml`), then a typed pipeline
//! (`spec`), then a graph (`compile`). Each stage reports all errors it finds and continues.
//! [`PipelineSource::compile`] adds the parameters and the configuration of a run.
//!
//! A graph can then be drawn ([`diagram`]), or written for another engine ([`export`]).

mod compile;
mod condition;
mod configuration;
mod diagnostic;
pub mod diagram;
mod dynamic_section;
pub mod export;
mod file;
pub mod graph_file;
mod locate;
mod nested_pipelines;
mod parameters;
mod pipeline;
pub mod places;
mod project;
pub mod reference;
mod schema;
mod source;
mod spec;
mod suggest;
mod yaml;

use std::sync::Arc;

use dagmar_types::collections::SortedMap;

pub use condition::{
    CONDITION_STACK_BYTES, ConditionBindings, ConditionError, ConditionEvaluator, EvaluationError,
    InvalidCondition, UsedParameters, check_conditions,
};
pub use configuration::{
    ArgoSettings, Configuration, ExportTarget, StepFunctionsSettings, kubernetes_quantity,
    read_configuration,
};
use dagmar_types::graph::{CacheDefaults, Graph, LocalCapacity};
use dagmar_types::ids::Digest;
use dagmar_types::limits::PIPELINE_FILE_BYTES_MAX;
use diagnostic::Report;
pub use diagnostic::{DIAGNOSTICS_MAX, Diagnostic, DiagnosticCode, Diagnostics, Severity};
pub use dynamic_section::{SectionError, compile_section};
pub use file::read_file;
pub use locate::PipelineElement;
pub use parameters::{
    GivenData, GivenValue, InitialParameters, ParameterDeclarations, ParameterSources,
    initial_values,
};
pub use pipeline::{CompiledPipeline, ConfigurationSource, PipelineSource};
pub use project::SourceProject;
pub use reference::explain;
pub use schema::schema;
pub use source::SourceLocation;
pub use yaml::write as write_yaml;

/// The result of compiling a file.
#[derive(Clone, Debug)]
pub struct Compilation {
    /// None if there are errors.
    pub graph: Option<Graph>,
    /// Errors, then warnings.
    pub diagnostics: Diagnostics,
    /// None if the file has errors that hide its declarations.
    pub declarations: Option<ParameterDeclarations>,
    /// The other files that the pipeline consists of, with the digest of each.
    nested_files: SortedMap<String, Digest>,
}

/// Compiles the text of a pipeline without reading other files. `source_name` is for messages.
pub fn compile(source_name: &str, text: &str) -> Compilation {
    compile_source(Report::new(source_name, text))
}

/// Compiles the text of the file at `path` together with its nested pipelines. Warns about steps
/// that can never run on a worker with this capacity.
fn compile_file_with(
    path: &str,
    text: &str,
    capacity: Option<LocalCapacity>,
    configuration: Arc<Configuration>,
    cache_defaults: CacheDefaults,
    project: &SourceProject,
) -> Compilation {
    let mut report = Report::new(path, text);
    report.cache_defaults = cache_defaults;
    report.capacity = capacity;
    // Under a plugin or in an export, the project's packages are not installed: the plugin or the
    // image provides Python.
    if configuration.executor_plugin().is_none() && configuration.export_target().is_none() {
        report.packages_file = project.defaults.packages_file.clone();
    }
    report.configuration = configuration;
    report.files = Some(nested_pipelines::FileStack::of(
        path,
        project.path_to_base(),
    ));
    compile_source(report)
}

/// Compiles an outermost text in the context that the caller has set in `report`.
fn compile_source(mut report: Report<'_>) -> Compilation {
    let compiled = compile_into(&mut report);
    let is_valid = !report.has_errors();
    let (graph, declarations) = match compiled {
        None => (None, None),
        Some(CompiledFile { graph, locations }) => {
            let parameters = graph.parameters.clone();
            let declarations = ParameterDeclarations {
                parameters,
                locations,
                is_exhaustive: is_valid,
            };
            if is_valid {
                let configuration = report.configuration.clone();
                configuration.check_patches(&graph, &mut report);
            }
            (is_valid.then_some(graph), Some(declarations))
        }
    };

    let nested_files = std::mem::take(&mut report.nested_files);
    Compilation {
        graph,
        diagnostics: report.finish(),
        declarations,
        nested_files,
    }
}

/// Returns the diagnostics of a pipeline without its graph.
pub fn lint(source_name: &str, text: &str) -> Diagnostics {
    compile(source_name, text).diagnostics
}

/// Whether a YAML text is meant as a pipeline, valid or not: it has `steps` or `dag` at its top
/// level. A plain value there does not count, such as `steps: 1000` in a file of parameters.
pub fn is_pipeline(text: &str) -> bool {
    const KEYS: [&str; 2] = ["steps", "dag"];

    let mut report = Report::new("", text);
    let tree = yaml::load(text, &mut report);
    if report.has_errors() {
        // A pipeline with a syntax error must be reported, but not the template of another tool.
        let mut entries = text.lines().filter_map(|line| line.split_once(':'));
        return entries.any(|(key, _)| KEYS.contains(&key));
    }

    let Some(top) = tree.as_ref().and_then(|tree| tree.root().as_map()) else {
        return false;
    };
    KEYS.iter()
        .filter_map(|key| top.get(key))
        .any(|(_, value)| !matches!(value.view(), yaml::View::Scalar(scalar) if !scalar.is_null()))
}

struct CompiledFile {
    graph: Graph,
    /// The location of each parameter.
    locations: Vec<SourceLocation>,
}

/// Runs the stages on one text, which may be a nested file. The graph is only valid if `report` has
/// no errors afterwards.
fn compile_into(report: &mut Report<'_>) -> Option<CompiledFile> {
    if report.source.text.len() > PIPELINE_FILE_BYTES_MAX {
        report.nested = file::too_large();
        return None;
    }
    let Some(tree) = yaml::load(report.source.text, report) else {
        if !report.has_errors() {
            spec::report_empty(report);
        }
        return None;
    };

    let spec = spec::read(tree.root(), report)?;
    let locations = spec
        .parameters
        .iter()
        .map(|parameter| report.location_of(parameter.name.span))
        .collect();
    let graph = compile::compile(spec, report);
    Some(CompiledFile { graph, locations })
}

#[cfg(test)]
mod tests;
