//! `dagmar deploy`: stores a version of a pipeline on a cluster, or of all in a directory.
//!
//! A version is a template for later runs: the compiled graph, the code and the given parameters.
//! Triggers and `dagmar run NAME` start runs from it without a working tree.

mod release;

use std::path::{Path, PathBuf};

use clap::Args;
use dagmar_proto::convert::submit_request;
use dagmar_proto::v1;
use dagmar_submission::deployment;
use dagmar_types::error::{Code, Error};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, ParameterArguments};
use crate::render::pipelines as render;
use crate::session::{Session, print_json, print_lines};
use crate::source;

#[derive(Clone, Debug, Args)]
pub struct DeployArguments {
    /// Pipeline file (YAML, `flow.py` or `flow.py:NAME`), or a directory to deploy all its pipelines
    /// as one release [default: pipeline.yaml or pipeline.py]
    #[arg(value_name = "PATH")]
    file: Option<PathBuf>,
    /// Name to deploy the pipeline under [default: its `name`, or else its file name without the
    /// extension]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    parameters: ParameterArguments,
    /// Drop the value that an earlier deployment has given to a parameter. Can be repeated
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
    /// Replace a pipeline of the same name that was deployed from another project
    #[arg(long)]
    replace: bool,
    /// Allow another period or time zone. The pipeline then forgets which partitions are built
    #[arg(long)]
    reset: bool,
    /// Do not search these files of the directory for pipelines, as in .gitignore. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Show what would change, without deploying
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &DeployArguments) -> CommandResult {
    if let Some(path) = &arguments.file
        && session.project.working_dir().join(path).is_dir()
    {
        return release::execute(session, arguments, path);
    }
    if !arguments.exclude.is_empty() {
        let error = Error::new(Code::Usage, "--exclude only works with a directory");
        return Err(error.with_help("dagmar deploy . --exclude PATTERN").into());
    }

    let pipelines = session.pipelines("dagmar deploy")?;
    let file = arguments
        .file
        .as_deref()
        .map(|file| relative_to(&session.project.working_dir(), file));
    let file = source::locate(session, "deploy", file)?;
    let mut source = deployment::template(source::build(session, file, &arguments.parameters));
    let builder = session.submission_builder();
    builder.load(&mut source)?;
    let pipeline = builder.compile_deployment(&source)?;
    session.print_warnings(&pipeline.warnings);
    let name = arguments.name.clone();
    let response = pipelines.deploy(v1::DeployPipelineRequest {
        name: name.unwrap_or_else(|| deployment::default_name(&source, &pipeline)),
        submission: Some(submit_request(builder.build_deployment(&source, pipeline)?)),
        unset_parameters: arguments.unset.clone(),
        replace: arguments.replace,
        reset: arguments.reset,
        dry_run: arguments.dry_run,
    })?;
    session.warn_all(&response.warnings);

    match arguments.output {
        OutputFormat::Json => print_json(&render::deployment_json(&response))?,
        OutputFormat::Table => {
            let lines = render::deployment(&response, arguments.dry_run);
            print_lines(lines.iter().map(|line| session.suggesting(line)))?;
        }
    }
    Ok(Exit::Success)
}

/// Removes a leading `root` or `./`. A version records the path of its file, so deploying
/// `./etl.yaml` after `etl.yaml` would otherwise count as a change.
fn relative_to<'a>(root: &Path, file: &'a Path) -> &'a Path {
    file.strip_prefix(root)
        .or_else(|_| file.strip_prefix("."))
        .unwrap_or(file)
}
