//! The command line: parses arguments, calls the run service, and renders the result.
//!
//! Start with `commands`, which has a module for each command. `session` gives them the service and
//! the terminal, `follow` shows a run in progress, and `render` turns responses into text. All
//! output passes through `terminal`, which escapes control characters.

mod bench;
mod commands;
mod completion;
mod exit;
mod export_pipeline;
mod failure;
mod follow;
mod options;
mod panics;
mod render;
mod run_reference;
mod session;
mod single_command;
mod source;
mod terminal;
mod usage;

use std::process::ExitCode;

use commands::{Command, CommandLine};
use failure::Failure;
use options::ColorChoice;
use render::Screen;
use session::{BaseSession, Response};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Runs the program. No thread or async runtime is started before the arguments are parsed.
pub fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    // This binary is also started as helper processes, such as the supervisor. Dispatch those
    // first, because the supervisor must start before any thread exists.
    if let Some(exit) = dagmar_agent::reexec::dispatch().or_else(dagmar_runs::evaluator::dispatch) {
        return exit;
    }

    commands::complete_if_requested();
    let command_line = match dagmar_daemon::config::parse::<CommandLine>(std::env::args_os()) {
        Ok(command_line) => command_line,
        Err(error) => {
            let help = commands::pipeline_help::print_if_requested(&error);
            return help.map_or_else(|| usage::report(error), ExitCode::from);
        }
    };
    execute(command_line)
}

/// Executes the command, and reports its failure if it fails.
fn execute(command_line: CommandLine) -> ExitCode {
    let arguments = command_line.arguments;
    let as_json = command_line.reports_json_errors;

    // Daemons set up their own logging, even without DAGMAR_LOG.
    if !matches!(
        arguments.command,
        Some(Command::Coordinator(_) | Command::Worker(_))
    ) {
        log_to_stderr();
    }

    dagmar_api::client::connection::install_crypto_provider();
    let prints_run_log = arguments
        .command
        .as_ref()
        .is_some_and(Command::prints_run_log);
    panics::install_panic_hook(as_json);
    let color = arguments.color;
    let response = Response::new(arguments.response_file.clone(), arguments.response_outline);
    let result = BaseSession::new(color, arguments.namespace.clone())
        .map_err(Failure::from)
        .and_then(|mut session| {
            session.response = response.clone();
            session.globals_dir = arguments.globals_dir.clone();
            session.on = arguments.address();
            session.token_file = arguments.token_file.clone();
            commands::execute(&session, arguments)
                .map_err(|error| error.suggesting(session.namespace_flag()))
        });
    match result {
        Ok(exit) => exit.into(),
        Err(Failure::Command(status)) => dagmar_environment::local::attached::exit_like(status),
        // The SDKs leave stderr to the user, and expect an error where the run log would have been.
        Err(failure) if prints_run_log => {
            let (text, exit) = failure.to_response();
            let _ = response.print(&text);
            exit.into()
        }
        Err(failure) => failure
            .print_to_stderr(&Screen::stderr(error_color(color, as_json)), as_json)
            .into(),
    }
}

/// JSON is never coloured.
fn error_color(color: ColorChoice, as_json: bool) -> ColorChoice {
    if as_json { ColorChoice::Never } else { color }
}

/// Sets up logging to stderr if DAGMAR_LOG is set.
fn log_to_stderr() {
    let Ok(setting) = std::env::var("DAGMAR_LOG") else {
        return;
    };
    let output = tracing_subscriber::fmt::layer()
        .with_writer(terminal::stderr)
        .with_ansi(false)
        // Errors of the writer would be printed on stderr too, which panics if it is closed.
        .log_internal_errors(false);
    tracing_subscriber::registry()
        .with(dagmar_daemon::log::filter(&setting))
        .with(output)
        .init();
}
