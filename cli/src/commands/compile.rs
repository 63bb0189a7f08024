//! `dagmar compile`: a checked graph in a file, to run later or elsewhere.

use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::record::words;
use dagmar_storage::files;

use crate::arguments::{CompileArguments, OutputFormat, ParameterArguments, Target};
use crate::compiled;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::pipeline::PipelineSource;
use crate::render::text::escaped;

use super::{Session, export_pipeline, source, stdout};

pub fn perform(session: &Session, arguments: &CompileArguments) -> Done {
    let parameters =
        ParameterArguments { config: arguments.config.clone(), ..ParameterArguments::default() };
    let source = source::of(session, "compile", arguments.file.as_deref(), &parameters)?;
    // The values of parameters are given to each run.
    let source = PipelineSource { is_for_later: true, ..source };
    let compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
    if !compiled.warnings.rendered.is_empty() {
        session.hint(compiled.warnings.rendered.trim_end());
    }
    let output = match (arguments.to, &arguments.output) {
        (Target::Argo | Target::StepFunctions, output) => {
            let is_argo = arguments.to == Target::Argo;
            let wanted = if is_argo { "Argo" } else { "Step Functions" };
            let output = output.as_deref();
            let answer = OutputFormat::Table;
            return export_pipeline::export(
                session,
                (&source, &compiled),
                Some(wanted),
                output,
                answer,
            );
        }
        (Target::Graph, Some(output)) => output,
        (Target::Graph, None) => {
            return Err(Error::new(Code::Usage, "`--to graph` needs a file to write")
                .with_help("dagmar compile FILE --output report.graph")
                .into());
        }
    };
    files::replace(&session.project.root().join(output), &compiled::seal(&compiled.graph))?;
    let mut out = stdout();
    let steps = words::format_count(compiled.step_count as u64, "step");
    writeln!(out, "{}: {steps}", escaped(&output.display().to_string()))?;
    out.flush()?;
    Ok(Exit::Success)
}
