//! The table of schedules, with their next time and their last result.

use dagmar_common::record::RunSummary;
use jiff::Zoned;

use super::Screen;
use super::screen::{MISSED, mark_of_run};
use super::table::{Cell, Table};
use super::text::escaped;
use crate::schedules::Note;

/// A schedule on this machine.
pub struct Row {
    pub name: String,
    pub note: Note,
    pub next: Option<Zoned>,
    pub last: Option<RunSummary>,
}

/// A schedule of a cluster.
pub struct ClusterScheduleRow {
    pub name: String,
    pub last: LastOutcome,
    pub next: String,
    pub times: String,
    pub pipeline: String,
}

/// The outcome of a schedule's last due time.
pub enum LastOutcome {
    NotYet,
    Missed,
    Removed,
    Run(Box<RunSummary>),
}

pub fn recurring(rows: &[ClusterScheduleRow], screen: &Screen) -> Vec<String> {
    let heads = ["SCHEDULE", "LAST", "RUN", "NEXT", "TIMES", "PIPELINE"];
    let mut table = Table::new(&heads, &["TIMES", "RUN"]);
    for row in rows {
        let (state, run) = match &row.last {
            LastOutcome::NotYet => (Cell::plain("-"), ""),
            LastOutcome::Missed => (Cell::marked(MISSED), ""),
            LastOutcome::Removed => (Cell::plain("removed"), ""),
            LastOutcome::Run(run) => (Cell::marked(mark_of_run(run.status)), run.run_id.as_str()),
        };
        table.row(vec![
            Cell::plain(&escaped(&row.name)),
            state,
            Cell::plain(run),
            Cell::plain(&row.next),
            Cell::plain(&escaped(&row.times)),
            Cell::plain(&escaped(&row.pipeline)),
        ]);
    }
    if rows.is_empty() { Vec::new() } else { table.lines(screen) }
}

pub fn table(rows: &[Row], screen: &Screen) -> Vec<String> {
    if rows.is_empty() {
        return Vec::new();
    }
    let heads = ["SCHEDULE", "LAST", "RUN", "NEXT", "TIMES", "PIPELINE"];
    let mut table = Table::new(&heads, &["TIMES", "RUN"]);
    for Row { name, note, next, last } in rows {
        let state = last.as_ref().map(|run| Cell::marked(mark_of_run(run.status)));
        let run = last.as_ref().map_or("", |run| run.run_id.as_str());
        table.row(vec![
            Cell::plain(name),
            state.unwrap_or_else(|| Cell::plain("-")),
            Cell::plain(run),
            Cell::plain(&next.as_ref().map_or_else(String::new, moment)),
            Cell::plain(&note.cron),
            Cell::plain(&escaped(&note.directory.join(&note.file).display().to_string())),
        ]);
    }
    table.lines(screen)
}

/// `Mon 21 Dec 06:00 CET`
pub fn moment(time: &Zoned) -> String {
    time.strftime("%a %-d %b %H:%M %Z").to_string()
}
