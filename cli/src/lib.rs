//! The command line: parses arguments, calls the run service, and renders the result.

pub mod arguments;
mod bench;
pub mod commands;
mod compiled;
pub mod configuration;
mod dev;
mod exit;
pub mod failure;
mod follow;
mod panics;
pub mod pipeline;
pub mod reference;
pub mod render;
mod scale;
mod schedules;
mod session;
mod single_command;
mod source;
mod submission;
mod usage;

use std::process::ExitCode;

use arguments::{Arguments, ColorChoice, Command};
use failure::Failure;
use render::Screen;
use session::Session;

/// Runs the program. Before the arguments are parsed there is no thread, no file and no runtime.
pub fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    // The supervisor has to start its process before any thread exists.
    if let Some(exit) = dagmar_worker::inner::program() {
        return exit;
    }
    commands::answer_shell();
    let arguments = match dagmar_daemon::config::parse::<Arguments>(std::env::args_os()) {
        Ok(arguments) => arguments,
        Err(error) => return usage::tell(&error),
    };
    // Daemons log by themselves, also without DAGMAR_LOG.
    if !matches!(arguments.command, Some(Command::Coordinator(_) | Command::Worker(_))) {
        log_to_stderr();
    }
    dagmar_client::connection::choose_cryptography();
    let as_json = commands::speaks_json(arguments.command.as_ref());
    let is_for_program = commands::answers_with_log(arguments.command.as_ref());
    panics::tell_in_our_words(as_json);
    let color = arguments.color;
    let done = Session::new(color)
        .map_err(Failure::from)
        .and_then(|session| commands::perform(&session, arguments));
    match done {
        Ok(exit) => exit.into(),
        Err(failure) if is_for_program => failure.answer().into(),
        Err(failure) => {
            failure.tell(&Screen::stderr(color_of_problems(color, as_json)), as_json).into()
        }
    }
}

/// JSON is never coloured.
fn color_of_problems(color: ColorChoice, as_json: bool) -> ColorChoice {
    if as_json { ColorChoice::Never } else { color }
}

/// Default log levels of chatty libraries; DAGMAR_LOG can raise them by name.
const OTHERS: &str = "h2=warn,hyper=warn,hyper_util=warn,tonic=warn,tower=warn";

/// Sets up logging to stderr if DAGMAR_LOG is set.
fn log_to_stderr() {
    let Ok(filter) = std::env::var("DAGMAR_LOG") else { return };
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::new(format!("{OTHERS},{filter}")))
        .with_writer(std::io::stderr)
        .with_ansi(Screen::stderr(ColorChoice::Auto).has_color)
        // Errors of the writer would be printed on stderr too, which panics if it is closed.
        .log_internal_errors(false);
    subscriber.init();
}
