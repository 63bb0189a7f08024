//! `dagmar open`: looks at the run in an exported file, without importing it.

use clap::Parser as _;
use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::ids::RunId;
use dagmar_storage::files;

use crate::arguments::{Arguments, Command, OpenArguments, UiArguments};
use crate::exit::Exit;
use crate::failure::Done;
use crate::usage;
use dagmar_standalone::Project;

use super::{Session, logs, ls, parcel, picture, show, ui, why};

pub fn perform(session: &Session, arguments: &OpenArguments) -> Done {
    let question = arguments.question.iter().map(String::as_str);
    let asked = match Arguments::try_parse_from(std::iter::once("dagmar").chain(question)) {
        Ok(asked) => asked,
        Err(error) => {
            usage::tell(&error);
            return Ok(Exit::of_code(error.exit_code()).unwrap_or(Exit::Usage));
        }
    };
    let aside = files::private_temp_dir()?;
    let opened = Some(arguments.file.display().to_string());
    let project = Project::at(aside.path());
    let mut session = session.in_project(project);
    session.opened = opened;
    let session = &session;
    let runs = parcel::look_into(session, &arguments.file)?;
    match asked.command {
        None => ui::perform(session, &page(&runs)),
        Some(Command::Ui(arguments)) => ui::perform(session, &arguments),
        Some(Command::Ls(arguments)) => ls::perform(session, &arguments),
        Some(Command::Show(arguments)) => show::perform(session, &arguments),
        Some(Command::Logs(arguments)) => logs::perform(session, &arguments),
        Some(Command::Why(arguments)) => why::perform(session, &arguments),
        Some(Command::Graph(arguments)) => picture::graph(session, &arguments),
        Some(Command::Timeline(arguments)) => picture::timeline(session, &arguments),
        Some(_) => Err(only_shown(&arguments.file.display().to_string()).into()),
    }
}

fn page(runs: &[RunId]) -> UiArguments {
    let run = runs.first().map(RunId::to_string);
    UiArguments { run, ..UiArguments::default() }
}

/// Lets hints on what to type next speak of the opened file.
pub fn reword(lines: &mut [String], file: &str) {
    let file = shell_word(file);
    for line in lines {
        if let Some(logs) = line.strip_prefix("  logs   dagmar ") {
            *line = format!("  logs   dagmar open {file} {logs}");
        } else if let Some(retry) = line.strip_prefix("  again  ") {
            *line = format!("  again  dagmar import {file}    and then {retry}");
        }
    }
}

/// The answer to a command that would change a run of an opened file.
pub fn only_shown(file: &str) -> Error {
    let file = shell_word(file);
    Error::new(Code::Usage, format!("the runs in {file} are only shown"))
        .with_detail("ui, ls, show, logs, why, graph and timeline look at them")
        .with_help(format!("dagmar import {file}    and then the same command"))
}
