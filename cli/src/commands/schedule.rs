//! `dagmar schedule`: runs pipelines on a schedule.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dagmar_api::schedules::{
    SchedulePolicy, ScheduleRequest, ScheduleSelector, check_same_pipeline, qualified_pipeline,
};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_common::schedule::Schedule;
use dagmar_compiler::{CompiledPipeline, PipelineSource};
use dagmar_standalone::schedules::{self, LocalSchedule};
use dagmar_submission::{RunOptions, SubmissionBuilder, git, run_context};
use jiff::Zoned;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::ParameterArguments;
use crate::render::schedules as render;
use crate::render::text::escaped;
use crate::session::{Session, print_line};
use crate::source;

#[derive(Clone, Debug, Args)]
pub struct ScheduleArguments {
    #[command(subcommand)]
    pub action: ScheduleAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ScheduleAction {
    /// Schedule a pipeline on this machine with systemd or cron, using its `schedule` key
    Install {
        /// Pipeline file: YAML, `flow.py` or `flow.py:NAME` [default: pipeline.yaml or pipeline.py]
        file: Option<PathBuf>,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// Schedule a pipeline on the cluster selected by --on, using its `schedule` key
    Add {
        /// Pipeline file: YAML, `flow.py` or `flow.py:NAME` [default: pipeline.yaml or pipeline.py]
        file: Option<PathBuf>,
        /// Schedule name, also the prefix of its run IDs [default: the file name without its
        /// extension, or NAME for `flow.py:NAME`]
        #[arg(long)]
        name: Option<String>,
        /// Start a run even if the previous one is still running, instead of skipping it
        #[arg(long)]
        overlap: bool,
        /// Skip runs missed during a coordinator outage instead of starting one late
        #[arg(long)]
        skip_missed: bool,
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
    /// Run a local schedule now
    Start {
        /// Schedule name
        name: String,
        /// Do nothing unless the schedule is due
        #[arg(long, hide = true)]
        if_due: bool,
    },
}

pub fn execute(session: &Session, action: &ScheduleAction) -> CommandResult {
    match action {
        ScheduleAction::Install { file, parameters } => {
            install(&session.local(), file.as_deref(), parameters)?
        }
        ScheduleAction::Add { file, name, overlap, skip_missed, parameters } => {
            let policy = SchedulePolicy { overlaps: *overlap, skips_missed: *skip_missed };
            add(session, file.as_deref(), parameters, name.as_deref(), policy)?;
        }
        ScheduleAction::Ls => ls(session)?,
        ScheduleAction::Remove { schedule } => remove(session, schedule)?,
        ScheduleAction::Start { name, if_due } => start(session, name, *if_due)?,
    }
    Ok(Exit::Success)
}

/// Schedules the pipeline as it will be in the working tree at each due time.
fn install(
    session: &Session,
    file: Option<&Path>,
    parameters: &ParameterArguments,
) -> Result<(), Failure> {
    let mut source =
        source::build(session, source::locate(session, "schedule install", file)?, parameters);
    // This shell's variables are not available to a scheduled run.
    source.environment.clear();
    session.python.load(&mut source)?;
    let argument = file.unwrap_or(&source.file);
    let name = schedules::name_for(session.project.root(), argument);
    let (pipeline, schedule) = compile(&source)?;
    let request = ScheduleRequest {
        name,
        schedule,
        submission: builder(session)?.without_code(pipeline)?,
        run_arguments: run_arguments(parameters),
        policy: SchedulePolicy::default(),
    };
    set(session, request, &format!("scheduled {}", quoted(argument)))
}

/// Schedules a snapshot of the pipeline and its project.
fn add(
    session: &Session,
    file: Option<&Path>,
    parameters: &ParameterArguments,
    name: Option<&str>,
    policy: SchedulePolicy,
) -> Result<(), Failure> {
    if session.service.shares_working_tree() {
        return Err(Error::new(Code::Usage, "`schedule add` requires a cluster")
            .with_help("dagmar schedule add FILE --on ADDRESS")
            .with_help("dagmar schedule install FILE    for this machine")
            .into());
    }
    let file = file.map(|file| within_project(session, file));
    let source = source::collect(session, "schedule add", file.as_deref(), parameters)?;
    let explicit_name = name.filter(|name| !name.is_empty());
    let stem = source.file.file_stem().unwrap_or_default().to_string_lossy();
    // Each of the pipelines in one program has its own schedule.
    let is_named = file.as_deref().is_some_and(|argument| argument != source.file);
    let pipeline_name = source.python.as_ref().filter(|_| is_named).map(|it| it.name.as_str());
    let name = explicit_name.or(pipeline_name).unwrap_or(&stem);
    let (pipeline, schedule) = compile(&source)?;
    let replaced = session.schedules.find_schedule(name)?;
    if let (Some(replaced), None) = (&replaced, explicit_name) {
        check_same_pipeline(replaced, &run_context(session.project.dir(), &pipeline))?;
    }
    let request = ScheduleRequest {
        name: name.to_owned(),
        schedule,
        submission: builder(session)?.build(pipeline)?,
        run_arguments: run_arguments(parameters),
        policy,
    };
    set(session, request, &format!("scheduled {name} on the cluster"))?;
    if let Some(replaced) = replaced {
        let (pipeline, times) = (escaped(&qualified_pipeline(&replaced)), render::times(&replaced));
        print_line(format!("  replaced the existing schedule, which ran {pipeline} at {times}"))?;
    }
    Ok(())
}

fn compile(source: &PipelineSource) -> Result<(CompiledPipeline, Schedule), Failure> {
    let pipeline = source.compile().map_err(Failure::Rejected)?;
    let schedule = pipeline.schedule.clone().ok_or_else(|| {
        let message = format!("{} has no `schedule` key", quoted(&source.file));
        Error::new(Code::Usage, message).with_help(match source.python {
            Some(_) => "@dg.pipeline(schedule=\"0 6 * * MON-FRI\")    for 06:00 on weekdays",
            None => "schedule: 0 6 * * MON-FRI    in the pipeline file, for 06:00 on weekdays",
        })
    })?;
    Ok((pipeline, schedule))
}

/// The scheduler names each run, so the submission has no run id.
fn builder(session: &Session) -> Result<SubmissionBuilder<'_>, Error> {
    let options = RunOptions { run_id: Some(RunId::new("")), ..RunOptions::default() };
    session.submission_builder().with_options(options)
}

fn set(session: &Session, request: ScheduleRequest, headline: &str) -> Result<(), Failure> {
    let time_zone = request.schedule.time_zone.clone().unwrap_or_default();
    let response = session.schedules.set_schedule(request)?;
    print_line(format!(
        "{headline}, next run on {}",
        render::due_time(response.next_time, &time_zone)
    ))?;
    response.hints.iter().for_each(|hint| session.hint(&format!("  {hint}")));
    Ok(())
}

fn ls(session: &Session) -> Result<(), Failure> {
    let schedules = session.schedules.list_schedules()?;
    if schedules.is_empty() {
        session.hint(
            "no schedules yet; create one with `dagmar schedule install FILE`, or `add` on a \
             cluster",
        );
        return Ok(());
    }
    Ok(print_line(render::table(&schedules, &session.out).join("\n"))?)
}

fn remove(session: &Session, name_or_path: &Path) -> Result<(), Failure> {
    let is_yaml = name_or_path.extension().is_some_and(|it| it == "yaml" || it == "yml");
    let may_be_file = is_yaml || name_or_path.is_file();
    let name = session.schedules.remove_schedule(&ScheduleSelector {
        name_or_path: name_or_path.to_owned(),
        project: git::project_name(session.project.root()),
        pipeline_file: may_be_file.then(|| within_project(session, name_or_path)),
    })?;
    Ok(print_line(format!("removed schedule {name}"))?)
}

/// Starts a schedule of this machine. This is the command that systemd and cron run.
fn start(session: &Session, name: &str, if_due: bool) -> Result<(), Error> {
    let schedule = LocalSchedule::load(name).map_err(|error| {
        if !matches!(session.schedules.find_schedule(name), Ok(Some(_))) {
            return error;
        }
        let message = format!("cannot start {name} manually: it is a cluster schedule");
        Error::new(Code::Usage, message)
            .with_detail("`schedule start` only supports local schedules")
            .with_help("dagmar run FILE    runs a pipeline on the cluster now")
            .with_help(
                "dagmar run --from RUN    starts a run with the parameters of a scheduled run",
            )
    })?;
    if if_due && !schedule.is_due(&Zoned::now()) {
        return Ok(());
    }
    schedule.exec()
}

/// The arguments that pass the same parameters to `run`.
fn run_arguments(parameters: &ParameterArguments) -> Vec<String> {
    let ParameterArguments { param, params, config } = parameters;
    let named = param.iter().flat_map(|text| ["--param".to_owned(), text.clone()]);
    let files = [("--params", params), ("--config", config)].into_iter();
    let files = files.filter_map(|(name, file)| Some((name, file.as_ref()?)));
    let files = files.flat_map(|(name, file)| [name.to_owned(), file.display().to_string()]);
    named.chain(files).collect()
}

/// The canonical path of a file within the project.
fn within_project(session: &Session, file: &Path) -> PathBuf {
    let relative = session.project.root().canonicalize().ok().and_then(|root| {
        let parent = root.join(file.parent()?).canonicalize().ok()?;
        Some(parent.strip_prefix(root).ok()?.join(file.file_name()?))
    });
    relative.unwrap_or_else(|| file.to_owned())
}

fn quoted(file: &Path) -> String {
    shell_quote(&file.display().to_string())
}
