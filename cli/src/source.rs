//! Pipeline and parameters as given on the command line.
//!
//! [`locate`] finds the file, and [`build`] adds the parameters and the configuration. A Python
//! program must then be loaded to get its pipeline. [`collect`] does all three.

use std::io::Read;
use std::path::{Path, PathBuf};

use dagmar_compiler::PipelineSource;
use dagmar_submission::ProjectDir;
use dagmar_submission::source::{self, DEFAULT_PIPELINE_FILES, Overrides, PipelineFile};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::limits::PIPELINE_FILE_BYTES_MAX;

use crate::options::ParameterArguments;
use crate::session::BaseSession;
use crate::single_command::{self, InlinePipeline};

/// The name that stands for stdin on the command line.
pub const STDIN: &str = "-";

pub fn read_stdin() -> Result<String, Error> {
    // One byte over the limit is enough for the compiler to reject the input as too long.
    let max_bytes = PIPELINE_FILE_BYTES_MAX as u64 + 1;
    std::io::read_to_string(std::io::stdin().take(max_bytes)).map_err(|error| {
        Error::wrap(
            Code::NoPipelineFile,
            "cannot read a pipeline from stdin",
            error,
        )
    })
}

/// The pipeline of one step that `report.ipynb` or a function of an installed module stands for.
pub fn function(session: &BaseSession, argument: &Path) -> Option<InlinePipeline> {
    let is_notebook = argument
        .extension()
        .is_some_and(|extension| extension == "ipynb");
    // An existing file other than a notebook is a pipeline, even if it is named like a function.
    let is_pipeline = as_python_program(argument).is_some()
        || session.project.working_dir().join(argument).exists();
    if is_pipeline && !is_notebook {
        return None;
    }
    single_command::function(argument.to_str()?)
}

/// Whether an argument names an existing file, or a pipeline in an existing program.
pub fn is_file(argument: &Path) -> bool {
    parse(argument).path().is_file()
}

/// The Python program that an argument names, as a file or as a module. This includes `module:name`
/// for a plain function, because only loading the program tells a function from a pipeline.
fn as_python_program(argument: &Path) -> Option<PipelineFile> {
    PipelineFile::python(argument).or_else(|| PipelineFile::python_module(argument))
}

fn parse(argument: &Path) -> PipelineFile {
    as_python_program(argument).unwrap_or_else(|| PipelineFile::at(argument))
}

/// Collects the pipeline and all sources of parameters. `verb` is the command, for hints.
pub fn collect(
    session: &BaseSession,
    verb: &str,
    file: Option<&Path>,
    parameters: &ParameterArguments,
) -> Result<PipelineSource, Error> {
    let mut source = build(session, locate(session, verb, file)?, parameters);
    session.python.load(&mut source)?;
    Ok(source)
}

/// Combines a pipeline file with its parameters. Unlike [`collect`], loads no Python program.
pub fn build(
    session: &BaseSession,
    file: PipelineFile,
    parameters: &ParameterArguments,
) -> PipelineSource {
    source::pipeline(&session.project, file, overrides(parameters))
}

/// The pipeline that an argument names, by default `pipeline.yaml`.
pub fn locate(
    session: &BaseSession,
    verb: &str,
    file: Option<&Path>,
) -> Result<PipelineFile, Error> {
    if file == Some(Path::new(STDIN)) {
        return Ok(PipelineFile::inline(STDIN, read_stdin()?));
    }
    find_pipeline_file(session, verb, file).map(|argument| parse(&argument))
}

pub fn overrides(arguments: &ParameterArguments) -> Overrides {
    let ParameterArguments {
        param: mut parameters,
        params,
        config,
    } = arguments.clone();

    // `-p FILE`, for compatibility with Magnus and runnable.
    let parameters_file = params.or_else(|| {
        let at = parameters
            .iter()
            .position(|argument| is_parameters_file(argument))?;
        Some(parameters.remove(at).into())
    });
    Overrides {
        parameters,
        parameters_file,
        configuration_file: config,
    }
}

fn is_parameters_file(argument: &str) -> bool {
    let extension = Path::new(argument)
        .extension()
        .and_then(|extension| extension.to_str());
    !argument.contains('=') && matches!(extension, Some("yaml" | "yml" | "json"))
}

fn find_pipeline_file(
    session: &BaseSession,
    verb: &str,
    file: Option<&Path>,
) -> Result<PathBuf, Error> {
    let directory = &session.project.working_dir();
    match file {
        Some(file) if directory.join(parse(file).path()).exists() => Ok(file.to_owned()),
        Some(argument) => {
            let parsed = parse(argument);
            let file = parsed.path();
            let name = file.display();
            let error = Error::new(Code::NoPipelineFile, format!("file {name} not found"));
            Err(match find_similar_file(directory, file) {
                Some(similar) => error
                    .with_detail(format!("did you mean {}?", similar.display()))
                    .with_help(format!(
                        "dagmar {verb} {}",
                        shell_quote(&similar.to_string_lossy())
                    )),
                None => error.with_help(format!("dagmar {verb} path/to/file.yaml")),
            })
        }
        None => {
            let found = DEFAULT_PIPELINE_FILES
                .into_iter()
                .find(|name| directory.join(name).is_file());
            found
                .map(PathBuf::from)
                .ok_or_else(|| no_default_file(&session.project, verb))
        }
    }
}

fn no_default_file(project: &ProjectDir, verb: &str) -> Error {
    let message = format!(
        "no pipeline file: looked for {} in {}",
        DEFAULT_PIPELINE_FILES.join(", "),
        project.working_dir().display()
    );
    let error = Error::new(Code::NoPipelineFile, message)
        .with_help(format!("dagmar {verb} path/to/file.yaml"));
    let mut names = DEFAULT_PIPELINE_FILES.into_iter();
    match names.find(|name| project.root().join(name).is_file()) {
        Some(name) => error.with_help(format!(
            "cd {}    the root of the project has {name}",
            project.path_to("").display()
        )),
        None => error,
    }
}

/// Finds a file in the same directory with a similar name.
fn find_similar_file(directory: &Path, file: &Path) -> Option<PathBuf> {
    let requested = file.file_name()?.to_str()?;
    let parent = file.parent().unwrap_or(Path::new(""));
    let entries = std::fs::read_dir(directory.join(parent)).ok()?;
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let candidates = names.filter_map(|name| {
        let distance = strsim::damerau_levenshtein(&name, requested);
        (distance <= 2).then_some((distance, name))
    });
    candidates.min().map(|(_, name)| parent.join(name))
}
