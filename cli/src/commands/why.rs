//! `dagmar why`: explains the state of a run or a step.

use std::io::Write;

use clap::Args;
use dagmar_api::no_such_step;
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::RunState;
use dagmar_common::step_path::format_step_path;
use dagmar_runs::steps::for_each_step;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::text::{escaped, step_name};
use crate::session::{RunTarget, Session, stdout};

#[derive(Clone, Debug, Args)]
pub struct WhyArguments {
    /// Run or step to explain: RUN or RUN/STEP
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// Explain the cache hit or miss of a step with `cache: true`
    #[arg(long)]
    pub cache: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &WhyArguments) -> CommandResult {
    let target = session.resolve(&arguments.run)?;
    if arguments.cache {
        return explain_cache(session, &target);
    }
    let reasons = session.service.explain(&target.run, target.path.as_deref())?;
    if reasons.is_empty()
        && let Some(path) = &target.path
    {
        return Err(no_such_step(&target.run, path).into());
    }
    let state = session.service.summary(&target.run)?.state();
    let mut out = stdout();
    if arguments.output == OutputFormat::Json {
        let reasons = reasons.iter().map(|reason| {
            let (path, message) = (format_step_path(&reason.path), &reason.message);
            serde_json::json!({ "path": path, "sentence": message, "details": reason.details })
        });
        let json = serde_json::json!({
            "run_id": target.run.as_str(),
            "is_interrupted": state == RunState::Interrupted,
            "reasons": reasons.collect::<Vec<_>>(),
        });
        writeln!(out, "{json:#}")?;
    } else {
        for reason in &reasons {
            let subject = match &*reason.path {
                "" => target.run.to_string(),
                path => format!("{}/{}", target.run, step_name(path)),
            };
            writeln!(out, "{subject}  {}", escaped(&reason.message))?;
            for detail in &reason.details {
                writeln!(out, "  {}", escaped(detail))?;
            }
        }
        if state == RunState::Interrupted {
            writeln!(out, "{0} was interrupted; to continue: dagmar resume {0}", target.run)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Explains a cache hit or miss.
fn explain_cache(session: &Session, target: &RunTarget) -> CommandResult {
    let Some(path) = &target.path else {
        let message = "--cache requires a step";
        let error = Error::new(Code::Usage, message);
        return Err(error.with_help(format!("dagmar why --cache {}/STEP", target.run)).into());
    };
    let mut outputs = None;
    for_each_step(session.service.run_log(&target.run)?.entries, |step| {
        if *step.path == **path {
            outputs = Some(step.outputs);
        }
        Ok(())
    })?;
    let outputs = outputs.ok_or_else(|| no_such_step(&target.run, path))?;
    let status = outputs.iter().find(|(name, _)| OutputKind::CacheStatus.matches(name));
    let status = status.map(|(_, status)| status.to_json()).unwrap_or_default();
    let mut out = stdout();
    let step = format!("{}/{}", target.run, step_name(path));

    let text = |key: &str| escaped(status[key].as_str().unwrap_or_default());
    match (&status, status["changed"].as_array()) {
        (serde_json::Value::Null, _) => {
            writeln!(
                out,
                "{step}  not cached: the step does not set `cache: true`, or has not succeeded"
            )?;
        }
        _ if status["from"].is_string() => {
            writeln!(out, "{step}  cache hit: reused the result of {}", text("from"))?;
        }
        (_, None) => {
            writeln!(out, "{step}  cache miss: no earlier run has a result for this step")?
        }
        (_, Some(changed)) if changed.is_empty() => {
            writeln!(
                out,
                "{step}  cache miss: the artifacts of {} no longer exist",
                text("since")
            )?;
        }
        (_, Some(changed)) => {
            writeln!(out, "{step}  cache miss: inputs changed since {}", text("since"))?;
            for name in changed.iter().filter_map(|name| name.as_str()) {
                writeln!(out, "  {}", escaped(name))?;
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}
