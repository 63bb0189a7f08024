//! `dagmar ls`: the runs of this directory, newest first.

use std::io::Write;

use dagmar_api::RunService;
use dagmar_common::ids::RunId;
use dagmar_common::record::json::{JsonWriter, write_summary};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::WallTime;

use crate::arguments::{LsArguments, OutputFormat};
use crate::exit::Exit;
use crate::failure::Done;
use crate::render::table::{self, RunRow};
use dagmar_standalone::live::{self, Standing};
use dagmar_standalone::sent;

use super::find::{Known, newest};
use super::{Session, stdout};

/// Runs listed without `--all`. Live runs are always listed, and count first.
const SHOWN: usize = 20;

pub fn perform(session: &Session, arguments: &LsArguments) -> Done {
    let filter = &arguments.filter;
    let most = if arguments.all { usize::MAX } else { SHOWN };
    let known = newest(session, (filter.is_empty() && !arguments.all).then_some(most))?;
    for damage in &known.damage {
        session.hint(&format!("warning: {damage}"));
    }
    let found = rows(session, &known).filter(|row| filter.wants(&row.summary, row.is_interrupted));
    let mut rows: Vec<RunRow> = found.collect();
    let is_live = |row: &RunRow| row.summary.status == RunStatus::Running;
    let (all, mut listed) = (rows.len(), rows.iter().filter(|row| is_live(row)).count());
    rows.retain(|row| {
        listed += usize::from(!is_live(row));
        is_live(row) || listed <= most
    });
    let older = all - rows.len() + known.older;
    let mut out = stdout();
    match arguments.output {
        OutputFormat::Json => json(&mut out, &rows)?,
        OutputFormat::Table if arguments.quiet => {
            for row in &rows {
                writeln!(out, "{}", row.summary.run_id)?;
            }
        }
        OutputFormat::Table if known.runs.is_empty() => {
            session.hint("no runs here yet: dagmar run FILE");
        }
        OutputFormat::Table if rows.is_empty() => session.hint("no run here is like that"),
        OutputFormat::Table => {
            for line in table::runs(&rows, now(), &session.out) {
                writeln!(out, "{line}")?;
            }
        }
    }
    out.flush()?;
    let interrupted = rows.iter().find(|row| row.is_interrupted);
    if let (OutputFormat::Table, false, Some(row)) =
        (arguments.output, arguments.quiet, interrupted)
    {
        session.hint(&format!("go on: dagmar resume {}", row.summary.run_id));
    }
    if older > 0 && arguments.output == OutputFormat::Table {
        session.hint(&format!("{older} older runs: dagmar ls --all"));
    }
    Ok(Exit::Success)
}

/// Rows of runs, newest first; the owners of live ones are asked for their state.
pub fn rows(session: &Session, known: &Known) -> impl Iterator<Item = RunRow> {
    let row = move |summary: &RunSummary| {
        let mut row = RunRow { summary: summary.clone(), is_interrupted: false };
        match known.standings.get(&summary.run_id) {
            None | Some(Standing::Ended) => {}
            Some(Standing::Interrupted) => row.is_interrupted = true,
            // Nothing more is known of it yet.
            Some(Standing::Owned(owner)) if owner.is_starting() => {}
            Some(standing @ Standing::Owned(owner)) => {
                let answer = owner.connect(&summary.run_id).and_then(|client| client.list());
                match answer {
                    Ok(runs) => {
                        let own = runs.into_iter().find(|run| run.run_id == summary.run_id);
                        row.summary = own.unwrap_or(row.summary);
                    }
                    // The run has ended since it was listed.
                    Err(_)
                        if owner.is_starting() || !stands(session, &summary.run_id, standing) => {}
                    Err(error) => session.hint(&format!("warning: {error}")),
                }
            }
        }
        if session.cluster.is_none()
            && summary.status != RunStatus::Succeeded
            && let Ok(Some(on)) = sent::cluster_of(&session.project, &summary.run_id)
        {
            row.summary.reason = format!("sent to {on}");
        }
        row
    };
    known.runs.iter().rev().map(row)
}

fn stands(session: &Session, run: &RunId, standing: &Standing) -> bool {
    live::look(&session.project, run).is_ok_and(|found| found.as_ref() == Some(standing))
}

fn json(out: &mut impl Write, rows: &[RunRow]) -> std::io::Result<()> {
    let mut json = JsonWriter::new(out);
    json.begin_array()?;
    for RunRow { summary, is_interrupted } in rows {
        write_summary(&mut json, summary, *is_interrupted)?;
    }
    json.end_array()?;
    json.finish().map(|_| ())
}

pub fn now() -> WallTime {
    WallTime(jiff::Timestamp::now().as_microsecond())
}
