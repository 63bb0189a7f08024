//! The commands, one file for each verb, and the session they share.

mod access;
mod alone;
mod amend;
mod approve;
mod before;
mod cancel;
mod causes;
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
mod edited;
mod execute_step;
mod explain;
mod export;
mod fetch;
mod find;
mod foresight;
mod gc;
mod help;
mod images;
mod init;
mod lineage;
mod lint;
mod logs;
mod ls;
mod metrics;
mod open;
mod own;
mod parcel;
mod pause;
mod picture;
mod plan;
mod queue;
mod recurring;
mod reproduce;
mod rerun;
mod resume;
mod retry;
mod reuse;
mod rm;
mod run;
mod scale;
mod schedule;
mod send;
mod shell;
pub mod show;
mod single;
mod source;
mod top;
mod ui;
mod wait;
mod why;
mod workers;

use std::path::Path;

use dagmar_client::connection::{PORT, Places};
use dagmar_common::error::{Code, Error};

use crate::arguments::{
    Arguments, CatalogAction, Command, HistoryCommand, OperatorCommand, OutputFormat, WorkerCommand,
};
use crate::exit::Exit;
use crate::failure::Done;
use dagmar_client::Client;
use dagmar_client::contexts;

use crate::follow;
use crate::session::{Session, stdout};
pub use completion::{answer_shell, runs, runs_and_files};
use dagmar_standalone::{archiving as finish, signals};
pub use dev::signal;

pub fn perform(session: &Session, arguments: Arguments) -> Done {
    if arguments.local && arguments.on.is_some() {
        let error = Error::new(Code::Usage, "--local and --on contradict each other");
        return Err(error.with_help("the same with only one of them").into());
    }
    // The one place that chooses between a cluster and the directory.
    let session = &match cluster_address(&arguments)? {
        Some(address) => session.on_cluster(&address, arguments.token_file.as_deref())?,
        None if uses_runs(arguments.command.as_ref()) => {
            session.project.check_state()?;
            session.project.make_files_for_caller();
            session.clone()
        }
        None => session.clone(),
    };
    let (on, token_file) = (address(&arguments), arguments.token_file.as_deref());
    match arguments.command {
        None => help::first_steps(),
        Some(Command::Run(run)) => run::perform(session, &run, arguments.local),
        Some(Command::Ls(arguments)) => ls::perform(session, &arguments),
        Some(Command::Show(arguments)) => show::perform(session, &arguments),
        Some(Command::Logs(arguments)) => logs::perform(session, &arguments),
        Some(Command::Wait(arguments)) => wait::perform(session, &arguments),
        Some(Command::Rerun(arguments)) => rerun::perform(session, &arguments),
        Some(Command::Diff(arguments)) => diff::perform(session, &arguments),
        Some(Command::History(command)) => of_history(session, &command),
        Some(Command::Rm(arguments)) => rm::perform(session, &arguments),
        Some(Command::Fetch(arguments)) => fetch::perform(session, &arguments),
        Some(Command::Graph(arguments)) => picture::graph(session, &arguments),
        Some(Command::Timeline(arguments)) => picture::timeline(session, &arguments),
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
        Some(Command::Doctor) => doctor::perform(session),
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

fn of_history(session: &Session, command: &HistoryCommand) -> Done {
    match command {
        HistoryCommand::Amend(arguments) => amend::perform(session, arguments),
        HistoryCommand::Plan(arguments) => plan::perform(session, arguments),
        HistoryCommand::Reproduce(arguments) => reproduce::perform(session, arguments),
        HistoryCommand::Catalog(arguments) => match &arguments.action {
            CatalogAction::Lineage { file } => lineage::perform(session, file),
            CatalogAction::Path { files } => lineage::paths(session, files),
            CatalogAction::Gc { older_than, dry_run } => {
                gc::perform(session, *older_than, *dry_run)
            }
        },
        HistoryCommand::Export(arguments) => parcel::export(session, arguments),
        HistoryCommand::Import(arguments) => parcel::import(session, arguments),
        HistoryCommand::Metrics(arguments) => metrics::perform(session, arguments),
        HistoryCommand::Send(arguments) => send::perform(session, arguments),
        HistoryCommand::Open(arguments) => open::perform(session, arguments),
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
                | Command::Doctor
                | Command::Completion(_)
                | Command::Man(_)
                | Command::Schedule(_)
                | Command::Coordinator(_)
                | Command::Worker(_)
                | Command::Operator(_)
                | Command::Version
                | Command::Help(_)
                | Command::History(HistoryCommand::Open(_))
                | Command::Supervisor
        )
    )
}

/// The cluster that the command is about, if any.
fn cluster_address(arguments: &Arguments) -> Result<Option<String>, Error> {
    use Command::{
        Approve, Cancel, Diff, Doctor, Graph, Logs, Ls, Rerun, Resume, Retry, Rm, Run, Show,
        Timeline, Top, Ui, Wait, Why,
    };
    let is_about_runs = match &arguments.command {
        Some(Run(_) | Ls(_) | Show(_) | Logs(_) | Wait(_) | Timeline(_) | Ui(_) | Why(_)) => true,
        Some(Cancel(_) | Resume(_) | Retry(_) | Rm(_) | Top(_) | Doctor) => true,
        Some(Rerun(_) | Diff(_) | Approve(_)) => true,
        Some(Command::Pause(_) | Command::Schedule(_) | Command::Shell(_)) => true,
        Some(Command::History(HistoryCommand::Open(_))) => false,
        Some(Command::Fetch(fetch)) => fetch::is_run(fetch),
        Some(Command::History(_) | Command::Bench(_)) => true,
        // The argument can be a file, which no coordinator has to know.
        Some(Graph(graph)) => !Path::new(&graph.what).is_file(),
        _ => false,
    };
    let Some(address) = address(arguments).filter(|_| is_about_runs) else { return Ok(None) };
    if let Some(Command::History(HistoryCommand::Import(_))) = arguments.command {
        return Err(parcel::not_into(&address));
    }
    Ok(Some(address))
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
        Some(Command::History(HistoryCommand::Amend(arguments))) => arguments.output,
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
        Some(Command::History(HistoryCommand::Plan(arguments))) => arguments.output,
        Some(Command::Why(arguments)) => arguments.output,
        Some(Command::Operator(OperatorCommand::Queue(arguments))) => arguments.output,
        Some(Command::Bench(arguments)) => arguments.output,
        _ => OutputFormat::Table,
    };
    output == OutputFormat::Json
}
