//! `dagmar lint`: checks a pipeline and reports everything found, without running it.

use std::io::Write;

use dagmar_common::record::words;

use crate::arguments::{LintArguments, OutputFormat};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::error::json_of_findings;
use crate::render::text::escaped;

use super::{Session, source, stdout};

pub fn perform(session: &Session, arguments: &LintArguments) -> Done {
    let mut source = source::of(session, "lint", arguments.file.as_deref(), &arguments.parameters)?;
    source.with_color = session.out.has_color;
    source.is_for_later = true;
    let file = source.file.display().to_string();
    let (findings, steps) = match crate::pipeline::compile(&source) {
        Ok(compiled) => (compiled.warnings, Some(compiled.step_count)),
        Err(findings) if arguments.output == OutputFormat::Table => {
            return Err(Failure::Rejected(findings));
        }
        Err(findings) => (findings, None),
    };
    let mut out = stdout();
    match (arguments.output, steps) {
        (OutputFormat::Json, _) => {
            let answer = serde_json::json!({
                "file": file,
                "is_sound": steps.is_some(),
                "steps": steps,
                "findings": json_of_findings(&findings.all),
            });
            writeln!(out, "{answer:#}")?;
        }
        (OutputFormat::Table, steps) => {
            out.write_all(findings.rendered.as_bytes())?;
            let steps = words::format_count(steps.unwrap_or(0) as u64, "step");
            writeln!(out, "{}: {steps}, no errors", escaped(&file))?;
        }
    }
    out.flush()?;
    Ok(if steps.is_some() { Exit::Success } else { Exit::Usage })
}
