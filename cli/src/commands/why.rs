//! `dagmar why`: the reasons for where a run or a step stands.

use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{RunLogEntry, spread};

use crate::arguments::{OutputFormat, WhyArguments};
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;
use crate::render::text::escaped;

use super::find::{Found, find, no_such_step};
use super::{Session, stdout};

pub fn perform(session: &Session, arguments: &WhyArguments) -> Done {
    let found = find(session, &arguments.run)?;
    if arguments.cache {
        return cache(&found);
    }
    let reasons = found.runs.why(&found.run, found.path.as_deref())?;
    if let (true, Some(path)) = (reasons.is_empty(), &found.path) {
        return Err(no_such_step(&found.run, path).into());
    }
    let mut out = stdout();
    if arguments.output == OutputFormat::Json {
        let reasons = reasons.iter().map(|reason| {
            let (path, sentence) = (&*reason.path, &reason.sentence);
            serde_json::json!({ "path": path, "sentence": sentence, "details": reason.details })
        });
        let answer = serde_json::json!({
            "run_id": found.run.as_str(),
            "is_interrupted": found.is_interrupted,
            "reasons": reasons.collect::<Vec<_>>(),
        });
        writeln!(out, "{answer:#}")?;
    } else {
        for reason in &reasons {
            let what = match &*reason.path {
                "" => found.run.to_string(),
                path => format!("{}/{}", found.run, escaped(&bracketed(path))),
            };
            writeln!(out, "{what}  {}", escaped(&reason.sentence))?;
            for detail in &reason.details {
                writeln!(out, "  {}", escaped(detail))?;
            }
        }
        if found.is_interrupted {
            writeln!(out, "{0} has no process; continue it: dagmar resume {0}", found.run)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Tells from where a step took its result, or why it ran.
fn cache(found: &Found) -> Done {
    let Some(path) = &found.path else {
        let message = "--cache explains one step";
        let error = Error::new(Code::Usage, message);
        return Err(error.with_help(format!("dagmar why --cache {}/STEP", found.run)).into());
    };
    let (mut told, mut is_there) = (None, false);
    for entry in found.runs.run_log(&found.run)?.entries {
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
        return Err(no_such_step(&found.run, path).into());
    }
    let mut out = stdout();
    let step = format!("{}/{}", found.run, escaped(&bracketed(path)));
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
