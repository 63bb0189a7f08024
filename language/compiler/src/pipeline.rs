//! Compiles a pipeline together with its parameters and its configuration files.
//!
//! This is the entry point for clients. They describe the user's input in a [`PipelineSource`], and
//! get a [`CompiledPipeline`] with the encoded graph, the parameter values and the context that the
//! run records.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{PythonPipeline, RunContext};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{
    self, CacheDefaults, CompositeMode, Function, Graph, LocalCapacity, PYTHON_PATH_VARIABLE,
    PassEnvError, PassedVariables, SCHEDULED_TIME_PARAMETER, TaskCommand,
};
use dagmar_types::ids::Digest;
use dagmar_types::partition::Partitioning;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;
use dagmar_types::{logical_time, parameter};
use serde_json::{Map, Value as Json};

use crate::graph_file::GraphFile;
use crate::parameters::given_values;
use crate::{
    Compilation, Configuration, DiagnosticCode, Diagnostics, GivenData, GivenValue,
    ParameterSources, SourceProject, compile_file_with, graph_file, initial_values,
    read_configuration, read_file,
};

/// A pipeline, with every source of its parameters and its configuration.
#[derive(Clone, Debug, Default)]
pub struct PipelineSource {
    /// A YAML file, a compiled graph or a Python program. If `text` is set, that is compiled instead.
    pub file: PathBuf,
    /// The text of an inline pipeline, which has no file.
    pub text: Option<String>,
    /// Present if `file` is a Python program. `text` is then its document, once it is loaded.
    pub python: Option<PythonPipeline>,
    /// Whether `python` names a task, which the loader has wrapped in a pipeline.
    pub is_single_task: bool,
    pub parameters_file: Option<PathBuf>,
    /// Parameters as `name=value`.
    pub arguments: Vec<String>,
    /// Parameters from a program, which keep their types.
    pub values: Map<String, Json>,
    /// Names and values of the `*_PRM_*` variables.
    pub environment: Vec<(String, String)>,
    /// Reads the variables of `pass_env`. None: a compiled graph keeps its values, and any other
    /// pipeline gets none.
    pub read_variable: Option<fn(&str) -> Option<OsString>>,
    /// The values that an earlier run had for those variables that are not set now.
    pub recorded_variables: SortedMap<String, String>,
    /// See [`ParameterSources::inherited`].
    pub inherited: Vec<(Arc<str>, Value)>,
    /// See [`ParameterSources::converted`].
    pub converted: Map<String, Json>,
    /// See [`ParameterSources::rejects_undeclared`].
    pub rejects_undeclared: bool,
    /// [`RunContext::data_paths`] of the run from which parameters are inherited.
    pub data_paths: SortedMap<String, String>,
    pub configuration: ConfigurationSource,
    pub project: SourceProject,
    /// Whether only the graph is needed. Parameter values are validated, but may be missing.
    pub is_graph_only: bool,
    /// Whether the result is stored for later runs, which supply missing values and their own
    /// logical time.
    pub is_template: bool,
    /// See [`RunContext::scheduled_time`].
    pub scheduled_time: Option<WallTime>,
    /// `run --trace`: whether `trace` is on unless the pipeline or a step turns it off.
    pub is_traced: bool,
}

/// The configuration files of a run.
#[derive(Clone, Debug, Default)]
pub struct ConfigurationSource {
    /// A service is taken from the first file that selects it.
    pub files: Vec<PathBuf>,
    /// The values of `$name` in them.
    pub variables: SortedMap<String, String>,
}

/// A valid pipeline with valid parameters.
#[derive(Clone, Debug)]
pub struct CompiledPipeline {
    /// The canonical encoding of the graph.
    pub graph: Bytes,
    pub step_count: usize,
    /// Sorted by name.
    pub parameters: Vec<(Arc<str>, Value)>,
    /// The variables that the steps list in `pass_env`; None if no step has that key.
    pub passed: Option<PassedVariables>,
    /// The data that the parameters name, until it is stored.
    pub given_data: Vec<GivenData>,
    pub warnings: Diagnostics,
    /// If no partition was given, a line that tells the user which one the run is for.
    pub partition_notice: Option<String>,
    pub configuration: Arc<Configuration>,
    /// The files that were compiled, and the services that the configuration selects.
    pub context: RunContext,
    /// Whether the pipeline was given as text instead of a file.
    pub is_inline: bool,
    /// Whether nested steps store or fetch artifacts.
    pub has_nested_artifacts: bool,
}

/// The contents of the files of a [`PipelineSource`].
struct InputFiles {
    pipeline: PipelineContent,
    /// The name and the text of the parameters file, if there is one and it is readable.
    parameters_file: Option<(String, String)>,
    configuration: Arc<Configuration>,
    diagnostics: Diagnostics,
}

enum PipelineContent {
    Text(String),
    Precompiled(Box<GraphFile>),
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
        let files = self.read_files()?;
        let (digest, compiled) = self.compile_graph(files.pipeline, &files.configuration, capacity);

        let sources = self.parameter_sources(files.parameters_file.as_ref());
        // If the parameters file is unreadable, there is no way to know which values are missing.
        let has_all_values = self.parameters_file.is_none() || files.parameters_file.is_some();
        let mut diagnostics = files.diagnostics.merge(compiled.diagnostics);
        let mut values = None;
        if has_all_values && let Some(declarations) = &compiled.declarations {
            let initial = initial_values(declarations, &sources);
            values = initial.values;
            diagnostics = diagnostics.merge(initial.diagnostics);
        }
        if self.is_graph_only {
            values = Some(Vec::new());
        }

        if diagnostics.has_errors() {
            return Err(diagnostics);
        }
        let (Some(mut graph), Some(mut parameters)) = (compiled.graph, values) else {
            return Err(diagnostics);
        };
        // The input is valid. Bind what is specific to this run: variables, paths and logical time.
        if let Err(error) = self.bind_variables(&mut graph) {
            let found = Diagnostics::file_error(DiagnosticCode::Variable, error.to_string(), None);
            return Err(found.merge(diagnostics));
        }

        let given_data = GivenData::find_all(&graph.parameters, &parameters);
        let mut context = self.run_context(&graph, digest, &files.configuration);
        for (file, digest) in compiled.nested_files {
            let name = self.project.recorded_name(Path::new(&file));
            context.nested_files.insert(name, digest);
        }
        graph.rebase_tasks(&context.base_dir);
        graph.rebase_secret_files(&context.base_dir);

        let partition_notice = match self.bind_logical_time(&graph, &mut parameters, &mut context) {
            Ok(notice) => notice,
            Err(Error { message, help, .. }) => {
                let help = help.into_iter().next();
                let found = Diagnostics::file_error(DiagnosticCode::Partition, message, help);
                return Err(found.merge(diagnostics));
            }
        };

        Ok(CompiledPipeline {
            graph: graph::encode(&graph).into(),
            step_count: graph.step_count(),
            parameters,
            passed: graph.passed_variables(),
            given_data,
            warnings: diagnostics,
            partition_notice,
            configuration: files.configuration,
            context,
            is_inline: self.text.is_some(),
            has_nested_artifacts: !graph.composites.is_empty()
                && graph.tasks.iter().any(|task| !task.catalog.is_empty()),
        })
    }

    fn bind_variables(&self, graph: &mut Graph) -> Result<(), PassEnvError> {
        let Some(read) = self.read_variable else {
            return Ok(());
        };
        let recorded = &self.recorded_variables;
        graph
            .bind_passed_variables(|name| read(name).or_else(|| recorded.get(name).map(Into::into)))
    }

    /// Fails only if the pipeline itself cannot be read.
    fn read_files(&self) -> Result<InputFiles, Diagnostics> {
        let mut diagnostics = Diagnostics::default();
        let pipeline = if let Some(text) = &self.text {
            Some(PipelineContent::Text(text.clone()))
        } else if let Some(file) = graph_file::read(&self.file) {
            Some(PipelineContent::Precompiled(Box::new(file?)))
        } else {
            read_or_report(&self.file, &mut diagnostics)
                .map(|(_, text)| PipelineContent::Text(text))
        };
        let parameters_file = self
            .parameters_file
            .as_deref()
            .and_then(|path| read_or_report(path, &mut diagnostics));
        let (configuration, found) = self.configuration.read();
        let diagnostics = diagnostics.merge(found);

        let Some(pipeline) = pipeline else {
            return Err(diagnostics);
        };
        Ok(InputFiles {
            pipeline,
            parameters_file,
            configuration: Arc::new(configuration),
            diagnostics,
        })
    }

    /// Compiles the text, or takes the precompiled graph. Also returns the digest of either.
    fn compile_graph(
        &self,
        pipeline: PipelineContent,
        configuration: &Arc<Configuration>,
        capacity: Option<LocalCapacity>,
    ) -> (Digest, Compilation) {
        let text = match pipeline {
            PipelineContent::Text(text) => text,
            PipelineContent::Precompiled(file) => {
                let digest = file.digest;
                let mut compiled = file.into_compiled();
                if self.is_traced
                    && let Some(graph) = &mut compiled.graph
                {
                    trace_all_tasks(graph);
                }
                return (digest, compiled);
            }
        };

        let defaults = CacheDefaults {
            cache: None,
            trace: self.is_traced,
        };
        let compiled = compile_file_with(
            &self.file.display().to_string(),
            &text,
            capacity,
            configuration.clone(),
            defaults,
            &self.project,
        );
        (Digest::of(text.as_bytes()), compiled)
    }

    /// Whether the file is a graph from `dagmar compile`.
    pub fn is_precompiled(&self) -> bool {
        self.text.is_none() && graph_file::read(&self.file).is_some()
    }

    /// The name of the pipeline's file in the record of a run.
    pub fn recorded_file(&self) -> String {
        // The name of an inline pipeline need not be a path.
        if self.text.is_some() && !self.file.is_file() {
            return self.file.display().to_string();
        }
        self.project.recorded_name(&self.file)
    }

    fn recorded_name(&self, path: Option<&PathBuf>) -> String {
        path.map(|path| self.project.recorded_name(path))
            .unwrap_or_default()
    }

    fn run_context(
        &self,
        graph: &Graph,
        digest: Digest,
        configuration: &Configuration,
    ) -> RunContext {
        RunContext {
            base_dir: self.project.defaults.base_dir.clone(),
            pipeline_name: graph.name.clone(),
            pipeline_file: self.recorded_file(),
            pipeline_digest: self.file_digest(digest),
            python_pipeline: self
                .python
                .as_ref()
                .map(|python| with_imports(python, Path::new(&self.recorded_file()), graph)),
            parameters_file: self.recorded_name(self.parameters_file.as_ref()),
            configuration_file: self.recorded_name(self.configuration.files.first()),
            explicit_parameters: self.explicit_parameters(graph).into_iter().collect(),
            data_paths: self.data_paths.clone().into(),
            is_traced: self.is_traced,
            ..configuration.run_context()
        }
    }

    /// The digest of the file that the user wrote; None for an inline pipeline.
    fn file_digest(&self, compiled_digest: Digest) -> Option<Digest> {
        if self.python.is_some() {
            // What was compiled is the document that the program generated, not the program.
            let program = std::fs::read(&self.file).ok()?;
            return Some(Digest::of(&program));
        }
        self.text.is_none().then_some(compiled_digest)
    }

    /// Fixes the partition and the scheduled time, and returns the notice about a default partition.
    fn bind_logical_time(
        &self,
        graph: &Graph,
        parameters: &mut Vec<(Arc<str>, Value)>,
        context: &mut RunContext,
    ) -> Result<Option<String>, Error> {
        if self.is_graph_only {
            return Ok(None);
        }
        let partitioning = graph.settings.partition.as_ref();
        if let Some(partitioning) = partitioning {
            self.check_partition_values(partitioning, parameters)?;
        }
        if self.is_template {
            return Ok(None);
        }

        // Only a caller that starts no run, such as an export, gets this far without the key.
        if let Some(name) = graph.settings.key_parameter()
            && !has_value(parameters, name)
        {
            return Ok(None);
        }

        // Find out now whether the user chose a partition, because `bind` adds the default one.
        let defaulted =
            partitioning.filter(|partitioning| !has_value(parameters, &partitioning.name));
        // In `bind`, a time in the context would override the user's argument.
        context.scheduled_time = if self.has_argument(SCHEDULED_TIME_PARAMETER) {
            None
        } else {
            self.scheduled_time
        };
        logical_time::bind(graph, parameters, context, jiff::Timestamp::now().into())?;

        let (Some(partitioning), Some(partition)) = (defaulted, &context.partition) else {
            return Ok(None);
        };
        let name = &partitioning.name;
        let label = &partition.key;
        let period = partitioning.period.noun();
        Ok(Some(format!(
            "running for {name}={label}, the last complete {period}"
        )))
    }

    /// Rejects values for those parameters of a partition that the user may not set.
    fn check_partition_values(
        &self,
        partitioning: &Partitioning,
        parameters: &[(Arc<str>, Value)],
    ) -> Result<(), Error> {
        if self.is_template
            && let Some((name, _)) = parameters
                .iter()
                .find(|(name, _)| partitioning.determines(name))
        {
            let message = format!("{name} cannot be set here: each run has its own partition");
            let help = "remove the value, and choose the partition with `-p` of `dagmar run`";
            return Err(Error::new(Code::Usage, message).with_help(help));
        }
        Ok(())
    }

    fn has_argument(&self, name: &str) -> bool {
        self.arguments
            .iter()
            .filter_map(|argument| argument.split_once('='))
            .any(|(given, _)| given == name)
    }

    /// The values from the parameters file, the environment and the arguments, for a program that
    /// converts them itself.
    pub fn given_values(&self) -> SortedMap<String, GivenValue> {
        let read = |path| read_or_report(path, &mut Diagnostics::default());
        let file = self.parameters_file.as_deref().and_then(read);
        given_values(&self.parameter_sources(file.as_ref()))
    }

    /// The same values as `-p` would spell them, for a pipeline whose declarations only the
    /// coordinator has. Fails if a source is malformed.
    pub fn given_texts(&self) -> Result<SortedMap<String, String>, Diagnostics> {
        let file = self
            .parameters_file
            .as_deref()
            .map(|path| read_file(path).map(|text| (path.display().to_string(), text)))
            .transpose()?;
        let sources = self.parameter_sources(file.as_ref());
        let diagnostics = initial_values(&Default::default(), &sources).diagnostics;
        if diagnostics.has_errors() {
            return Err(diagnostics);
        }

        let text = |given: GivenValue| given.text.unwrap_or_else(|| given.inferred.unquoted());
        Ok(given_values(&sources)
            .into_iter()
            .map(|(name, given)| (name, text(given)))
            .collect())
    }

    fn parameter_sources<'a>(&'a self, file: Option<&'a (String, String)>) -> ParameterSources<'a> {
        ParameterSources {
            file: file.map(|(name, text)| (name.as_str(), text.as_str())),
            environment: &self.environment,
            inherited: &self.inherited,
            arguments: &self.arguments,
            converted: Some(&self.converted),
            rejects_undeclared: self.rejects_undeclared,
            values: Some(&self.values),
            is_unattended: self.is_template,
            allows_missing: self.is_graph_only || self.is_template,
        }
    }

    /// The parameters whose values come neither from a default nor from a file.
    fn explicit_parameters(&self, graph: &Graph) -> SortedSet<String> {
        let arguments = self
            .arguments
            .iter()
            .filter_map(|argument| argument.split_once('='))
            .map(|(name, _)| name.trim_end_matches(':'));
        let is_declared = |name: &str| graph.parameters.iter().any(|known| known.name == name);
        let variables = self.environment.iter().filter_map(|(variable, _)| {
            parameter::PREFIXES
                .iter()
                .find_map(|prefix| parameter::name_after_prefix(prefix, variable, is_declared))
        });
        let inherited = self.inherited.iter().map(|(name, _)| &**name);
        let values = self.values.keys().map(String::as_str);
        arguments
            .chain(inherited)
            .chain(values)
            .map(str::to_owned)
            .chain(variables)
            .collect()
    }
}

impl ConfigurationSource {
    /// Reads the files. After an error, the configuration has only the valid services.
    pub fn read(&self) -> (Configuration, Diagnostics) {
        let mut diagnostics = Diagnostics::default();
        let files = self
            .files
            .iter()
            .filter_map(|path| read_or_report(path, &mut diagnostics));
        let (configuration, found) = read_configuration(&Vec::from_iter(files), &self.variables);
        (configuration, diagnostics.merge(found))
    }
}

fn has_value(parameters: &[(Arc<str>, Value)], name: &str) -> bool {
    parameters.iter().any(|(other, _)| &**other == name)
}

/// Adds the module name and the search path with which the tasks import the program in `file`. Both
/// are part of the tasks' definitions, so a retry must reuse them, or all tasks would look changed.
fn with_imports(pipeline: &PythonPipeline, file: &Path, graph: &Graph) -> PythonPipeline {
    PythonPipeline {
        name: pipeline.name.clone(),
        module: module_name_of(file, graph).unwrap_or_default().to_owned(),
        search_path: Some(python_search_path(graph).unwrap_or_default().to_owned()),
    }
}

/// The name under which tasks import `file`, such as `flows.train` for `src/flows/train.py`.
fn module_name_of<'g>(file: &Path, graph: &'g Graph) -> Option<&'g str> {
    let stem = file.with_extension("");
    for task in &graph.tasks {
        if let Function::Process(TaskCommand::Python(function)) = &task.function
            && let Some((module, _)) = function.path.split_once(':')
            && stem.ends_with(module.replace('.', "/"))
        {
            return Some(module);
        }
    }
    None
}

/// The first search path that is set by a task without a working directory of its own.
fn python_search_path(graph: &Graph) -> Option<&str> {
    graph
        .tasks
        .iter()
        .filter(|task| task.environment.working_dir.is_none())
        .flat_map(|task| &task.environment.env)
        .find(|(name, _)| name == PYTHON_PATH_VARIABLE)
        .map(|(_, dirs)| dirs.as_str())
}

/// Traces every task, because a compiled graph no longer shows which steps have opted out.
fn trace_all_tasks(graph: &mut Graph) {
    for task in graph.tasks.iter_mut() {
        task.trace = true;
    }
    for composite in &mut graph.composites {
        if let CompositeMode::Dynamic { defaults, .. } = &mut composite.mode {
            defaults.caching.trace = true;
        }
    }
}

/// Returns the name and the text of a file, or adds the reason why it cannot be read.
fn read_or_report(path: &Path, diagnostics: &mut Diagnostics) -> Option<(String, String)> {
    match read_file(path) {
        Ok(text) => Some((path.display().to_string(), text)),
        Err(found) => {
            *diagnostics = std::mem::take(diagnostics).merge(found);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_explicit_under_the_name_of_the_parameter_that_it_sets() {
        let text = "parameters: {x: 1, Y: 1, z: 1}\nsteps:\n  a: {command: echo}\n";
        let source = PipelineSource {
            text: Some(text.to_owned()),
            environment: vec![
                ("MAGNUS_PRM_X".into(), "2".into()),
                ("MAGNUS_PRM_Y".into(), "2".into()),
            ],
            ..PipelineSource::default()
        };
        let compiled = source.compile().unwrap();
        assert_eq!(compiled.context.explicit_parameters, ["Y", "x"]);
    }
}
