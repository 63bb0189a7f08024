//! `dagmar ls`: lists runs, newest first.

use std::io::Write;

use dagmar_api::list_runs;
use dagmar_common::error::Error;
use dagmar_common::record::RunStatus;
use dagmar_common::record::json::{JsonWriter, write_summary};
use dagmar_common::record::list::ListRunsQuery;
use dagmar_daemon::clock;

use crate::exit::Exit;
use crate::failure::Done;
use crate::options::OutputFormat;
use crate::options::RunFilter;
use crate::render::table::{self, RunRow};
use crate::session::{Session, stdout};
use clap::Args;

/// How many runs are listed without `--all`. Live runs are always listed, and count first.
const DEFAULT_LIMIT: usize = 20;

#[derive(Clone, Debug, Args)]
pub struct LsArguments {
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Show all runs, not only the newest
    #[arg(long)]
    pub all: bool,
    /// Print run ids and nothing else
    #[arg(short, long)]
    pub quiet: bool,
    #[command(flatten)]
    pub filter: RunFilter,
}

pub fn perform(session: &Session, arguments: &LsArguments) -> Done {
    let (rows, has_more) = rows(session, arguments)?;
    let mut out = stdout();
    match arguments.output {
        OutputFormat::Json => write_json(&mut out, &rows)?,
        OutputFormat::Table if arguments.quiet => {
            rows.iter().try_for_each(|row| writeln!(out, "{}", row.summary.run_id))?;
        }
        OutputFormat::Table if rows.is_empty() && arguments.filter.is_empty() => {
            session.hint("no runs here yet: dagmar run FILE");
        }
        OutputFormat::Table if rows.is_empty() => session.hint("no run matches"),
        OutputFormat::Table => {
            for line in table::runs(&rows, clock::wall(), &session.out) {
                writeln!(out, "{line}")?;
            }
        }
    }
    out.flush()?;
    if arguments.output == OutputFormat::Table {
        if let Some(row) = rows.iter().find(|row| row.is_interrupted && !arguments.quiet) {
            session.hint(&format!("continue it: dagmar resume {}", row.summary.run_id));
        }
        if has_more {
            session.hint("older runs: dagmar ls --all");
        }
    }
    Ok(Exit::Success)
}

/// Returns the rows to show, and whether older runs are left out.
fn rows(session: &Session, arguments: &LsArguments) -> Result<(Vec<RunRow>, bool), Error> {
    let (service, query) = (&*session.service, arguments.filter.query());
    let limit = if arguments.all { usize::MAX } else { DEFAULT_LIMIT };
    let (mut runs, has_more) = list_runs(service, query.clone(), limit)?;
    if has_more && (query.statuses.is_empty() || query.statuses.contains(&RunStatus::Running)) {
        let live = ListRunsQuery { statuses: vec![RunStatus::Running], ..query };
        let (live, _) = list_runs(service, live, usize::MAX)?;
        runs.retain(|run| live.iter().all(|live| live.run_id != run.run_id));
        runs.truncate(limit.saturating_sub(live.len()));
        runs.extend(live);
        runs.sort_by(|a, b| (b.submitted, &b.run_id).cmp(&(a.submitted, &a.run_id)));
    }
    let rows = runs.into_iter().map(RunRow::from);
    let rows = rows.filter(|row| arguments.filter.wants(&row.summary, row.is_interrupted));
    Ok((rows.collect(), has_more))
}

fn write_json(out: &mut impl Write, rows: &[RunRow]) -> std::io::Result<()> {
    let mut json = JsonWriter::new(out);
    json.begin_array()?;
    for row in rows {
        write_summary(&mut json, &row.summary)?;
    }
    json.end_array()?;
    json.finish().map(drop)
}
