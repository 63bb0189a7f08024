//! `dagmar schedule`: runs pipelines on a schedule on this machine.
//!
//! No Dagmar process stays running: systemd or cron calls `dagmar schedule start`. Schedules on a
//! cluster come from `dagmar deploy` instead.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_daemon::clock;
use dagmar_standalone::schedules::{self, LocalSchedule};

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::ParameterArguments;
use crate::render::schedules as render;
use crate::session::{BaseSession, print_line};
use crate::source;

#[derive(Clone, Debug, Args)]
pub struct ScheduleArguments {
    #[command(subcommand)]
    pub action: ScheduleAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ScheduleAction {
    /// Schedule a pipeline on this machine with systemd or cron, using its `on.schedule`
    Install {
        /// Pipeline file: YAML, `flow.py` or `flow.py:NAME` [default: pipeline.yaml or pipeline.py]
        file: Option<PathBuf>,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// List schedules with their next run time and last result
    #[command(visible_alias = "list")]
    Ls,
    /// Remove a schedule
    #[command(visible_alias = "rm")]
    Remove {
        /// Schedule name or pipeline file
        schedule: PathBuf,
    },
    /// Run a schedule now, for the time at which it was last due
    Start {
        /// Schedule name
        name: String,
        /// Do nothing unless the schedule is due
        #[arg(long, hide = true)]
        if_due: bool,
    },
}

pub fn execute(session: &BaseSession, action: &ScheduleAction) -> CommandResult {
    match action {
        ScheduleAction::Install { file, parameters } => {
            install(session, file.as_deref(), parameters)?
        }
        ScheduleAction::Ls => ls(session)?,
        ScheduleAction::Remove { schedule } => {
            let name = schedules::remove(&session.project.working_dir(), schedule)?;
            print_line(format!("removed schedule {name}"))?;
        }
        // This is the command that systemd and cron run.
        ScheduleAction::Start { name, if_due } => {
            let schedule = LocalSchedule::load(name)?;
            let now = clock::wall();
            if !if_due || schedule.is_due(now)? {
                schedule.exec(now)?;
            }
        }
    }
    Ok(Exit::Success)
}

/// Schedules the pipeline as it will be in the working tree at each due time.
fn install(
    session: &BaseSession,
    file: Option<&Path>,
    parameters: &ParameterArguments,
) -> Result<(), Failure> {
    let mut source = source::build(
        session,
        source::locate(session, "schedule install", file)?,
        parameters,
    );

    // The parameters in this shell's variables are not available to a scheduled run.
    source.environment.clear();
    source.is_template = true;
    session.python.load(&mut source)?;
    let pipeline = source.compile().map_err(Failure::Rejected)?;
    let directory = &session.project.working_dir();
    let pipeline_file = file.unwrap_or(&source.file);
    let quoted_file = shell_quote(&pipeline_file.display().to_string());
    let Some(schedule) = schedules::schedule_of(&pipeline, &session.notices())? else {
        let example = match source.python {
            Some(_) => "@dg.pipeline(on={\"schedule\": \"0 6 * * MON-FRI\"})",
            None => "on: {schedule: 0 6 * * MON-FRI}",
        };
        return Err(
            Error::new(Code::Usage, format!("{quoted_file} has no `on.schedule`"))
                .with_help(format!("{example}    for 06:00 on weekdays"))
                .into(),
        );
    };

    let name = schedules::name_for(directory, pipeline_file);
    let arguments = run_arguments(parameters);
    let hints = schedules::install(&name, directory, &pipeline, &schedule, arguments)?;
    dagmar_submission::pass_env::report_stored(&pipeline, &session.notices());
    let next = render::next_time(&schedule, clock::wall());
    print_line(format!("scheduled {quoted_file}, next run on {next}"))?;
    for hint in hints.iter() {
        session.hint(&format!("  {hint}"));
    }
    Ok(())
}

fn ls(session: &BaseSession) -> Result<(), Failure> {
    let schedules = schedules::list()?;
    if schedules.is_empty() {
        session
            .hint("no schedules on this machine; create one with `dagmar schedule install FILE`");
        return Ok(());
    }
    Ok(print_line(
        render::table(&schedules, clock::wall(), &session.out).join("\n"),
    )?)
}

/// The arguments that pass the same parameters to `run`.
fn run_arguments(parameters: &ParameterArguments) -> Vec<String> {
    let ParameterArguments {
        param,
        params,
        config,
    } = parameters;
    let mut arguments = Vec::new();
    for assignment in param {
        arguments.extend(["--param".to_owned(), assignment.clone()]);
    }
    if let Some(file) = params {
        arguments.extend(["--params".to_owned(), file.display().to_string()]);
    }
    if let Some(file) = config {
        arguments.extend(["--config".to_owned(), file.display().to_string()]);
    }
    arguments
}
