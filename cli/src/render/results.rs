//! Formats aliases and invalidations for `dagmar catalog` and `dagmar show`.
//!
//! The API describes both invalidated and stale runs with a `ResultProblem`.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_types::formatting::format_count;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;
use serde_json::{Value as Json, json};

use super::fields::{non_empty, time_json};
use super::screen::Screen;
use super::table::{Cell, Table};
use super::text::escaped;

/// Formats the result that an alias points to, such as `train-7/fit:model`.
fn target(alias: &v1::Alias) -> String {
    let mut text = non_empty(&alias.run_id).unwrap_or("-").to_owned();
    for (separator, part) in [('/', &alias.step), (':', &alias.output)] {
        if !part.is_empty() {
            text.push(separator);
            text.push_str(part);
        }
    }
    escaped(&text)
}

fn alias_status(alias: &v1::Alias) -> &'static str {
    match &alias.problem {
        Some(problem) if problem.stale => "stale",
        Some(_) => "invalidated",
        None if alias.run_id.is_empty() => "deleted",
        None => "ok",
    }
}

pub fn problem_text(problem: &v1::ResultProblem) -> String {
    let prefix = if problem.stale { "stale: " } else { "" };
    escaped(&format!("{prefix}{}", problem.reason))
}

pub fn alias_change(alias: &v1::Alias, previous: Option<&v1::Alias>) -> String {
    let change = match non_empty(&alias.run_id) {
        Some(_) => format!("{} points to {}", alias.name, target(alias)),
        None => format!("deleted {}", alias.name),
    };
    match previous {
        Some(previous) => format!("{change} (was {})", target(previous)),
        None => change,
    }
}

pub fn alias_table(aliases: &[v1::Alias], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["ALIAS", "TARGET", "STATUS", "SET", "BY", "NOTE"]);
    for alias in aliases {
        let time = alias.set_time.as_ref().map(wall_time);
        let cells = [
            escaped(&alias.name),
            target(alias),
            alias_status(alias).to_owned(),
            time.map(WallTime::rfc3339_seconds).unwrap_or_default(),
            escaped(&alias.user),
            escaped(&alias.comment),
        ];
        table.plain_row(&cells);
    }
    table.lines(screen)
}

pub fn alias_json(alias: &v1::Alias) -> Json {
    let problem = alias.problem.as_ref();
    json!({
        "name": alias.name,
        "run_id": non_empty(&alias.run_id),
        "generation": alias.generation,
        "step": non_empty(&alias.step),
        "output": non_empty(&alias.output),
        "status": alias_status(alias),
        "reason": problem.map(problem_text),
        "user": alias.user,
        "message": alias.comment,
        "time": time_json(alias.set_time.as_ref().map(wall_time)),
    })
}

fn stale_table(runs: &[v1::StaleRun], total: u64, screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["STALE RUN", "PIPELINE", "PARTITION"]);
    for run in runs {
        let name = match run.generation {
            0 => run.run_id.clone(),
            retry => format!("{} (retry {retry})", run.run_id),
        };
        let cells = [&name, &run.pipeline, &run.partition];
        table.row(
            cells
                .iter()
                .map(|text| Cell::plain(&escaped(text)))
                .collect(),
        );
    }
    let mut lines = table.lines(screen);
    let omitted = total.saturating_sub(runs.len() as u64);
    if omitted > 0 {
        lines.push(format!("and {omitted} more"));
    }
    lines
}

pub fn invalidation_lines(
    run: &RunId,
    response: &v1::InvalidateRunResponse,
    is_dry_run: bool,
    screen: &Screen,
) -> Vec<String> {
    let verb = if is_dry_run {
        "would invalidate"
    } else {
        "invalidated"
    };
    let count = response.stale_run_count;
    let mut lines = vec![format!(
        "{verb} {run}; {} built from it",
        format_count(count, "run")
    )];
    if count > 0 {
        lines.push(String::new());
        lines.extend(stale_table(&response.stale_runs, count, screen));
    }
    if !response.aliases.is_empty() {
        lines.push(String::new());
        lines.extend(alias_table(&response.aliases, screen));
    }
    lines
}

pub fn invalidation_json(run: &RunId, response: &v1::InvalidateRunResponse) -> Json {
    let stale = response.stale_runs.iter().map(|stale| {
        json!({
            "run_id": stale.run_id,
            "generation": stale.generation,
            "pipeline": stale.pipeline,
            "partition": non_empty(&stale.partition),
        })
    });
    json!({
        "run_id": run.as_str(),
        "stale_runs": Json::from_iter(stale),
        "stale_run_count": response.stale_run_count,
        "aliases": Json::from_iter(response.aliases.iter().map(alias_json)),
    })
}

/// The paragraphs of `dagmar show` about a run's aliases, and the runs that it has made stale.
pub fn run_lines(response: &v1::GetResultStatusResponse, screen: &Screen) -> Vec<String> {
    let mut lines = Vec::new();
    if !response.replacing_run_id.is_empty() {
        let run = escaped(&response.replacing_run_id);
        lines.push(String::new());
        lines.push(format!("replaced: {run} has written its partition since"));
    }
    if !response.aliases.is_empty() {
        lines.push(String::new());
        lines.extend(alias_table(&response.aliases, screen));
    }
    if response.problem.is_some() && response.stale_run_count > 0 {
        lines.push(String::new());
        lines.extend(stale_table(
            &response.stale_runs,
            response.stale_run_count,
            screen,
        ));
    }
    lines
}
