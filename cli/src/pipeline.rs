//! Reads the pipeline, parameters and configuration files that a command names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Map, Value as Json};

use dagmar_common::context::RunContext;
use dagmar_common::graph::{self, LocalCapacity};
use dagmar_common::ids::Digest;
use dagmar_common::schedule::Schedule;
use dagmar_common::value::Value;
use dagmar_compiler::{
    Configuration, Diagnostics, Given, Severity, initial_values, read_configuration, read_file,
};

use crate::compiled;

pub use dagmar_compiler::{Conversion, ExportTarget, Note, convert, explain, schema};

/// A pipeline file and its parameters, as given on the command line.
#[derive(Clone, Debug, Default)]
pub struct PipelineSource {
    /// The text of a pipeline that has no file.
    pub text: Option<String>,
    pub file: PathBuf,
    /// `--params`.
    pub parameters_file: Option<PathBuf>,
    /// Values of `-p`.
    pub arguments: Vec<String>,
    /// Parameters from a program, which keep their types.
    pub values: Map<String, Json>,
    /// Names and values of the `*_PRM_*` variables.
    pub environment: Vec<(String, String)>,
    pub configuration: ConfigurationSource,
    /// Whether only the graph is needed. Parameter values are validated, but may be missing.
    pub is_for_later: bool,
    /// For a local run, the capacity of its worker.
    pub room: Option<LocalCapacity>,
    pub with_color: bool,
}

/// The configuration files of a run.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationSource {
    /// A service is taken from the first file that selects it.
    pub files: Vec<PathBuf>,
    /// The values of `$name` in them.
    pub variables: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Compiled {
    /// Name given in the pipeline, or empty.
    pub name: String,
    pub step_count: usize,
    /// The compiled graph in its canonical bytes.
    pub graph: Bytes,
    /// Merged and checked parameters, sorted by name.
    pub parameters: Vec<(Arc<str>, Value)>,
    pub warnings: Findings,
    pub schedule: Option<Schedule>,
    /// The services that the configuration selects.
    pub context: RunContext,
    /// Digest of the pipeline file, so that `resume` can detect changes.
    pub source_digest: Digest,
    /// Whether nested steps store or fetch artifacts.
    pub has_nested_artifacts: bool,
    /// Digests of the files that the pipeline nests.
    pub nested: BTreeMap<String, Digest>,
}

/// Errors and warnings found in a pipeline and its parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    pub all: Vec<Finding>,
    /// All findings as text: source excerpts, markers and a summary line.
    pub rendered: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub is_error: bool,
    /// Such as `E0102`.
    pub code: String,
    pub message: String,
    /// `file:line:column`; empty if the finding belongs to no file.
    pub place: String,
    pub help: String,
}

/// Compiles and checks a pipeline and its parameters.
pub fn compile(source: &PipelineSource) -> Result<Compiled, Findings> {
    let told = |diagnostics: &Diagnostics| findings(diagnostics, source.with_color);
    // Read both files even if one is invalid, so that all errors are reported at once.
    let mut diagnostics = Diagnostics::default();
    let mut read = |path: &Path| match read_file(path) {
        Ok(text) => Some((path.display().to_string(), text)),
        Err(faults) => {
            diagnostics = std::mem::take(&mut diagnostics).and(faults);
            None
        }
    };
    let stored = source.text.is_none().then(|| compiled::read(&source.file)).flatten();
    let stored = stored.transpose().map_err(|faults| told(&faults))?;
    let text = match (&source.text, &stored) {
        (Some(text), _) => Some((source.file.display().to_string(), text.clone())),
        (None, Some(_)) => Some(Default::default()),
        (None, None) => read(&source.file),
    };
    let file = source.parameters_file.as_deref().and_then(&mut read);
    let (configuration, faults) = configure(&source.configuration);
    let (configuration, diagnostics) = (Arc::new(configuration), diagnostics.and(faults));
    let Some((name, text)) = text else { return Err(told(&diagnostics)) };
    let (compiled, source_digest) = match stored {
        Some(stored) => {
            let digest = stored.digest;
            (stored.into_compiled(), digest)
        }
        None => {
            let (room, configuration) = (source.room.clone(), configuration.clone());
            let compiled = dagmar_compiler::compile_file(&name, &text, room, configuration);
            (compiled, Digest::of(text.as_bytes()))
        }
    };
    let given = Given {
        file: file.as_ref().map(|(name, text)| (name.as_str(), text.as_str())),
        environment: &source.environment,
        arguments: &source.arguments,
        values: Some(&source.values),
        is_for_later: source.is_for_later,
    };
    // If the parameters file is unreadable, there is no way to know which values are missing.
    let are_read = source.parameters_file.is_none() || file.is_some();
    let declared = compiled.declarations.filter(|_| are_read);
    let initial = declared.map(|declared| initial_values(&declared, &given));
    let diagnostics = diagnostics.and(compiled.diagnostics);
    let (values, faults) = initial.map(|it| (it.values, it.diagnostics)).unwrap_or_default();
    let values = if source.is_for_later { Some(Vec::new()) } else { values };
    let diagnostics = diagnostics.and(faults);
    let is_sound = !diagnostics.has_errors();
    let (Some(graph), Some(parameters), true) = (compiled.graph, values, is_sound) else {
        return Err(told(&diagnostics));
    };
    Ok(Compiled {
        name: graph.name.clone(),
        step_count: graph.step_count(),
        graph: graph::encode(&graph).into(),
        parameters,
        warnings: told(&diagnostics),
        schedule: compiled.schedule,
        context: configuration.run_context(),
        source_digest,
        nested: compiled.nested,
        has_nested_artifacts: !graph.composites.is_empty()
            && graph.tasks.iter().any(|task| !task.catalog.is_empty()),
    })
}

/// The external engine that a configuration selects, with the store that the steps share.
pub fn elsewhere(source: &ConfigurationSource) -> Option<(ExportTarget, Option<String>)> {
    // Its errors were already reported when the pipeline was compiled.
    let (configuration, _) = configure(source);
    let store = configuration.shared_store().map(str::to_owned);
    configuration.elsewhere().map(|engine| (engine.clone(), store))
}

/// The store that a configuration names for all steps of a run.
pub fn shared_store(source: &ConfigurationSource) -> Option<String> {
    configure(source).0.shared_store().map(str::to_owned)
}

/// Returns the services that configuration files select: the name of each, and what it does.
pub fn services(
    source: &ConfigurationSource,
    with_color: bool,
) -> Result<Vec<(&'static str, String)>, Findings> {
    let (configuration, diagnostics) = configure(source);
    match diagnostics.has_errors() {
        true => Err(findings(&diagnostics, with_color)),
        false => Ok(configuration.explain()),
    }
}

fn configure(source: &ConfigurationSource) -> (Configuration, Diagnostics) {
    let (mut texts, mut diagnostics) = (Vec::new(), Diagnostics::default());
    for path in &source.files {
        match read_file(path) {
            Ok(text) => texts.push((path.display().to_string(), text)),
            Err(faults) => diagnostics = diagnostics.and(faults),
        }
    }
    let (configuration, faults) = read_configuration(&texts, &source.variables);
    (configuration, diagnostics.and(faults))
}

fn findings(diagnostics: &Diagnostics, with_color: bool) -> Findings {
    let all = diagnostics.iter().map(|found| Finding {
        is_error: found.severity == Severity::Error,
        code: found.code.to_string(),
        message: found.message.clone(),
        place: found.place.as_ref().map_or_else(String::new, |place| {
            format!("{}:{}:{}", place.file, place.line, place.column)
        }),
        help: found.help.clone().unwrap_or_default(),
    });
    Findings { all: all.collect(), rendered: diagnostics.render(with_color) }
}
