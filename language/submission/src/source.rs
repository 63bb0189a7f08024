//! Collects what a pipeline is compiled with: from the caller, the environment, the project's
//! default files, and earlier runs.
//!
//! The result is a `PipelineSource` for the compiler. The `*_like` methods fill in what the caller
//! has left open from an earlier run. They take file names only from the caller's own record; see
//! `record_trust`.

use std::path::{Path, PathBuf};

use dagmar_compiler::{ConfigurationSource, PipelineSource, SourceProject};
use dagmar_run_log::RunRecord;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::PythonPipeline;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{ProjectDefaults, PythonFunction};
use dagmar_types::parameter::{self, PREFIXES, name_after_prefix};
use dagmar_types::project_path;
use dagmar_types::value::Value;
use serde_json::Value as Json;

use crate::{Origin, OwnRecord, ProjectDir, SubmissionBuilder};

/// Prefixes of the environment variables for settings, highest precedence first.
const SETTING_PREFIXES: [&str; 3] = ["DAGMAR_", "RUNNABLE_", "MAGNUS_"];

/// The pipeline files that need not be named, in order of precedence.
pub const DEFAULT_PIPELINE_FILES: [&str; 3] = ["pipeline.yaml", "pipeline.yml", "pipeline.py"];

/// Files that runnable and Magnus read by default. The second only selects services that no other
/// file has selected.
const DEFAULT_CONFIGURATION_FILES: [&str; 2] = ["runnable-config.yaml", "magnus-config.yaml"];

/// A pipeline in a file or a program, or an inline pipeline with a name that stands for its file.
#[derive(Clone, Debug)]
pub struct PipelineFile {
    path: PathBuf,
    text: Option<String>,
    python: Option<PythonPipeline>,
}

impl PipelineFile {
    /// A YAML file or a compiled graph.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        PipelineFile {
            path: path.into(),
            text: None,
            python: None,
        }
    }

    pub fn inline(name: impl Into<PathBuf>, text: String) -> Self {
        PipelineFile {
            text: Some(text),
            ..PipelineFile::at(name)
        }
    }

    /// Parses `flow.py` or `flow.py:train`; None for any other argument.
    pub fn python(argument: &Path) -> Option<Self> {
        let argument = argument.to_str()?;
        let named = argument
            .rsplit_once(':')
            .filter(|(path, _)| path.ends_with(".py"));
        let (path, name) = named.unwrap_or((argument, ""));
        path.ends_with(".py")
            .then(|| PipelineFile::in_program(Path::new(path), name))
    }

    /// The pipeline of this name in a Python program, or its main one if the name is empty.
    pub(crate) fn in_program(path: &Path, name: &str) -> Self {
        let python = Some(PythonPipeline {
            name: name.to_owned(),
            ..PythonPipeline::default()
        });
        PipelineFile {
            python,
            ..PipelineFile::at(path)
        }
    }

    /// Parses `package.flow:train`, if the current directory or its `src` has that module.
    pub fn python_module(argument: &Path) -> Option<Self> {
        let text = argument.to_str()?;
        let (module, name) = text.split_once(':')?;
        if !PythonFunction::is_path(text) || argument.exists() {
            return None;
        }

        // As for an import, a package comes before a module of the same name.
        let stem = module.replace('.', "/");
        let path = ["", "src/"]
            .into_iter()
            .flat_map(|dir| {
                [
                    format!("{dir}{stem}/__init__.py"),
                    format!("{dir}{stem}.py"),
                ]
            })
            .find(|path| Path::new(path).is_file())?;
        let python = Some(PythonPipeline {
            name: name.to_owned(),
            module: module.to_owned(),
            ..PythonPipeline::default()
        });
        Some(PipelineFile {
            python,
            ..PipelineFile::at(path)
        })
    }

    /// The file that a run was compiled from, if the project has it.
    ///
    /// Somebody else's record is not trusted to choose a file. It is followed only if it names the
    /// default pipeline file, and not if that is a Python program, which loading would execute.
    pub(crate) fn of_run(
        project: &ProjectDir,
        record: &RunRecord,
        origin: &Origin<'_>,
    ) -> Option<Self> {
        if let Some(own) = origin.own() {
            return PipelineFile::of_own_run(project, own);
        }

        let default = DEFAULT_PIPELINE_FILES
            .into_iter()
            .find(|name| project.working_dir().join(name).is_file())?;
        let file = PipelineFile::at(default);
        let is_program = PipelineFile::python(file.path()).is_some();
        (!is_program && file.is_named_by(project, record)).then_some(file)
    }

    pub(crate) fn of_own_run(project: &ProjectDir, run: OwnRecord<'_>) -> Option<Self> {
        let context = run.context();
        let exists = context.pipeline_digest.is_some()
            && project.root().join(&context.pipeline_file).is_file();
        let python = context.python_pipeline.clone();
        exists.then(|| PipelineFile {
            python,
            ..PipelineFile::at(project.path_to(&context.pipeline_file))
        })
    }

    /// Whether a run was compiled from a file of this name.
    pub(crate) fn is_named_by(&self, project: &ProjectDir, record: &RunRecord) -> bool {
        self.has_path(project, &record.context.pipeline_file)
    }

    fn has_path(&self, project: &ProjectDir, recorded: &str) -> bool {
        let path = self.path.strip_prefix(".").unwrap_or(&self.path);
        path == project.path_to(recorded.trim_start_matches("./"))
    }

    /// If this is the Python program that `run` was compiled from, selects the same pipeline in it
    /// as that run did, unless the user has named another one.
    fn with_recorded_selection(mut self, project: &ProjectDir, run: OwnRecord<'_>) -> Self {
        let context = run.context();
        if self.has_path(project, &context.pipeline_file)
            && let (Some(selected), Some(recorded)) = (&mut self.python, &context.python_pipeline)
            && (selected.name.is_empty() || selected.name == recorded.name)
        {
            selected.clone_from(recorded);
        }
        self
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// What the caller has set explicitly. It takes precedence over the environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Each as `name=value`.
    pub parameters: Vec<String>,
    pub parameters_file: Option<PathBuf>,
    pub configuration_file: Option<PathBuf>,
}

/// A pipeline with the parameters and the configuration from `overrides` and the environment.
pub fn pipeline(project: &ProjectDir, file: PipelineFile, overrides: Overrides) -> PipelineSource {
    pipeline_in(project, project.subdirectory(), file, overrides)
}

/// Like [`pipeline`], as if it were submitted from `base_dir`.
fn pipeline_in(
    project: &ProjectDir,
    base_dir: &str,
    file: PipelineFile,
    overrides: Overrides,
) -> PipelineSource {
    PipelineSource {
        project: SourceProject {
            root: project.root().to_owned(),
            subdirectory: project.subdirectory().to_owned(),
            defaults: ProjectDefaults {
                base_dir: base_dir.to_owned(),
                packages_file: None,
            },
        },
        file: file.path,
        text: file.text,
        python: file.python,
        parameters_file: overrides
            .parameters_file
            .or_else(|| setting("PARAMETERS_FILE").map(PathBuf::from)),
        arguments: overrides.parameters,
        environment: environment(),
        read_variable: Some(|name| std::env::var_os(name)),
        configuration: configuration_in(project, base_dir, overrides.configuration_file.as_deref()),
        ..PipelineSource::default()
    }
}

impl SubmissionBuilder<'_> {
    /// The current version of the pipeline file and the configuration that an earlier run named.
    pub fn pipeline_of_run(
        &self,
        record: &RunRecord,
        overrides: Overrides,
    ) -> Result<PipelineSource, Error> {
        let run = &record.run_id;
        let origin = self.origin(record)?;
        if let Some(file) = PipelineFile::of_run(self.project, record, &origin) {
            return self.pipeline_like(record, &origin, file, overrides);
        }

        let error = match origin {
            Origin::Own(_) => Error::new(
                Code::NoPipelineFile,
                format!("the pipeline file of {run} was not found in this directory"),
            ),
            Origin::Foreign(reason) => Error::new(
                Code::Usage,
                format!("{run} {reason}, so you must name its pipeline"),
            )
            .with_detail(format!("its record names {}", record.context.pipeline_file)),
        };

        Err(error
            .with_help(format!("dagmar run FILE --from {run}"))
            .with_help(format!("dagmar reproduce {run} --with-changes --file FILE"))
            .with_help(format!(
                "dagmar reproduce {run}    runs its recorded pipeline"
            )))
    }

    /// If `file` is the program of the caller's own run, selects the same pipeline in it.
    pub fn file_like(&self, record: &RunRecord, file: PipelineFile) -> Result<PipelineFile, Error> {
        let Origin::Own(own) = self.origin(record)? else {
            return Ok(file);
        };
        let mut file = file.with_recorded_selection(self.project, own);
        if record.context.base_dir != self.project.subdirectory()
            && let Some(python) = &mut file.python
        {
            // The recorded search path is relative to the directory of the earlier run.
            python.search_path = None;
        }
        Ok(file)
    }

    /// The pipeline in `file`. If `record` is the caller's own, it supplies the configuration file,
    /// the directory and the choice of a Python pipeline, where the caller has not set them.
    ///
    /// Fails if the earlier run used a configuration file that would not be read now, and the
    /// caller names no other. The steps could otherwise succeed with other secrets or against other
    /// services.
    pub(crate) fn pipeline_like(
        &self,
        record: &RunRecord,
        origin: &Origin<'_>,
        mut file: PipelineFile,
        mut overrides: Overrides,
    ) -> Result<PipelineSource, Error> {
        let recorded = &record.context.configuration_file;
        let needs_recorded_configuration =
            overrides.configuration_file.is_none() && !recorded.is_empty();
        if let Some(own) = origin.own() {
            file = file.with_recorded_selection(self.project, own);
            if needs_recorded_configuration && own.may_read_configuration() {
                overrides.configuration_file = Some(self.project.path_to(recorded));
            }
        }

        let base_dir = self.base_dir_like(origin, &file)?;
        let source = pipeline_in(self.project, &base_dir, file, overrides);
        let reads_recorded_configuration = source
            .configuration
            .files
            .iter()
            .any(|file| *file == self.project.path_to(recorded));
        if needs_recorded_configuration
            && !reads_recorded_configuration
            && setting("CONFIGURATION_FILE").is_none()
        {
            let run = &record.run_id;
            let message = format!("{run} used a configuration that is read only if you name it");
            return Err(Error::new(Code::Usage, message)
                .with_detail(format!("its record names {recorded}"))
                .with_help("--config FILE    with that file or another one"));
        }
        Ok(source)
    }

    /// The directory from which the pipeline counts as submitted: that of the earlier run if it is
    /// the caller's own, and otherwise the current one. An inline pipeline always gets the current
    /// directory, because the program that generated it has resolved its paths from there.
    fn base_dir_like(&self, origin: &Origin<'_>, file: &PipelineFile) -> Result<String, Error> {
        let (Some(own), None) = (origin.own(), &file.text) else {
            return Ok(self.project.subdirectory().to_owned());
        };
        let base_dir = &own.context().base_dir;
        if self.project.root().join(base_dir).is_dir() {
            return Ok(base_dir.clone());
        }
        let message = format!(
            "the run was submitted from {}, which is not in this project",
            sanitize(base_dir)
        );
        Err(Error::new(Code::BadProject, message)
            .with_help("restore that directory, or start a new run with `dagmar run FILE`"))
    }

    pub(crate) fn origin<'r>(&self, record: &'r RunRecord) -> Result<Origin<'r>, Error> {
        Origin::of(self.service, self.project, record)
    }
}

/// Adds the logical time and the parameters of an earlier run. `-p` and the environment override
/// these parameters.
///
/// A parameter that the user set explicitly is inherited. Any other is inherited only if there is
/// no parameters file and `should_inherit` accepts it. Hidden parameters are constants of the
/// earlier pipeline, and are never inherited.
pub fn inherit_parameters(
    source: &mut PipelineSource,
    record: &RunRecord,
    should_inherit: impl Fn(&str, &Value) -> bool,
) {
    let is_explicit = |name: &str| {
        record
            .context
            .explicit_parameters
            .iter()
            .any(|explicit| explicit == name)
    };

    let has_file = source.parameters_file.is_some();
    // A reference is inherited in place of its value, which may belong to another partition.
    let given = record.context.with_references(&record.initial_parameters);
    let inherited = given.iter().filter(|(name, value)| {
        !parameter::is_hidden(name)
            && (is_explicit(name) || (!has_file && should_inherit(name, value)))
    });
    source.inherited = inherited.cloned().collect();
    source.scheduled_time = record.context.scheduled_time;
    source.data_paths = record.context.data_paths.clone().into();
}

/// Finds the configuration files of a run: `file` or the one that the environment names, otherwise
/// one with a default name.
pub fn configuration(project: &ProjectDir, file: Option<&Path>) -> ConfigurationSource {
    configuration_in(project, project.subdirectory(), file)
}

fn configuration_in(
    project: &ProjectDir,
    base_dir: &str,
    file: Option<&Path>,
) -> ConfigurationSource {
    let file = file
        .map(Path::to_owned)
        .or_else(|| setting("CONFIGURATION_FILE").map(Into::into));
    let [default, fallback] = DEFAULT_CONFIGURATION_FILES.map(|name| {
        let name = project_path::from_root(base_dir, name);
        let exists = project.root().join(&name).is_file();
        exists.then(|| project.path_to(&name))
    });
    let mut files: Vec<PathBuf> = file.or(default).into_iter().chain(fallback).collect();
    files.dedup();
    ConfigurationSource {
        files,
        variables: configuration_variables(),
    }
}

/// Reads an environment variable of Dagmar, runnable or Magnus.
fn setting(name: &str) -> Option<String> {
    let read = |prefix| std::env::var(format!("{prefix}{name}")).ok();
    SETTING_PREFIXES
        .into_iter()
        .filter_map(read)
        .find(|text| !text.is_empty())
}

/// The values of `$name` in configuration files: variables such as `DAGMAR_VAR_name`.
fn configuration_variables() -> SortedMap<String, String> {
    let lowest_precedence_first = SETTING_PREFIXES.iter().rev();
    let variables = lowest_precedence_first.flat_map(|prefix| {
        let prefix = format!("{prefix}VAR_");
        std::env::vars_os().filter_map(move |(name, value)| {
            let name = name.to_str()?.strip_prefix(&prefix)?.to_owned();
            Some((name, value.into_string().ok()?))
        })
    });
    variables.collect()
}

/// The environment variables that set parameters, such as `DAGMAR_PRM_name`. Leaves out those that
/// are not UTF-8, and those that only repeat a parameter of a step in which this process runs.
pub fn environment() -> Vec<(String, String)> {
    let outer = outer_parameters().unwrap_or_default();
    std::env::vars_os()
        .filter_map(|(name, text)| Some((name.into_string().ok()?, text.into_string().ok()?)))
        .filter(|(name, _)| parameter::is_variable(name))
        .filter(|(name, text)| !repeats_outer_parameter(name, text, &outer))
        .collect()
}

/// The parameters of the surrounding step, if this process runs in a step of another pipeline.
fn outer_parameters() -> Option<serde_json::Map<String, Json>> {
    let path = std::env::var_os("DAGMAR_PARAMETERS")?;
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// True if a variable only repeats a parameter of the surrounding step. Such a parameter belongs to
/// another pipeline; a variable that the step has changed is meant for this one.
fn repeats_outer_parameter(
    variable: &str,
    text: &str,
    outer: &serde_json::Map<String, Json>,
) -> bool {
    let is_known = |name: &str| outer.contains_key(name);
    let mut names = PREFIXES
        .iter()
        .filter_map(|prefix| name_after_prefix(prefix, variable, is_known));
    let value = names.next().and_then(|name| outer.get(&name));
    value.is_some_and(|value| serde_json::from_str::<Json>(text).is_ok_and(|json| json == *value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_a_step_has_not_changed_are_inherited() {
        let outer = r#"{"name": "Outer", "version": 1.10, "N": 1}"#;
        let outer = serde_json::from_str(outer).expect("an object");
        let repeats = |variable, text| repeats_outer_parameter(variable, text, &outer);
        assert!(repeats("DAGMAR_PRM_name", "\"Outer\""));
        assert!(repeats("MAGNUS_PRM_version", "1.10"));
        assert!(repeats("RUNNABLE_PRM_N", "1"));
        assert!(!repeats("DAGMAR_PRM_name", "Outer"));
        assert!(!repeats("DAGMAR_PRM_version", "1.1"));
        assert!(!repeats("DAGMAR_PRM_other", "1"));
    }
}
