//! `dagmar why`: explains the state of a run or a step.

use std::io::Write;

use dagmar_api::no_such_step;
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{RunLogEntry, RunState, spread};

use crate::exit::Exit;
use crate::failure::Done;
use crate::options::OutputFormat;
use crate::render::text::{escaped, step_name};

use crate::session::{Session, Target, stdout};
use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct WhyArguments {
    /// A run, or RUN/STEP
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// Explain the cache hit or miss of a step with `cache: true`
    #[arg(long)]
    pub cache: bool,
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

pub fn perform(session: &Session, arguments: &WhyArguments) -> Done {
    let target = session.resolve(&arguments.run)?;
    if arguments.cache {
        return cache(session, &target);
    }
    let reasons = session.service.why(&target.run, target.path.as_deref())?;
    if let (true, Some(path)) = (reasons.is_empty(), &target.path) {
        return Err(no_such_step(&target.run, path).into());
    }
    let state = session.service.summary(&target.run)?.state();
    let mut out = stdout();
    if arguments.output == OutputFormat::Json {
        let reasons = reasons.iter().map(|reason| {
            let (path, sentence) = (&*reason.path, &reason.sentence);
            serde_json::json!({ "path": path, "sentence": sentence, "details": reason.details })
        });
        let answer = serde_json::json!({
            "run_id": target.run.as_str(),
            "is_interrupted": state == RunState::Interrupted,
            "reasons": reasons.collect::<Vec<_>>(),
        });
        writeln!(out, "{answer:#}")?;
    } else {
        for reason in &reasons {
            let what = match &*reason.path {
                "" => target.run.to_string(),
                path => format!("{}/{}", target.run, step_name(path)),
            };
            writeln!(out, "{what}  {}", escaped(&reason.sentence))?;
            for detail in &reason.details {
                writeln!(out, "  {}", escaped(detail))?;
            }
        }
        if state == RunState::Interrupted {
            writeln!(out, "{0} has no process; continue it: dagmar resume {0}", target.run)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Explains a cache hit or miss.
fn cache(session: &Session, target: &Target) -> Done {
    let Some(path) = &target.path else {
        let message = "--cache explains one step";
        let error = Error::new(Code::Usage, message);
        return Err(error.with_help(format!("dagmar why --cache {}/STEP", target.run)).into());
    };
    let (mut told, mut is_there) = (None, false);
    for entry in session.service.run_log(&target.run)?.entries {
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && *node.path == **path
            {
                is_there = true;
                let mut outputs = node.outputs.into_iter();
                told = outputs
                    .find(|(name, _)| OutputKind::CacheStatus.matches(name))
                    .map(|(_, told)| told.to_json());
            }
            Ok::<(), Error>(())
        })?;
    }
    if !is_there {
        return Err(no_such_step(&target.run, path).into());
    }
    let mut out = stdout();
    let step = format!("{}/{}", target.run, step_name(path));
    let told = told.unwrap_or(serde_json::Value::Null);
    let text = |key: &str| escaped(told[key].as_str().unwrap_or_default());
    match (&told, told["changed"].as_array()) {
        (serde_json::Value::Null, _) => {
            writeln!(out, "{step}  has no `cache: true`, or has not succeeded")?;
        }
        _ if told["from"].is_string() => {
            writeln!(out, "{step}  took the result of {}", text("from"))?;
        }
        (_, None) => writeln!(out, "{step}  ran: no earlier run has a result of this step")?,
        (_, Some(changed)) if changed.is_empty() => {
            writeln!(out, "{step}  ran: the files of {} are gone", text("since"))?;
        }
        (_, Some(changed)) => {
            writeln!(out, "{step}  ran: something has changed since {}", text("since"))?;
            for name in changed.iter().filter_map(|name| name.as_str()) {
                writeln!(out, "  {}", escaped(name))?;
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}
