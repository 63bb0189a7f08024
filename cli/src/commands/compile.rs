//! `dagmar compile`: writes a validated graph to a file, to run later or elsewhere.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use dagmar_compiler::places::Place;
use dagmar_compiler::{CompiledPipeline, PipelineSource, graph_file};
use dagmar_storage::files;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;

use crate::exit::Exit;
use crate::export_pipeline::export;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, ParameterArguments};
use crate::render::text::escaped;
use crate::session::{BaseSession, print_json, print_line};
use crate::source;

#[derive(Clone, Debug, Args)]
pub struct CompileArguments {
    /// Pipeline file: YAML, `flow.py`, `flow.py:NAME`, or `-` for stdin [default: pipeline.yaml or
    /// pipeline.py]
    file: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = CompileTarget::Graph)]
    to: CompileTarget,
    /// Output file. For Argo and Step Functions, defaults to the file set in the configuration
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Configuration file for the executor, catalog, run log store and other services
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the JSON Schema of pipeline files, for editors
    #[arg(long, conflicts_with_all = ["file", "to", "output", "config"])]
    schema: bool,
}

/// The form in which a pipeline is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CompileTarget {
    /// Compiled graph for `dagmar run`
    Graph,
    /// Argo workflow, using the image and store from the configuration
    Argo,
    /// AWS Step Functions state machine, using the settings from the configuration
    StepFunctions,
}

pub fn execute(session: &BaseSession, arguments: &CompileArguments) -> CommandResult {
    if arguments.schema {
        print_json(&dagmar_compiler::schema())?;
        return Ok(Exit::Success);
    }
    let parameters = ParameterArguments {
        config: arguments.config.clone(),
        ..ParameterArguments::default()
    };
    let source = source::collect(session, "compile", arguments.file.as_deref(), &parameters)?;

    // Parameter values are supplied when the graph is run.
    let mut source = PipelineSource {
        is_graph_only: true,
        ..source
    };
    // A graph file also gets its `pass_env` values and its directory when it is run. An export must
    // capture both now, because another engine starts it.
    if arguments.to == CompileTarget::Graph {
        source.read_variable = None;
        source.project = Default::default();
    }
    let compiled = source.compile()?;
    session.print_warnings(&compiled.warnings);

    let output = arguments.output.as_deref();
    let engine = match arguments.to {
        CompileTarget::Graph => {
            let check = session.place_check(&source, &compiled);
            check.for_place(Place::Any)?;
            return write_graph_file(session, &compiled, output);
        }
        CompileTarget::Argo => "Argo",
        CompileTarget::StepFunctions => "Step Functions",
    };
    let format = OutputFormat::Table;
    let local = session.local()?;
    let builder = local.submission_builder();
    export(
        session,
        builder,
        &source,
        &compiled,
        Some(engine),
        output,
        format,
    )
}

fn write_graph_file(
    session: &BaseSession,
    compiled: &CompiledPipeline,
    output: Option<&Path>,
) -> CommandResult {
    let Some(output) = output else {
        return Err(Error::new(Code::Usage, "`--to graph` requires --output")
            .with_help("dagmar compile FILE --output report.graph")
            .into());
    };
    files::replace(
        &session.project.working_dir().join(output),
        &graph_file::seal(&compiled.graph),
    )?;

    let steps = format_count(compiled.step_count as u64, "step");
    print_line(format!(
        "{}: {steps}",
        escaped(&output.display().to_string())
    ))?;

    Ok(Exit::Success)
}
