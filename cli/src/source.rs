//! Pipeline and parameters as given on the command line.

use std::io::Read;
use std::path::{Path, PathBuf};

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::limits::PIPELINE_FILE_BYTES_MAX;
use dagmar_common::output::OutputKind;
use dagmar_common::parameter::{self, PREFIXES, name_after_prefix};
use dagmar_common::record::RunRecord;
use dagmar_common::value::Value;
use serde_json::Value as Json;

use crate::options::ParameterArguments;
use crate::pipeline::PipelineSource;

use crate::configuration;
use crate::session::Session;
use crate::single_command::{self, InlinePipeline};

/// The name that stands for stdin on the command line.
pub const STDIN: &str = "-";
const USUAL: [&str; 2] = ["pipeline.yaml", "pipeline.yml"];

pub fn on_stdin(
    session: &Session,
    name: &Path,
    parameters: &ParameterArguments,
) -> Result<PipelineSource, Error> {
    Ok(with(session, name.to_owned(), Some(read_stdin()?), parameters))
}

fn read_stdin() -> Result<String, Error> {
    // The compiler rejects longer input.
    let most = PIPELINE_FILE_BYTES_MAX as u64 + 1;
    std::io::read_to_string(std::io::stdin().take(most)).map_err(|error| {
        Error::new(Code::NoPipelineFile, format!("cannot read a pipeline from stdin: {error}"))
    })
}

pub fn is_notebook(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "ipynb")
}

pub fn function(path: &Path) -> Option<InlinePipeline> {
    single_command::function(path.to_str()?)
}

/// Collects the pipeline file and all sources of parameters. `verb` is the command, for hints.
pub fn of(
    session: &Session,
    verb: &str,
    file: Option<&Path>,
    parameters: &ParameterArguments,
) -> Result<PipelineSource, Error> {
    if file == Some(Path::new(STDIN)) {
        return on_stdin(session, Path::new(STDIN), parameters);
    }
    Ok(with(session, choose(session, verb, file)?, None, parameters))
}

pub fn with(
    session: &Session,
    file: PathBuf,
    text: Option<String>,
    parameters: &ParameterArguments,
) -> PipelineSource {
    let mut arguments = parameters.param.clone();
    // `-p FILE`, for compatibility with Magnus and runnable.
    let named = arguments.iter().position(|it| is_parameters_file(it));
    let named = named.filter(|_| parameters.params.is_none());
    let named = named.map(|at| PathBuf::from(arguments.remove(at)));
    PipelineSource {
        text,
        file,
        parameters_file: parameters.params.clone().or(named).or_else(parameters_file),
        arguments,
        values: serde_json::Map::new(),
        environment: environment(),
        configuration: configuration::choose(session, parameters.config.as_deref()),
        is_for_later: false,
        room: None,
        with_color: session.err.has_color,
    }
}

/// The arguments with the configuration file of an earlier run, unless they name one.
pub fn with_recorded_config(
    arguments: &ParameterArguments,
    context: &RunContext,
) -> ParameterArguments {
    let recorded = Some(&context.configuration_file).filter(|file| !file.is_empty());
    let config = arguments.config.clone().or(recorded.map(PathBuf::from));
    ParameterArguments { config, ..arguments.clone() }
}

/// Adds the parameters of an earlier run, with lower precedence than `-p` and the environment:
/// those that the user set explicitly, and the others that `keeps` accepts unless a parameters file
/// replaces them.
pub fn inherit_parameters(
    source: &mut PipelineSource,
    record: &RunRecord,
    keeps: impl Fn(&str, &Value) -> bool,
) {
    let is_explicit = |name: &str| record.context.explicit_parameters.iter().any(|it| it == name);
    let has_file = source.parameters_file.is_some();
    let inherited = record.parameters_at_start.iter().filter(|(name, value)| {
        !OutputKind::File.matches(name) && (is_explicit(name) || !has_file && keeps(name, value))
    });
    // Passed as variables, they are parsed by their declared types. The last duplicate wins.
    let inherited = inherited.map(|(name, it)| (parameter::variable(name), it.spelled().into()));
    source.environment.splice(0..0, inherited);
}

fn is_parameters_file(argument: &str) -> bool {
    let extension = Path::new(argument).extension().and_then(|extension| extension.to_str());
    !argument.contains('=') && matches!(extension, Some("yaml" | "yml" | "json"))
}

/// The file that `RUNNABLE_PARAMETERS_FILE` names.
fn parameters_file() -> Option<PathBuf> {
    configuration::variable("PARAMETERS_FILE").map(PathBuf::from)
}

fn choose(session: &Session, verb: &str, file: Option<&Path>) -> Result<PathBuf, Error> {
    let root = session.project.root();
    match file {
        Some(file) if file.extension().is_some_and(|it| it == "py") => {
            let name = file.display();
            let message = format!("{name} is a Python program, and this command reads YAML");
            let run = format!("python {}", shell_quote(&file.to_string_lossy()));
            Err(Error::new(Code::Usage, message)
                .with_help(format!("{run}    if it runs a pipeline of its own"))
                .with_help(format!("dagmar run -- {run}    runs it as the only step")))
        }
        Some(file) if root.join(file).exists() => Ok(file.to_owned()),
        Some(file) => {
            let name = file.display();
            let error = Error::new(Code::NoPipelineFile, format!("there is no file {name}"));
            Err(match similar(root, file) {
                Some(similar) => {
                    error.with_detail(format!("did you mean {}?", similar.display())).with_help(
                        format!("dagmar {verb} {}", shell_quote(&similar.to_string_lossy())),
                    )
                }
                None => error.with_help(format!("dagmar {verb} path/to/file.yaml")),
            })
        }
        None => {
            let found = USUAL.into_iter().find(|name| root.join(name).is_file());
            found.map(PathBuf::from).ok_or_else(|| {
                let looked = USUAL.join(", ");
                let here = root.display();
                Error::new(
                    Code::NoPipelineFile,
                    format!("no pipeline file: looked for {looked} in {here}"),
                )
                .with_help(format!("dagmar {verb} path/to/file.yaml"))
            })
        }
    }
}

/// Finds a file in the same directory with a similar name.
fn similar(root: &Path, file: &Path) -> Option<PathBuf> {
    let wanted = file.file_name()?.to_str()?;
    let parent = file.parent().unwrap_or(Path::new(""));
    let entries = std::fs::read_dir(root.join(parent)).ok()?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let near = names.filter_map(|name| {
        let distance = strsim::damerau_levenshtein(&name, wanted);
        (distance <= 2).then_some((distance, name))
    });
    near.min().map(|(_, name)| parent.join(name))
}

/// The variables of parameters, without those that are not UTF-8 or are inherited from a step that
/// this process runs in.
pub fn environment() -> Vec<(String, String)> {
    let all = std::env::vars_os();
    let text = all.filter_map(|(n, v)| Some((n.into_string().ok()?, v.into_string().ok()?)));
    let variables = text.filter(|(name, _)| parameter::is_variable(name));
    let outer = std::env::var_os("DAGMAR_PARAMETERS").and_then(|path| std::fs::read(path).ok());
    let outer = outer.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
    variables.filter(|(name, text)| !is_inherited(name, text, &outer)).collect()
}

/// True if a variable only repeats a parameter of the surrounding step. Such a parameter belongs to
/// another pipeline; a variable that the step has changed is meant for this one.
fn is_inherited(variable: &str, text: &str, outer: &serde_json::Map<String, Json>) -> bool {
    let is_known = |name: &str| outer.contains_key(name);
    let mut names =
        PREFIXES.iter().filter_map(|prefix| name_after_prefix(prefix, variable, is_known));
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
        let is_inherited = |variable, text| is_inherited(variable, text, &outer);
        assert!(is_inherited("DAGMAR_PRM_name", "\"Outer\""));
        assert!(is_inherited("MAGNUS_PRM_version", "1.10"));
        assert!(is_inherited("RUNNABLE_PRM_N", "1"));
        assert!(!is_inherited("DAGMAR_PRM_name", "Outer"));
        assert!(!is_inherited("DAGMAR_PRM_version", "1.1"));
        assert!(!is_inherited("DAGMAR_PRM_other", "1"));
    }
}
