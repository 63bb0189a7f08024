//! Compiles a pipeline together with its parameters and its configuration files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_common::context::RunContext;
use dagmar_common::graph::{self, CacheDefaults, CompositeMode, Graph, LocalCapacity};
use dagmar_common::ids::Digest;
use dagmar_common::parameter;
use dagmar_common::schedule::Schedule;
use dagmar_common::value::Value;
use serde_json::{Map, Value as Json};

use crate::{
    Configuration, Diagnostics, ParameterSources, compile_file_with, graph_file, initial_values,
    read_configuration, read_file,
};

/// A pipeline, with every source of its parameters and its configuration.
#[derive(Clone, Debug, Default)]
pub struct PipelineSource {
    /// A YAML file or a compiled graph. With `text`, only a name for messages.
    pub file: PathBuf,
    /// The text of an inline pipeline, which has no file.
    pub text: Option<String>,
    pub parameters_file: Option<PathBuf>,
    /// Parameters as `name=value`.
    pub arguments: Vec<String>,
    /// Parameters from a program, which keep their types.
    pub values: Map<String, Json>,
    /// Names and values of the `*_PRM_*` variables.
    pub environment: Vec<(String, String)>,
    /// [`RunContext::data_paths`] of the run from which parameters are inherited.
    pub data_paths: BTreeMap<String, String>,
    pub configuration: ConfigurationSource,
    /// Whether only the graph is needed. Parameter values are validated, but may be missing.
    pub is_graph_only: bool,
    /// `run --trace`: whether `trace` is on unless the pipeline or a step turns it off.
    pub is_traced: bool,
}

/// The configuration files of a run.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationSource {
    /// A service is taken from the first file that selects it.
    pub files: Vec<PathBuf>,
    /// The values of `$name` in them.
    pub variables: BTreeMap<String, String>,
}

/// A valid pipeline with valid parameters.
#[derive(Clone, Debug)]
pub struct CompiledPipeline {
    /// The canonical encoding of the graph.
    pub graph: Bytes,
    pub step_count: usize,
    /// Sorted by name.
    pub parameters: Vec<(Arc<str>, Value)>,
    pub warnings: Diagnostics,
    pub schedule: Option<Schedule>,
    pub configuration: Arc<Configuration>,
    /// The files that were compiled, and the services that the configuration selects.
    pub context: RunContext,
    /// Whether the pipeline was given as text instead of a file.
    pub is_inline: bool,
    /// Whether nested steps store or fetch artifacts.
    pub has_nested_artifacts: bool,
}

impl PipelineSource {
    /// Compiles the pipeline and merges its parameters. Reports the errors of all files at once.
    pub fn compile(&self) -> Result<CompiledPipeline, Diagnostics> {
        self.compile_for(None)
    }

    /// Like [`Self::compile`], and warns about steps that exceed the capacity of the only worker.
    pub fn compile_for(
        &self,
        capacity: Option<LocalCapacity>,
    ) -> Result<CompiledPipeline, Diagnostics> {
        let mut diagnostics = Diagnostics::default();
        let precompiled = self.text.is_none().then(|| graph_file::read(&self.file)).flatten();
        let precompiled = precompiled.transpose()?;
        let text = match (&self.text, &precompiled) {
            (None, None) => read_or_report(&self.file, &mut diagnostics),
            (text, _) => Some((file_name(Some(&self.file)), text.clone().unwrap_or_default())),
        };
        let parameters_file =
            self.parameters_file.as_deref().and_then(|path| read_or_report(path, &mut diagnostics));
        let (configuration, found) = self.configuration.read();
        let (configuration, diagnostics) = (Arc::new(configuration), diagnostics.merge(found));
        let Some((name, text)) = text else { return Err(diagnostics) };
        let (digest, compiled) = match precompiled {
            Some(file) => {
                let (digest, mut compiled) = (file.digest, file.into_compiled());
                compiled.graph.iter_mut().filter(|_| self.is_traced).for_each(trace_all_tasks);
                (digest, compiled)
            }
            None => {
                let defaults = CacheDefaults { cache: None, trace: self.is_traced };
                let compiled =
                    compile_file_with(&name, &text, capacity, configuration.clone(), defaults);
                (Digest::of(text.as_bytes()), compiled)
            }
        };

        let sources = ParameterSources {
            file: parameters_file.as_ref().map(|(name, text)| (name.as_str(), text.as_str())),
            environment: &self.environment,
            arguments: &self.arguments,
            values: Some(&self.values),
            allows_missing: self.is_graph_only,
        };
        // If the parameters file is unreadable, there is no way to know which values are missing.
        let has_all_values = self.parameters_file.is_none() || parameters_file.is_some();
        let declarations = compiled.declarations.filter(|_| has_all_values);
        let initial = declarations.map(|declarations| initial_values(&declarations, &sources));
        let (values, found) = initial.map(|it| (it.values, it.diagnostics)).unwrap_or_default();
        let values = if self.is_graph_only { Some(Vec::new()) } else { values };
        let diagnostics = diagnostics.merge(compiled.diagnostics).merge(found);
        let graph = compiled.graph.filter(|_| !diagnostics.has_errors());
        let (Some(graph), Some(parameters)) = (graph, values) else { return Err(diagnostics) };

        let context = RunContext {
            pipeline_name: graph.name.clone(),
            pipeline_file: name,
            pipeline_digest: self.text.is_none().then_some(digest),
            nested_files: compiled.nested_files.into_iter().collect(),
            parameters_file: file_name(self.parameters_file.as_deref()),
            configuration_file: file_name(self.configuration.files.first().map(PathBuf::as_path)),
            explicit_parameters: self.explicit_parameters().into_iter().map(Into::into).collect(),
            data_paths: self.data_paths.clone(),
            is_traced: self.is_traced,
            ..configuration.run_context()
        };
        Ok(CompiledPipeline {
            graph: graph::encode(&graph).into(),
            step_count: graph.step_count(),
            parameters,
            warnings: diagnostics,
            schedule: compiled.schedule,
            configuration,
            context,
            is_inline: self.text.is_some(),
            has_nested_artifacts: !graph.composites.is_empty()
                && graph.tasks.iter().any(|task| !task.catalog.is_empty()),
        })
    }

    /// The parameters whose values come neither from a default nor from a file.
    fn explicit_parameters(&self) -> BTreeSet<&str> {
        let arguments = self.arguments.iter().filter_map(|it| it.split_once('='));
        let arguments = arguments.map(|(name, _)| name.trim_end_matches(':'));
        let variables = self.environment.iter().filter_map(|(variable, _)| {
            parameter::PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))
        });
        arguments.chain(variables).chain(self.values.keys().map(String::as_str)).collect()
    }
}

impl ConfigurationSource {
    /// Reads the files. After an error, the configuration has only the valid services.
    pub fn read(&self) -> (Configuration, Diagnostics) {
        let mut diagnostics = Diagnostics::default();
        let files = self.files.iter().filter_map(|path| read_or_report(path, &mut diagnostics));
        let (configuration, found) = read_configuration(&Vec::from_iter(files), &self.variables);
        (configuration, diagnostics.merge(found))
    }
}

/// A compiled graph no longer shows which steps have opted out of tracing.
fn trace_all_tasks(graph: &mut Graph) {
    graph.tasks.iter_mut().for_each(|task| task.trace = true);
    for composite in &mut graph.composites {
        if let CompositeMode::Dynamic { cache_defaults, .. } = &mut composite.mode {
            cache_defaults.trace = true;
        }
    }
}

/// Returns the name and the text of a file, or adds the reason why it cannot be read.
fn read_or_report(path: &Path, diagnostics: &mut Diagnostics) -> Option<(String, String)> {
    let text =
        read_file(path).map_err(|found| *diagnostics = std::mem::take(diagnostics).merge(found));
    Some((file_name(Some(path)), text.ok()?))
}

fn file_name(path: Option<&Path>) -> String {
    path.map(|path| path.display().to_string()).unwrap_or_default()
}
