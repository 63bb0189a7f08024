//! `dagmar run NAME`: starts a run of a deployed pipeline, which needs no checkout.
//!
//! The cluster already has the graph and the code from `dagmar deploy`, so nothing is compiled
//! here. The request carries little more than the name and the parameters.

use std::collections::HashMap;
use std::path::Path;

use dagmar_api::StartedRun;
use dagmar_compiler::PipelineSource;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::check_run_id;
use serde_json::json;

use super::RunArguments;
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions};
use crate::options::OutputFormat;
use crate::session::{Session, print_line};
use crate::source;

const FILE_EXTENSIONS: [&str; 5] = ["yaml", "yml", "json", "py", "ipynb"];

/// The argument, if it can only be the name of a deployed pipeline.
pub fn name(arguments: &RunArguments) -> Option<&str> {
    let argument = arguments.file.as_deref()?;
    argument
        .to_str()
        .filter(|text| is_name(text) && !source::is_file(argument))
}

fn is_name(text: &str) -> bool {
    let extension = Path::new(text)
        .extension()
        .and_then(|extension| extension.to_str());
    text != source::STDIN
        && !text.contains(['/', ':'])
        && !extension.is_some_and(|extension| FILE_EXTENSIONS.contains(&extension))
}

/// Values by name, as `-p` takes them.
type ParameterTexts = HashMap<String, String>;

/// For `--from RUN` without a file: if that is a run of a deployed pipeline, returns the pipeline's
/// name and the run's parameters.
pub fn of_earlier_run(
    session: &Session,
    arguments: &RunArguments,
) -> Result<Option<(String, ParameterTexts)>, Error> {
    let has_source = arguments.file.is_some() || !arguments.command.is_empty();
    let is_local = session.service.shares_working_tree();
    if has_source || is_local || arguments.step.is_some() {
        return Ok(None);
    }
    let Some(from) = &arguments.from else {
        return Ok(None);
    };

    let run_log = session
        .service
        .run_log(&session.resolve_run("run --from", from)?)?;
    let Some(deployment) = &run_log.record.context.deployment else {
        return Ok(None);
    };

    let own = run_log.record.own_parameters(&run_log.decode_graph()?);
    let texts = own
        .iter()
        .map(|(name, value)| (name.to_string(), value.unquoted()));
    Ok(Some((deployment.pipeline.clone(), texts.collect())))
}

/// `parameters` are those inherited with `--from`. Values on the command line override them.
pub fn execute(
    session: &Session,
    name: &str,
    mut parameters: ParameterTexts,
    arguments: &RunArguments,
) -> CommandResult {
    let pipelines = session.pipelines("running a deployed pipeline")?;
    check_options(name, arguments)?;
    parameters.extend(given_parameters(arguments)?);

    let response = pipelines.start_pipeline(v1::StartPipelineRequest {
        name: name.to_owned(),
        parameters,
        idempotency_key: arguments.idempotency_key.clone().unwrap_or_default(),
        // The client generates the id.
        request_id: Vec::new(),
        run_id: arguments.run_id.clone().unwrap_or_default(),
        tag: arguments.tag.clone(),
    })?;
    let notice = start_notice(name, &response);
    let v1::StartPipelineResponse {
        run_id,
        version,
        partition,
        is_duplicate,
        warnings,
    } = response;
    let started = StartedRun {
        warnings,
        ..StartedRun::detached(check_run_id(&run_id)?)
    };
    session.notices().info(notice);
    follow::report_start(session, &started);

    if !arguments.detach {
        let options = FollowOptions::from_flags(arguments.verbosity, arguments.output);
        let options = FollowOptions {
            has_output: arguments.logs,
            has_result: true,
            ..options
        };
        return follow::to_end(session, started, options);
    }

    if arguments.output == OutputFormat::Table {
        return follow::report_detached(session, &started.run, arguments.output);
    }
    print_line(json!({
        "run_id": run_id,
        "version": version,
        "partition": Some(partition).filter(|key| !key.is_empty()),
        "is_duplicate": is_duplicate,
    }))?;
    Ok(Exit::Success)
}

/// Only the coordinator knows the declared types, so the values are sent as text.
fn given_parameters(arguments: &RunArguments) -> Result<ParameterTexts, Failure> {
    let overrides = source::overrides(&arguments.parameters);
    let source = PipelineSource {
        parameters_file: overrides.parameters_file,
        arguments: overrides.parameters,
        ..PipelineSource::default()
    };
    let texts = source.given_texts()?;
    Ok(texts.into_iter().collect())
}

fn start_notice(name: &str, started: &v1::StartPipelineResponse) -> String {
    let mut notice = format!("{}  version {} of {name}", started.run_id, started.version);
    if !started.partition.is_empty() {
        notice += &format!(" for {}", started.partition);
    }
    if started.is_duplicate {
        notice += ", already started with this idempotency key";
    }
    notice
}

/// Refuses the options that would change the deployed version, or need its files.
fn check_options(name: &str, arguments: &RunArguments) -> Result<(), Error> {
    let options = [
        ("--config", arguments.parameters.config.is_some()),
        ("--step", arguments.step.is_some()),
        // `--from` is allowed in place of a name; see `of_earlier_run`.
        (
            "--from",
            arguments.from.is_some() && arguments.file.is_some(),
        ),
        ("--debug", arguments.debug),
        ("--dry-run", arguments.dry_run),
        ("--use-cached", arguments.use_cached.is_some()),
        ("--jobs", arguments.jobs.is_some()),
        ("--isolated", arguments.isolated),
        ("--trace", arguments.trace),
        ("--force", arguments.force),
        ("--force-step", !arguments.force_step.is_empty()),
        ("--stdin-parameters", arguments.stdin_parameters),
    ];
    let Some((option, _)) = options.into_iter().find(|(_, is_set)| *is_set) else {
        return Ok(());
    };

    let error = Error::new(
        Code::Usage,
        format!("{option} does not apply to a deployed pipeline"),
    )
    .with_detail(format!(
        "there is no file {name}, so it is taken as a pipeline's name"
    ))
    .with_help(format!("dagmar run FILE {option} …"));
    Err(match option {
        "--step" | "--force" | "--force-step" => {
            error.with_help("dagmar retry RUN --step NAME    reruns a step of a run")
        }
        _ => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_file_is_not_taken_for_a_name() {
        assert!(
            ["nightly", "sales.daily", "etl-v2"]
                .into_iter()
                .all(is_name)
        );

        let files = [
            "-",
            "etl.yaml",
            "flow.py",
            "flow.py:train",
            "report:load",
            "./nightly",
        ];
        assert!(!files.into_iter().any(is_name));
    }
}
