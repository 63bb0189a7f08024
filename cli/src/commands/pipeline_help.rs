//! `dagmar run FILE --help`: the help of one pipeline.
//!
//! clap would answer `--help` with the general help of `run`. If the command line also names a
//! pipeline file, this module compiles that file instead, and prints its description and
//! parameters.

use std::path::Path;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph;

use super::{Arguments, Command};
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::ParameterArguments;
use crate::render::pipeline_help;
use crate::session::{BaseSession, print_lines};
use crate::source;

/// The options of `run` that the help lists, by their ids.
const OPTIONS: [&str; 8] = [
    "param", "params", "logs", "dry_run", "step", "from", "jobs", "on",
];

/// Prints the help if `error` stands for `--help` together with a pipeline file.
pub fn print_if_requested(error: &clap::Error) -> Option<Exit> {
    if error.kind() != ErrorKind::DisplayHelp {
        return None;
    }
    // clap stops at `--help` without returning the other arguments, so parse again without it.
    let words = std::env::args_os().filter(|word| word != "--help" && word != "-h");
    let Arguments { command, color, .. } = Arguments::try_parse_from(words).ok()?;
    let Command::Run(run) = command? else {
        return None;
    };
    let file = run.file?;

    let session = BaseSession::new(color, None).ok()?;
    let is_pipeline = source::is_file(&file) && source::function(&session, &file).is_none();
    if !is_pipeline {
        return None;
    }
    let printed = print(&session, &file, run.parameters);
    let as_json = false;
    Some(printed.unwrap_or_else(|failure| failure.print_to_stderr(&session.err, as_json)))
}

fn print(session: &BaseSession, file: &Path, parameters: ParameterArguments) -> CommandResult {
    // Ignore the given values, so that an invalid one does not prevent the help.
    let parameters = ParameterArguments {
        config: parameters.config,
        ..Default::default()
    };
    let mut source = source::build(
        session,
        source::locate(session, "run", Some(file))?,
        &parameters,
    );
    source.parameters_file = None;
    source.environment = Vec::new();
    source.is_graph_only = true;

    let signature = session.python.load(&mut source)?;
    let compiled = source.compile()?;
    let graph =
        graph::decode(&compiled.graph).map_err(|error| Error::from_cause(Code::Internal, error))?;

    let file = shell_quote(&file.to_string_lossy());
    print_lines(pipeline_help::lines(&file, &graph, &signature, &options()))?;
    Ok(Exit::Success)
}

/// Each option with the first sentence of its help.
fn options() -> Vec<pipeline_help::HelpRow> {
    let mut dagmar = Arguments::command();
    dagmar.build();
    let run = dagmar.find_subcommand("run");

    let options = OPTIONS.iter().filter_map(|id| {
        let option = run?
            .get_arguments()
            .find(|argument| argument.get_id() == id)?;
        let short = option
            .get_short()
            .map_or("    ".to_owned(), |short| format!("-{short}, "));
        let help = option.get_help()?.to_string();
        // Also cut off a note such as ` [default: all CPUs]`.
        let sentence = help.split(". ").next()?.split(" [").next()?;
        Some(pipeline_help::HelpRow {
            name: format!("{short}{option}"),
            description: sentence.to_owned(),
        })
    });
    options.collect()
}
