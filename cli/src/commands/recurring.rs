//! `dagmar schedule --on`: runs that a cluster begins by itself.

use std::io::Write;
use std::path::Path;

use dagmar_common::problem::{Code, Problem, shell_word};
use dagmar_common::record::RunSummary;
use dagmar_common::time::WallTime;
use dagmar_proto::convert::{submit_request, wall_time};
use dagmar_proto::v1;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::{Session, run, source, stdout};
use crate::arguments::{ParameterArguments, RunArguments, ScheduleAction};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::local::client::Client;
use crate::render::schedules::{Recurring, moment, recurring};

/// None for actions that are about this machine.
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
        ScheduleAction::Remove { schedule } => remove(cluster, schedule),
        ScheduleAction::Install { .. } | ScheduleAction::Start { .. } => return None,
    })
}

fn add(
    session: &Session,
    cluster: &Client,
    (file, parameters): (Option<&Path>, &ParameterArguments),
    wanted: v1::Schedule,
) -> Done {
    let source = source::of(session, "schedule add", file, parameters)?;
    let compiled = session.wires.compile(&source).map_err(Failure::Rejected)?;
    let shown = shell_word(&source.file.display().to_string());
    let schedule = compiled.schedule.clone().ok_or_else(|| {
        Problem::new(Code::Usage, format!("{shown} does not say when it runs"))
            .try_this("schedule: 0 6 * * MON-FRI    as a line of the file, at 6:00 on working days")
    })?;
    let code = run::copy_project(session, &compiled.graph, super::follow::Verbosity::Normal)?;
    let arguments = RunArguments::default();
    let submission = run::submission(session, (&source, compiled), &None, &arguments, Some(code))?;
    let stem = source.file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let wanted = v1::Schedule {
        name: if wanted.name.is_empty() { stem } else { wanted.name },
        cron: schedule.times.as_str().to_owned(),
        time_zone: schedule.time_zone.unwrap_or_default(),
        submission: Some(submit_request(submission)),
        ..wanted
    };
    let name = wanted.name.clone();
    let next = cluster.set_schedule(wanted)?;
    let mut out = stdout();
    writeln!(out, "{name} runs by itself on the cluster, next on {}", local(next))?;
    out.flush()?;
    Ok(Exit::Success)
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
    let last = |due: v1::DueTime| due.run.and_then(|run| RunSummary::try_from(run).ok());
    let row = |one: v1::ScheduleSummary| Recurring {
        next: local(one.next_time.as_ref().map(wall_time)),
        times: times(&one),
        last: one.recent.into_iter().next().map(last),
        name: one.name,
        pipeline: one.pipeline,
    };
    let rows: Vec<Recurring> = known.into_iter().map(row).collect();
    let mut out = stdout();
    for line in recurring(&rows, &session.out) {
        writeln!(out, "{line}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn remove(cluster: &Client, schedule: &Path) -> Done {
    let name = schedule.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    cluster.remove_schedule(&name)?;
    let mut out = stdout();
    writeln!(out, "{name} runs by itself no more")?;
    out.flush()?;
    Ok(Exit::Success)
}

/// A moment by the clock of this machine.
fn local(time: Option<WallTime>) -> String {
    let time = time.and_then(|time| Timestamp::from_microsecond(time.0).ok());
    time.map_or_else(String::new, |time| moment(&time.to_zoned(TimeZone::system())))
}
