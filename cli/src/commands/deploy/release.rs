//! `dagmar deploy DIR`: deploys all pipelines in a directory as one release.
//!
//! Every pipeline is compiled before anything is uploaded. The coordinator then checks them against
//! each other, and makes all of them current or none.

use std::path::{Path, PathBuf};

use dagmar_api::client::Client;
use dagmar_compiler::{CompiledPipeline, Diagnostics, PipelineSource};
use dagmar_proto::convert::submit_request;
use dagmar_proto::v1;
use dagmar_submission::release_files::ReleaseDirectory;
use dagmar_submission::{SubmissionBuilder, deployment, git};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{decode_parameters, decode_settings};
use dagmar_types::parameter;

use super::DeployArguments;
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::OutputFormat;
use crate::render::releases as render;
use crate::session::{Session, print_json, print_lines};
use crate::source;

/// The most files that the notice about other YAML files names.
const LISTED_FILES_MAX: usize = 5;

/// A loaded pipeline, compiled without the values of `-p` in order to learn which of them it takes.
struct FoundPipeline {
    source: PipelineSource,
    outline: Result<CompiledPipeline, Diagnostics>,
}

struct ValidPipeline {
    source: PipelineSource,
    compiled: CompiledPipeline,
}

pub fn execute(session: &Session, arguments: &DeployArguments, directory: &Path) -> CommandResult {
    if arguments.name.is_some() {
        let error = Error::new(Code::Usage, "--name cannot be used with a directory")
            .with_help("--namespace staging    deploys a second copy of all its pipelines");
        return Err(error.into());
    }
    let service = session.pipelines("dagmar deploy")?;
    let directory = ReleaseDirectory::open(&session.project, directory, &arguments.exclude)?;
    let builder = session.submission_builder().without_repeated_notices();

    let deployed = deployed_files(session, service)?;
    let mut found = find_pipelines(session, arguments, &directory, &deployed)?;
    drop_nested_files(&mut found, &deployed);
    let sources = distribute_arguments(found)?;

    let mut pipelines = Vec::new();
    for ValidPipeline { source, compiled } in compile_all(&builder, sources)? {
        session.print_warnings(&compiled.warnings);
        pipelines.push(v1::ReleaseSubmission {
            name: deployment::default_name(&source, &compiled),
            submission: Some(submit_request(builder.build_deployment(&source, compiled)?)),
        });
    }
    let response = service.deploy_release(v1::DeployReleaseRequest {
        pipelines,
        directory: directory.path().to_string_lossy().into_owned(),
        unset_parameters: arguments.unset.clone(),
        replace: arguments.replace,
        reset: arguments.reset,
        dry_run: arguments.dry_run,
        // The client generates the id.
        request_id: Vec::new(),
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

/// The files of this project from which pipelines are deployed now.
fn deployed_files(session: &Session, service: &Client) -> Result<SortedSet<String>, Error> {
    let project = git::project_name(session.project.root());
    Ok(service
        .list_pipelines()?
        .into_iter()
        .filter_map(|pipeline| pipeline.version)
        .filter(|version| version.project == project)
        .map(|version| version.file)
        .collect())
}

fn find_pipelines(
    session: &Session,
    arguments: &DeployArguments,
    directory: &ReleaseDirectory<'_>,
    deployed: &SortedSet<String>,
) -> Result<Vec<FoundPipeline>, Error> {
    let files = directory.search(&session.python, deployed)?;
    if !files.other_yaml.is_empty() {
        session.notices().info(other_yaml_notice(&files.other_yaml));
    }
    if files.pipelines.is_empty() {
        return Err(
            Error::new(Code::NoPipelineFile, "the directory has no pipelines")
                .with_detail(
                    "looked for YAML files with `steps`, and Python files with `@dg.pipeline`",
                )
                .with_detail("ignored files, hidden files and tests do not count"),
        );
    }

    let mut found = Vec::new();
    for file in files.pipelines {
        let mut source = deployment::template(source::build(session, file, &arguments.parameters));
        session.python.load(&mut source)?;
        let without_arguments = PipelineSource {
            arguments: Vec::new(),
            ..source.clone()
        };
        let outline = without_arguments.compile();
        found.push(FoundPipeline { source, outline });
    }
    Ok(found)
}

fn other_yaml_notice(files: &[PathBuf]) -> String {
    let listed = files.iter().take(LISTED_FILES_MAX);
    let mut names: Vec<String> = listed.map(|file| file.display().to_string()).collect();
    if files.len() > LISTED_FILES_MAX {
        names.push(format!("and {} more", files.len() - LISTED_FILES_MAX));
    }
    format!("skipped YAML without `steps`: {}", names.join(", "))
}

/// Leaves out the files that only serve as a `type: dag` step of another pipeline.
fn drop_nested_files(found: &mut Vec<FoundPipeline>, deployed: &SortedSet<String>) {
    // The same file can be included by several paths, such as `a/../common.yaml`.
    let mut nested = SortedSet::new();
    for FoundPipeline { source, outline } in found.iter() {
        let Ok(outline) = outline else {
            continue;
        };
        for name in outline.context.nested_files.keys() {
            nested.extend(source.project.root.join(name).canonicalize());
        }
    }

    found.retain(|FoundPipeline { source, outline }| {
        let location = source.file.canonicalize();
        let is_nested = location.is_ok_and(|location| nested.contains(&location));
        let has_settings = outline.as_ref().is_ok_and(|outline| {
            decode_settings(&outline.graph).is_ok_and(|settings| !settings.is_empty())
        });
        !is_nested || has_settings || deployed.contains(&source.recorded_file())
    });
}

/// Gives each pipeline only the `-p` values that it would accept if it were deployed by itself.
fn distribute_arguments(found: Vec<FoundPipeline>) -> Result<Vec<PipelineSource>, Failure> {
    let mut errors = Diagnostics::default();
    let mut declared_anywhere = SortedSet::new();
    let mut refused = SortedSet::new();
    let mut sources = Vec::new();
    for pipeline in found {
        let parameters = match pipeline.outline {
            Ok(outline) => decode_parameters(&outline.graph).unwrap_or_default(),
            Err(diagnostics) => {
                errors = errors.merge(diagnostics);
                continue;
            }
        };

        // A YAML pipeline without declarations accepts any name, since its commands may read any.
        let mut source = pipeline.source;
        let declares_any = parameters
            .iter()
            .any(|declared| !declared.is_implicit && !parameter::is_hidden(&declared.name));
        let accepts_all = !declares_any && !source.rejects_undeclared;
        let declared: SortedSet<String> = parameters
            .into_iter()
            .map(|declared| declared.name)
            .collect();
        for argument in std::mem::take(&mut source.arguments) {
            match argument.split_once('=') {
                Some((name, _)) if !accepts_all && !declared.contains(name) => {
                    refused.insert(name.to_owned());
                }
                _ => source.arguments.push(argument),
            }
        }
        declared_anywhere.extend(declared);
        sources.push(source);
    }

    if errors.has_errors() {
        return Err(Failure::Rejected(errors));
    }
    // With a misspelt name, the pipelines would be deployed with their old values.
    if let Some(name) = refused.difference(&declared_anywhere).next() {
        let message = format!("no pipeline declares the parameter {}", sanitize(name));
        let help = "check its spelling, or declare it under `parameters`";
        return Err(Error::new(Code::Usage, message).with_help(help).into());
    }
    Ok(sources)
}

/// Reports the errors of all pipelines at once.
fn compile_all(
    builder: &SubmissionBuilder<'_>,
    sources: Vec<PipelineSource>,
) -> Result<Vec<ValidPipeline>, Failure> {
    let mut errors = Diagnostics::default();
    let mut valid = Vec::new();
    for source in sources {
        match builder.compile_deployment(&source) {
            Ok(compiled) => valid.push(ValidPipeline { source, compiled }),
            Err(diagnostics) => errors = errors.merge(diagnostics),
        }
    }
    if errors.has_errors() {
        return Err(Failure::Rejected(errors));
    }
    Ok(valid)
}
