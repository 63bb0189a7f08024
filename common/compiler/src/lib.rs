//! The pipeline compiler: turns YAML into a validated graph, or reports all errors.
//!
//! No other crate parses YAML. The text becomes a tree with spans (`yaml`), then a typed pipeline
//! (`spec`), then a graph (`compile`). Each stage reports all errors it finds and continues.
//! [`PipelineSource::compile`] adds the parameters and the configuration of a run.

mod compile;
mod condition;
mod configuration;
mod convert;
mod diagnostic;
mod file;
mod fire_times;
pub mod graph_file;
mod nesting;
mod parameters;
mod pipeline;
mod reference;
mod schema;
mod section;
mod source;
mod spec;
mod subject;
mod suggest;
mod yaml;

pub use condition::{Bindings, CONDITION_THREAD_STACK_BYTES, Conditions, check_conditions};
pub use configuration::{
    Argo, Configuration, ExportTarget, StepFunctions, kubernetes_quantity, read_configuration,
};
pub use convert::{Conversion, Note, convert};
pub use diagnostic::{Code, DIAGNOSTICS_MAX, Diagnostic, Diagnostics, Place, Severity};
pub use file::read_file;
pub use fire_times::{latest_time, next_moment, next_time, stamp};
pub use parameters::{Declarations, Given, InitialParameters, initial_values};
pub use pipeline::{CompiledPipeline, ConfigurationSource, PipelineSource};
pub use reference::{DocEntry, explain};
pub use schema::schema;
pub use section::compile_section;
pub use subject::PipelineElement;
pub use yaml::write as write_yaml;

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::graph::{Graph, LocalCapacity};
use dagmar_common::ids::Digest;
use dagmar_common::limits::PIPELINE_FILE_BYTES_MAX;
use dagmar_common::schedule::Schedule;

use diagnostic::Report;
use source::Source;

/// The result of compiling a file.
#[derive(Clone, Debug)]
pub struct Compiled {
    /// None if there are errors.
    pub graph: Option<Graph>,
    /// Errors, then warnings.
    pub diagnostics: Diagnostics,
    /// None if the file has errors that hide its declarations.
    pub declarations: Option<Declarations>,
    pub schedule: Option<Schedule>,
    /// The other files that the pipeline consists of, with the digest of each.
    pub nested: BTreeMap<String, Digest>,
}

/// Compiles the text of a pipeline without reading other files. `source_name` is for messages.
pub fn compile(source_name: &str, text: &str) -> Compiled {
    let source = Source::new(source_name, text);
    finish(&source, Report::new(&source))
}

/// Compiles the text of the file at `path` together with its nested pipelines. Warns about steps
/// that can never run on a worker with this capacity.
pub fn compile_file(
    path: &str,
    text: &str,
    capacity: Option<LocalCapacity>,
    configuration: Arc<Configuration>,
) -> Compiled {
    let source = Source::new(path, text);
    let mut report = Report::new(&source);
    report.capacity = capacity;
    report.configuration = configuration;
    report.files = Some(nesting::Files::of(path));
    finish(&source, report)
}

fn finish(source: &Source<'_>, mut report: Report<'_>) -> Compiled {
    let compiled = compile_into(source, &mut report);
    let is_sound = !report.has_errors();
    let (graph, declarations, schedule) = match compiled {
        None => (None, None, None),
        Some(CompiledFile { graph, places, schedule }) => {
            let parameters = graph.parameters.clone();
            let declarations = Declarations { parameters, places, is_exhaustive: is_sound };
            if is_sound {
                report.configuration.clone().check_patches(&graph, &mut report);
            }
            (is_sound.then_some(graph), Some(declarations), schedule)
        }
    };
    let nested = std::mem::take(&mut report.read);
    Compiled { graph, diagnostics: report.finish(), declarations, schedule, nested }
}

/// Returns the diagnostics of a pipeline without its graph.
pub fn lint(source_name: &str, text: &str) -> Diagnostics {
    compile(source_name, text).diagnostics
}

struct CompiledFile {
    graph: Graph,
    /// The location of each parameter.
    places: Vec<Place>,
    schedule: Option<Schedule>,
}

fn compile_into(source: &Source<'_>, report: &mut Report<'_>) -> Option<CompiledFile> {
    if source.text.len() > PIPELINE_FILE_BYTES_MAX {
        report.add(file::too_large());
        return None;
    }
    let tree = match yaml::load(source.text, report) {
        Some(tree) => tree,
        None => {
            if !report.has_errors() {
                spec::report_empty(report);
            }
            return None;
        }
    };
    let mut spec = spec::read(tree.root(), report)?;
    let places = spec.parameters.iter().map(|parameter| report.place_of(parameter.name.span));
    let places = places.collect();
    let schedule = spec.schedule.take();
    let graph = compile::compile(spec, report);
    Some(CompiledFile { graph, places, schedule })
}

#[cfg(test)]
mod tests;
