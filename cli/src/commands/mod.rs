//! The commands, one file for each verb, and the session they share.

mod access;
mod approve;
mod cancel;
mod catalog;
mod cluster;
mod compile;
mod completion;
mod config;
mod convert;
mod detached;
mod dev;
mod diff;
mod docs;
mod doctor;
mod execute_step;
mod explain;
mod export;
mod export_pipeline;
mod graph;
mod help;
mod import;
mod init;
mod lint;
mod logs;
mod ls;
mod metrics;
mod pause;
mod queue;
mod recurring;
mod reproduce;
mod resume;
pub mod retry;
mod rm;
mod run;
mod scale;
mod schedule;
mod send;
pub mod shell;
mod show;
mod top;
mod ui;
mod wait;
mod why;
mod workers;

use std::path::Path;

use dagmar_client::connection::{PORT, Places};
use dagmar_common::error::{Code, Error};

use crate::arguments::{
    Arguments, Command, HistoryCommand, OperatorCommand, OutputFormat, WorkerCommand,
};
use crate::exit::Exit;
use crate::failure::Done;
use dagmar_client::Client;
use dagmar_client::contexts;
use dagmar_standalone::bundle::is_bundle;

use crate::session::{Session, stdout};
use crate::{follow, source};
pub use completion::{answer_shell, runs, runs_and_files};
use dagmar_standalone::{archiving as finish, signals};
pub use dev::signal;

pub fn perform(session: &Session, mut arguments: Arguments) -> Done {
    if arguments.local && arguments.on.is_some() {
        let error = Error::new(Code::Usage, "--local and --on contradict each other");
        return Err(error.with_help("the same with only one of them").into());
    }
    let bundle = arguments.command.as_mut().and_then(take_bundle);
    // The one place that chooses between a bundle, a cluster and the directory.
    let session = &match (bundle, cluster_address(&arguments)) {
        (Some(file), _) => session.on_bundle(&file)?,
        (None, Some(address)) => session.on_cluster(&address, arguments.token_file.as_deref())?,
        (None, None) if uses_runs(arguments.command.as_ref()) => {
            session.project.check_state()?;
            session.project.make_files_for_caller();
            session.clone()
        }
        (None, None) => session.clone(),
    };
    let (on, token_file) = (address(&arguments), arguments.token_file.as_deref());
    match arguments.command {
        None => help::first_steps(),
        Some(Command::Run(run)) => run::perform(session, &run, arguments.local),
        Some(Command::Ls(arguments)) => ls::perform(session, &arguments),
        Some(Command::Show(arguments)) => show::perform(session, &arguments),
        Some(Command::Logs(arguments)) => logs::perform(session, &arguments),
        Some(Command::Wait(arguments)) => wait::perform(session, &arguments),
        Some(Command::Diff(arguments)) => diff::perform(session, &arguments),
        Some(Command::History(command)) => of_history(session, &command, on.as_deref()),
        Some(Command::Rm(arguments)) => rm::perform(session, &arguments),
        Some(Command::Graph(arguments)) => graph::perform(session, &arguments),
        Some(Command::Cancel(arguments)) => cancel::perform(session, &arguments),
        Some(Command::Pause(arguments)) => pause::perform(session, &arguments),
        Some(Command::Approve(arguments)) => approve::perform(session, &arguments),
        Some(Command::Resume(arguments)) => resume::perform(session, &arguments),
        Some(Command::Retry(arguments)) => retry::perform(session, &arguments),
        Some(Command::Shell(arguments)) => shell::perform(session, &arguments),
        Some(Command::Lint(arguments)) => lint::perform(session, &arguments),
        Some(Command::Compile(arguments)) => compile::perform(session, &arguments),
        Some(Command::Convert(arguments)) => convert::perform(session, &arguments),
        Some(Command::Docs(arguments)) => docs::perform(session, arguments.page.as_deref()),
        Some(Command::Init(arguments)) => init::perform(session, &arguments),
        Some(Command::Schema) => init::schema(),
        Some(Command::Explain(arguments)) => explain::perform(&arguments.topic),
        Some(Command::Config(arguments)) => config::perform(session, &arguments.action),
        Some(Command::Schedule(arguments)) => schedule::perform(session, &arguments.action),
        Some(Command::Why(arguments)) => why::perform(session, &arguments),
        Some(Command::Ui(arguments)) => ui::perform(session, &arguments),
        Some(Command::Top(arguments)) => top::perform(session, &arguments),
        Some(Command::Doctor(arguments)) => {
            let cluster = on.map(|on| nearest(Some(&on), token_file)).transpose()?;
            doctor::perform(session, cluster.as_ref().map(|(_, client)| client), arguments.output)
        }
        Some(Command::Completion(arguments)) => completion::perform(&arguments),
        Some(Command::Man(arguments)) => completion::man(session, &arguments),
        Some(Command::Bench(arguments)) => {
            done(crate::bench::perform(&arguments, session.cluster.as_deref()))
        }
        Some(Command::Dev(arguments)) => dev::perform(session, &arguments),
        Some(Command::Coordinator(arguments)) => done(dagmar_coordinator::daemon::run(&arguments)),
        Some(Command::Worker(WorkerCommand { action: Some(action), .. })) => {
            workers::perform(session, on.as_deref(), token_file, &action)
        }
        Some(Command::Worker(WorkerCommand { daemon, action: None })) => {
            done(dagmar_worker::daemon::run(daemon))
        }
        Some(Command::Operator(command)) => operate(session, on.as_deref(), token_file, &command),
        Some(Command::Version) => help::version(),
        Some(Command::Help(arguments)) => help::perform(arguments.topic.as_deref()),
        Some(Command::Detached) => detached::perform(session),
        Some(Command::ExecuteStep(arguments)) => execute_step::perform(session, &arguments),
        Some(Command::Supervisor) => Ok(Exit::Usage),
    }
}

fn operate(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    command: &OperatorCommand,
) -> Done {
    match command {
        OperatorCommand::Cluster(it) => cluster::perform(session, on, token_file, &it.action),
        OperatorCommand::Queue(it) => queue::perform(session, on, token_file, it.output),
        OperatorCommand::Scale(it) => scale::perform(session, on, token_file, it),
        OperatorCommand::Token(it) => access::token(session, on, token_file, &it.action),
        OperatorCommand::Context(it) => access::context(session, token_file, &it.action),
    }
}

fn of_history(session: &Session, command: &HistoryCommand, on: Option<&str>) -> Done {
    match command {
        HistoryCommand::Reproduce(arguments) => reproduce::perform(session, arguments),
        HistoryCommand::Catalog(arguments) => catalog::perform(session, arguments),
        HistoryCommand::Export(arguments) => export::perform(session, arguments),
        HistoryCommand::Import(arguments) => import::perform(session, arguments, on),
        HistoryCommand::Metrics(arguments) => metrics::perform(session, arguments),
        HistoryCommand::Send(arguments) => send::perform(session, arguments),
    }
}

fn done(result: Result<(), Error>) -> Done {
    Ok(result.map(|()| Exit::Success)?)
}

/// Whether a command reads or writes the state directory.
fn uses_runs(command: Option<&Command>) -> bool {
    !matches!(
        command,
        None | Some(
            Command::Lint(_)
                | Command::Compile(_)
                | Command::Config(_)
                | Command::Convert(_)
                | Command::Docs(_)
                | Command::Explain(_)
                | Command::Schema
                | Command::Doctor(_)
                | Command::Completion(_)
                | Command::Man(_)
                | Command::Schedule(_)
                | Command::Coordinator(_)
                | Command::Worker(_)
                | Command::Operator(_)
                | Command::Version
                | Command::Help(_)
                | Command::Supervisor
        )
    )
}

/// The cluster that the command is about, if any.
fn cluster_address(arguments: &Arguments) -> Option<String> {
    use Command::{
        Approve, Cancel, Diff, Graph, Logs, Ls, Resume, Retry, Rm, Run, Show, Top, Ui, Wait, Why,
    };
    let is_about_runs = match &arguments.command {
        Some(Run(_) | Ls(_) | Show(_) | Logs(_) | Wait(_) | Ui(_) | Why(_)) => true,
        Some(Cancel(_) | Resume(_) | Retry(_) | Rm(_) | Top(_)) => true,
        Some(Diff(_) | Approve(_)) => true,
        Some(Command::Pause(_) | Command::Schedule(_) | Command::Shell(_)) => true,
        Some(Command::History(HistoryCommand::Import(import))) => import::names_run(import),
        Some(Command::History(_) | Command::Bench(_)) => true,
        // The argument can be a file, which no coordinator has to know.
        Some(Graph(graph)) => graph.timeline || !Path::new(&graph.target).is_file(),
        _ => false,
    };
    address(arguments).filter(|_| is_about_runs)
}

/// If a read-only command refers to `FILE` or `FILE/STEP` of a bundle, returns the file and makes
/// the command refer to the run in it.
fn take_bundle(command: &mut Command) -> Option<String> {
    let reference = match command {
        Command::Show(arguments) => &mut arguments.run,
        Command::Logs(arguments) => &mut arguments.run,
        Command::Why(arguments) => &mut arguments.run,
        Command::Graph(arguments) => &mut arguments.target,
        Command::Ui(arguments) => arguments.run.as_mut()?,
        _ => return None,
    };
    let mut ends = reference.match_indices('/').map(|(at, _)| at).chain([reference.len()]);
    let end = ends.find(|end| is_bundle(Path::new(&reference[..*end])))?;
    let file = reference[..end].to_owned();
    reference.replace_range(..end, "@latest");
    Some(file)
}

/// Connects to the coordinator at `on`; without an address, to the one on this machine.
fn nearest(on: Option<&str>, token_file: Option<&Path>) -> Result<(Places, Client), Error> {
    let usual = format!("127.0.0.1:{PORT}");
    let (places, credentials) = contexts::find(on.unwrap_or(&usual), token_file)?;
    let client = Client::join(&places, &credentials)?;
    Ok((places, client))
}

/// The coordinator that the command line or the environment names.
fn address(arguments: &Arguments) -> Option<String> {
    if let Some(Command::History(HistoryCommand::Send(send))) = &arguments.command {
        return Some(send.context.clone());
    }
    let variable = || std::env::var("DAGMAR_ADDR").ok().filter(|address| !address.is_empty());
    arguments.on.clone().or_else(variable).filter(|_| !arguments.local)
}

/// Whether the command follows a run for people, and answers with its run log for a program.
pub fn answers_with_log(command: Option<&Command>) -> bool {
    let output = match command {
        Some(Command::Run(arguments)) => arguments.output,
        Some(Command::Retry(arguments)) => arguments.output,
        Some(Command::Wait(arguments)) => arguments.output,
        _ => OutputFormat::Table,
    };
    output == OutputFormat::Json
}

/// Whether problems are reported as JSON.
pub fn speaks_json(command: Option<&Command>) -> bool {
    let output = match command {
        Some(Command::Ls(arguments)) => arguments.output,
        Some(Command::Show(arguments)) => arguments.output,
        Some(Command::Lint(arguments)) => arguments.output,
        Some(Command::Run(arguments)) if arguments.dry_run => arguments.output,
        Some(Command::Retry(arguments)) if arguments.dry_run => arguments.output,
        Some(Command::Why(arguments)) => arguments.output,
        Some(Command::Diff(arguments)) => arguments.output,
        Some(Command::Rm(arguments)) => arguments.output,
        Some(Command::Doctor(arguments)) => arguments.output,
        Some(Command::History(HistoryCommand::Catalog(arguments))) => arguments.output,
        Some(Command::Operator(OperatorCommand::Queue(arguments))) => arguments.output,
        Some(Command::Bench(arguments)) => arguments.output,
        _ => OutputFormat::Table,
    };
    output == OutputFormat::Json
}
