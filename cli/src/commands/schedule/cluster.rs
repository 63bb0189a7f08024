//! `dagmar schedule --on`: schedules on a cluster.

use std::io::Write;
use std::path::{Path, PathBuf};

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_common::time::WallTime;
use dagmar_proto::convert::{submit_request, wall_time};
use dagmar_proto::v1;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::ScheduleAction;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::options::ParameterArguments;
use crate::render::schedules::{ClusterScheduleRow, LastOutcome, moment, recurring};
use crate::render::text::escaped;
use crate::session::Session;
use crate::session::stdout;
use crate::source;
use dagmar_client::Client;
use dagmar_submission::{RunOptions, git};

/// Returns None for actions that only apply to this machine.
pub fn perform(session: &Session, cluster: &Client, action: &ScheduleAction) -> Option<Done> {
    Some(match action {
        ScheduleAction::Add { file, name, overlap, skip_missed, parameters } => {
            let wanted = v1::Schedule {
                name: name.clone().unwrap_or_default(),
                overlaps: *overlap,
                skips_missed: *skip_missed,
                ..v1::Schedule::default()
            };
            add(session, cluster, (file.as_deref(), parameters), wanted)
        }
        ScheduleAction::Ls => ls(session, cluster),
        ScheduleAction::Remove { schedule } => remove(session, cluster, schedule),
        ScheduleAction::Start { name, if_due: false }
            if matches!(named(cluster, name), Ok(Some(_))) =>
        {
            let message = format!("{name} is a schedule of the cluster, which keeps to its times");
            Err(Error::new(Code::Usage, message)
                .with_detail("`schedule start` is for schedules of this machine")
                .with_help("dagmar run FILE    runs a pipeline on the cluster now")
                .with_help(
                    "dagmar run --from RUN    starts a run with the parameters of a scheduled one",
                )
                .into())
        }
        ScheduleAction::Install { .. } | ScheduleAction::Start { .. } => return None,
    })
}

fn add(
    session: &Session,
    cluster: &Client,
    (file, parameters): (Option<&Path>, &ParameterArguments),
    wanted: v1::Schedule,
) -> Done {
    let file = file.map(|file| within_project(session, file));
    let source = source::of(session, "schedule add", file.as_deref(), parameters)?;
    let compiled = source.compile().map_err(Failure::Rejected)?;
    let shown = shell_quote(&source.file.display().to_string());
    let schedule = compiled.schedule.clone().ok_or_else(|| {
        Error::new(Code::Usage, format!("{shown} does not say when it runs")).with_help(
            "schedule: 0 6 * * MON-FRI    as a line of the file, at 6:00 on working days",
        )
    })?;
    let stem = source.file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let name = if wanted.name.is_empty() { stem } else { wanted.name.clone() };
    let replaced = named(cluster, &name)?;
    let project = git::project_name(session.project.root());
    // Many projects have a `pipeline.yaml`, so a name is only meaningful within its project.
    let is_foreign = |other: &str| !other.is_empty() && other != project;
    if let Some(other) = &replaced
        && wanted.name.is_empty()
        && (other.pipeline != compiled.context.pipeline() || is_foreign(&other.project))
    {
        return Err(taken(other, &shown).into());
    }
    let options = RunOptions { run_id: Some(RunId::new("")), ..RunOptions::default() };
    let submission = session.submission_builder().with_options(options)?.build(compiled)?;
    let wanted = v1::Schedule {
        name: name.clone(),
        cron: schedule.times.as_str().to_owned(),
        time_zone: schedule.time_zone.unwrap_or_default(),
        submission: Some(submit_request(submission)),
        project,
        ..wanted
    };
    let next = cluster.set_schedule(wanted)?;
    let mut out = stdout();
    writeln!(out, "{name} runs by itself on the cluster, next on {}", local(next))?;
    if let Some(old) = replaced {
        let (pipeline, times) = (pipeline(&old), escaped(&times(&old)));
        writeln!(out, "  replaces the schedule of this name, which ran {pipeline} at {times}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// The canonical path of a file within the project.
fn within_project(session: &Session, file: &Path) -> PathBuf {
    let inside = session.project.root().canonicalize().ok().and_then(|root| {
        let folder = root.join(file.parent()?).canonicalize().ok()?;
        Some(folder.strip_prefix(root).ok()?.join(file.file_name()?))
    });
    inside.unwrap_or_else(|| file.to_owned())
}

fn named(cluster: &Client, name: &str) -> Result<Option<v1::ScheduleSummary>, Error> {
    Ok(cluster.schedules()?.into_iter().find(|schedule| schedule.name == name))
}

fn taken(other: &v1::ScheduleSummary, file: &str) -> Error {
    let (name, pipeline) = (&other.name, pipeline(other));
    Error::new(Code::Usage, format!("the schedule {name} runs another pipeline: {pipeline}"))
        .with_help(format!("dagmar schedule add {file} --name OTHER    keeps both"))
        .with_help(format!("dagmar schedule add {file} --name {name}    replaces that schedule"))
}

/// The pipeline of a schedule, with its project.
fn pipeline(schedule: &v1::ScheduleSummary) -> String {
    let of = if schedule.project.is_empty() { "" } else { " of " };
    format!("{}{of}{}", escaped(&schedule.pipeline), escaped(&schedule.project))
}

/// The times of a schedule, with the options that it was added with.
fn times(schedule: &v1::ScheduleSummary) -> String {
    let mut words = vec![&*schedule.cron, &*schedule.time_zone];
    words.extend(schedule.overlaps.then_some("--overlap"));
    words.extend(schedule.skips_missed.then_some("--skip-missed"));
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

fn ls(session: &Session, cluster: &Client) -> Done {
    let known = cluster.schedules()?;
    if known.is_empty() {
        session.hint("nothing runs by itself there yet: dagmar schedule add FILE");
    }
    let last = |due: v1::DueTime| match due.run.and_then(|run| RunSummary::try_from(run).ok()) {
        Some(run) => LastOutcome::Run(Box::new(run)),
        None if due.is_removed => LastOutcome::Removed,
        None => LastOutcome::Missed,
    };
    let row = |one: v1::ScheduleSummary| ClusterScheduleRow {
        next: local(one.next_time.as_ref().map(wall_time)),
        times: times(&one),
        last: one.recent.into_iter().next().map_or(LastOutcome::NotYet, last),
        name: one.name,
        pipeline: one.pipeline,
    };
    let rows: Vec<ClusterScheduleRow> = known.into_iter().map(row).collect();
    let mut out = stdout();
    for line in recurring(&rows, &session.out) {
        writeln!(out, "{line}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn remove(session: &Session, cluster: &Client, schedule: &Path) -> Done {
    let mut name = schedule.to_string_lossy();
    let is_file = schedule.is_file() || name.ends_with(".yaml") || name.ends_with(".yml");
    if is_file && named(cluster, &name)?.is_none() {
        name = name_for(session, cluster, &within_project(session, schedule))?.into();
    }
    cluster.remove_schedule(&name)?;
    let mut out = stdout();
    writeln!(out, "{name} runs by itself no more")?;
    out.flush()?;
    Ok(Exit::Success)
}

/// The schedule that runs a file of this project. If several do, the one named after the file.
fn name_for(session: &Session, cluster: &Client, file: &Path) -> Result<String, Error> {
    let project = git::project_name(session.project.root());
    let all = cluster.schedules()?;
    let own = all.iter().filter(|it| it.project == project && Path::new(&it.file) == file);
    let names: Vec<&str> = own.map(|it| &*it.name).collect();
    let (stem, file) = (file.file_stem().unwrap_or_default().to_string_lossy(), file.display());
    let (code, message) = match names[..] {
        [] => (Code::NotFound, format!("no schedule runs {file} of {}", escaped(&project))),
        [only] => return Ok(only.to_owned()),
        _ if names.contains(&&*stem) => return Ok(stem.into_owned()),
        _ => (Code::Usage, format!("several schedules run {file}: {}", names.join(", "))),
    };
    Err(Error::new(code, message)
        .with_help("dagmar schedule rm NAME    with a name from `dagmar schedule ls`"))
}

/// Formats a time in the local time zone.
fn local(time: Option<WallTime>) -> String {
    let time = time.and_then(|time| Timestamp::from_microsecond(time.0).ok());
    time.map_or_else(String::new, |time| moment(&time.to_zoned(TimeZone::system())))
}
