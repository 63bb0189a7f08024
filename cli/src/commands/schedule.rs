//! `dagmar schedule`: runs pipelines on a schedule.

mod cluster;

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::record::RunSummary;
use dagmar_runs::index;
use jiff::Zoned;

use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::options::ParameterArguments;
use crate::render::schedules::{self as render, Row};
use crate::schedules::{self, Keeper, Note, name_of};
use dagmar_standalone::Project;

use crate::session::Session;
use crate::session::stdout;
use crate::source;
use clap::Args;
use clap::Subcommand;
use std::path::PathBuf;

/// The tag of scheduled runs.
const TAG: &str = "scheduled";

/// Variables that scheduled runs inherit from the shell that added the schedule.
const KEPT: [&str; 4] = ["PATH", "VIRTUAL_ENV", "PYTHONPATH", "DAGMAR_DIR"];

#[derive(Clone, Debug, Args)]
pub struct ScheduleArguments {
    #[command(subcommand)]
    pub action: ScheduleAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ScheduleAction {
    /// Let systemd or cron run a pipeline at the times of its `schedule`
    Install {
        /// The pipeline; without it pipeline.yaml or pipeline.yml
        file: Option<PathBuf>,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// Let a cluster run a pipeline at the times of its `schedule`: with --on
    Add {
        /// The pipeline; without it pipeline.yaml or pipeline.yml
        file: Option<PathBuf>,
        /// The beginning of the names of its runs; by default that of the file
        #[arg(long)]
        name: Option<String>,
        /// Begin also while the run before still goes on; otherwise that time is left out
        #[arg(long)]
        overlap: bool,
        /// Leave out times at which no coordinator was there, instead of a late run
        #[arg(long)]
        skip_missed: bool,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// List your schedules, with the next run of each and how the last one ended
    #[command(visible_alias = "list")]
    Ls,
    /// Run a pipeline by itself no more
    #[command(visible_alias = "rm")]
    Remove {
        /// The pipeline file, or the name of the schedule
        schedule: PathBuf,
    },
    /// Run a scheduled pipeline at once, with the same surroundings as at its times
    Start {
        /// The name of the schedule
        name: String,
        /// Do nothing unless this is one of its times
        #[arg(long, hide = true)]
        if_due: bool,
    },
}

pub fn perform(session: &Session, action: &ScheduleAction) -> Done {
    if let Some(cluster) = &session.cluster
        && let Some(done) = cluster::perform(session, cluster, action)
    {
        return done;
    }
    match action {
        ScheduleAction::Add { .. } => {
            Err(Error::new(Code::Usage, "`schedule add` is for a cluster")
                .with_help("dagmar schedule add FILE --on ADDRESS")
                .with_help("dagmar schedule install FILE    for this machine")
                .into())
        }
        ScheduleAction::Install { file, parameters } => {
            install(session, file.as_deref(), parameters)
        }
        ScheduleAction::Ls => ls(session),
        ScheduleAction::Remove { schedule } => remove(session, schedule),
        ScheduleAction::Start { name, if_due } => start(name, *if_due),
    }
}

fn install(session: &Session, file: Option<&Path>, parameters: &ParameterArguments) -> Done {
    let mut source = source::of(session, "schedule install", file, parameters)?;
    // This shell's variables are not available to a scheduled run.
    source.environment.clear();
    let compiled = source.compile().map_err(Failure::Rejected)?;
    let shown = shell_quote(&source.file.display().to_string());
    let schedule = compiled.schedule.ok_or_else(|| {
        Error::new(Code::Usage, format!("{shown} does not say when it runs")).with_help(
            "schedule: 0 6 * * MON-FRI    as a line of the file, at 6:00 on working days",
        )
    })?;
    let kept = KEPT.iter().filter_map(|name| {
        let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
        Some(((*name).to_owned(), value))
    });
    let note = Note {
        directory: session.project.root().to_owned(),
        file: source.file,
        cron: schedule.times.as_str().to_owned(),
        time_zone: schedule.time_zone.clone(),
        arguments: words_of(parameters),
        environment: kept.collect::<BTreeMap<_, _>>(),
    };
    let name = name_of(&note.directory, &note.file);
    let keeper = schedules::install(&name, &note, &schedule)?;
    let mut out = stdout();
    let next = note.next(&Zoned::now()).map_or_else(String::new, |next| render::moment(&next));
    writeln!(out, "{shown} runs by itself, next on {next}")?;
    out.flush()?;
    session.hint(&match keeper {
        Keeper::Systemd => format!(
            "  kept by    systemd, also without you after: loginctl enable-linger\n  \
             messages   journalctl --user -u dagmar-{name}"
        ),
        Keeper::Cron => "  kept by    cron: crontab -l".to_owned(),
    });
    session.hint(&format!("  try it     dagmar schedule start {name}"));
    Ok(Exit::Success)
}

/// The arguments that pass the same parameters to `run`.
fn words_of(parameters: &ParameterArguments) -> Vec<String> {
    let ParameterArguments { param, params, config } = parameters;
    let named = param.iter().flat_map(|text| ["--param".to_owned(), text.clone()]);
    let files = [("--params", params), ("--config", config)].into_iter();
    let files = files.filter_map(|(name, file)| Some((name, file.as_ref()?)));
    let files = files.flat_map(|(name, file)| [name.to_owned(), file.display().to_string()]);
    named.chain(files).collect()
}

fn ls(session: &Session) -> Done {
    let known = schedules::list()?;
    if known.is_empty() {
        session.hint("nothing runs by itself yet: dagmar schedule install FILE");
    }
    let now = Zoned::now();
    let rows = known.into_iter().map(|(name, note)| {
        let last = last_run(&note);
        Row { next: note.next(&now), name, note, last }
    });
    let rows: Vec<Row> = rows.collect();
    let mut out = stdout();
    for line in render::table(&rows, &session.out) {
        writeln!(out, "{line}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// The latest scheduled run; None if there is none or the directory is unreadable.
fn last_run(note: &Note) -> Option<RunSummary> {
    let state = note.environment.get("DAGMAR_DIR");
    let project = Project::with_state(&note.directory, state.map(String::as_str));
    let runs = index::read(&project.history()).ok()?.runs;
    let file = note.file.display().to_string();
    runs.into_iter().rev().find(|run| run.tag == TAG && run.pipeline == file)
}

fn remove(session: &Session, schedule: &Path) -> Done {
    let by_file = name_of(session.project.root(), schedule);
    let text = schedule.display().to_string();
    if !schedules::remove(&by_file)? && !schedules::remove(&text)? {
        return Err(Error::new(Code::NotFound, format!("{text} has no schedule"))
            .with_help("dagmar schedule ls")
            .into());
    }
    let mut out = stdout();
    writeln!(out, "{text} runs by itself no more")?;
    out.flush()?;
    Ok(Exit::Success)
}

fn start(name: &str, if_due: bool) -> Done {
    let note = schedules::read(name)?;
    if if_due && !note.is_due(&Zoned::now()) {
        return Ok(Exit::Success);
    }
    let program = std::env::current_exe()?;
    let mut run = Command::new(program);
    run.args(["run", "--tag", TAG]).args(&note.arguments).arg(&note.file);
    let error = run.current_dir(&note.directory).envs(&note.environment).exec();
    let message = format!("cannot run {} in {}", note.file.display(), note.directory.display());
    Err(Error::new(Code::Storage, message).with_detail(error.to_string()).into())
}
