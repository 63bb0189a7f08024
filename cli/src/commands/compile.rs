//! `dagmar compile`: writes a validated graph to a file, to run later or elsewhere.

use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::record::words;
use dagmar_compiler::{PipelineSource, graph_file};
use dagmar_storage::files;

use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::options::OutputFormat;
use crate::options::ParameterArguments;
use crate::render::text::escaped;

use crate::export_pipeline;
use crate::session::Session;
use crate::session::stdout;
use crate::source;
use clap::Args;
use clap::ValueEnum;
use std::path::PathBuf;

#[derive(Clone, Debug, Args)]
pub struct CompileArguments {
    /// The pipeline, or `-` for one on stdin; without it pipeline.yaml or pipeline.yml
    pub file: Option<PathBuf>,
    /// The form of the file
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Target::Graph)]
    pub to: Target,
    /// The file to write; for workflows, the configuration can name it
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// A file that selects services, such as the stores of files and run logs
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the JSON Schema of pipeline files, for editors
    #[arg(long, conflicts_with_all = ["file", "to", "output", "config"])]
    pub schema: bool,
}

/// The form in which a pipeline is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// The checked graph, which `dagmar run` runs
    Graph,
    /// A workflow for Argo, with the image and the store that a configuration names
    Argo,
    /// A state machine for AWS Step Functions, likewise
    StepFunctions,
}

pub fn perform(session: &Session, arguments: &CompileArguments) -> Done {
    if arguments.schema {
        crate::session::print_json(&dagmar_compiler::schema())?;
        return Ok(Exit::Success);
    }
    let parameters =
        ParameterArguments { config: arguments.config.clone(), ..ParameterArguments::default() };
    let source = source::of(session, "compile", arguments.file.as_deref(), &parameters)?;
    // Parameter values are supplied when the graph is run.
    let source = PipelineSource { is_for_later: true, ..source };
    let compiled = source.compile().map_err(Failure::Rejected)?;
    session.print_warnings(&compiled.warnings);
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
    files::replace(&session.project.root().join(output), &graph_file::seal(&compiled.graph))?;
    let mut out = stdout();
    let steps = words::format_count(compiled.step_count as u64, "step");
    writeln!(out, "{}: {steps}", escaped(&output.display().to_string()))?;
    out.flush()?;
    Ok(Exit::Success)
}
