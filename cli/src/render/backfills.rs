//! Formats the plans and the progress of backfills, as text and as JSON.
//!
//! A plan lists the partitions that a backfill will build.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1::{self, BackfillFilter};
use dagmar_types::formatting::format_count;
use serde_json::{Value as Json, json};

use super::fields::{enum_word, non_empty, nonzero_counts, time_json};
use super::table::{Cell, Table};
use super::text::escaped;
use super::{Screen, partitions};

/// Every partition of a plan, for a dry run.
pub fn full_plan(plan: &v1::CreateBackfillResponse, screen: &Screen) -> Vec<String> {
    let mut lines = partitions::table_with_pipelines(&plan.partitions, screen);
    if !plan.outdated.is_empty() {
        lines.push("the rebuilt inputs would make these stale:".to_owned());
        lines.extend(partitions::table_with_pipelines(&plan.outdated, screen));
    }
    lines
}

/// One line for each pipeline of a plan, upstream first.
pub fn short_plan(plan: &v1::CreateBackfillResponse, screen: &Screen) -> Vec<String> {
    let mut lines = ranges(&plan.partitions, "TO BUILD", screen);
    if !plan.outdated.is_empty() {
        lines.extend(ranges(&plan.outdated, "LEFT STALE", screen));
    }
    lines
}

fn ranges(
    partitions: &[v1::PartitionStatus],
    heading: &'static str,
    screen: &Screen,
) -> Vec<String> {
    let mut table = Table::new(&["PIPELINE", "RANGE", heading]);
    for group in partitions.chunk_by(|a, b| a.pipeline == b.pipeline) {
        let first = &group[0];
        let last = &group[group.len() - 1];
        table.row(vec![
            Cell::plain(&escaped(&first.pipeline)),
            Cell::plain(&range(&first.key, &last.key)),
            Cell::plain(&format_count(group.len() as u64, "partition")),
        ]);
    }
    table.full_lines(screen)
}

/// Why a backfill has paused itself, and how to continue it. Empty for any other backfill.
pub fn pause_hints(backfill: &v1::Backfill) -> Vec<String> {
    let Some(reason) = non_empty(&backfill.pause_reason) else {
        return Vec::new();
    };
    let id = backfill.id;
    vec![
        format!("backfill {id} has paused: {}", escaped(reason)),
        format!("  continue   dagmar backfill resume {id}"),
    ]
}

/// What went wrong in a backfill that has ended, with the commands that repair it.
pub fn repair_hints(backfill: &v1::Backfill) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(reason) = non_empty(&backfill.blocked_reason) {
        lines.push(format!("  blocked    {}", escaped(reason)));
    }

    let mut flags = "--failed".to_owned();
    if backfill.blocked > 0 {
        flags.push_str(" --downstream");
    }
    for failures in &backfill.failures {
        let name = escaped(&failures.pipeline);
        let range = escaped(&failures.partitions);
        lines.push(format!(
            "  inspect    dagmar pipeline show {name} --partitions {range}"
        ));
        lines.push(format!(
            "  run again  dagmar backfill {name} {range} {flags}"
        ));
    }

    // Blocked partitions that never had a build are neither failed nor stale.
    if backfill.blocked > 0 && !backfill.first.is_empty() {
        let name = escaped(&backfill.pipeline);
        let range = range(&backfill.first, &backfill.last);
        let options = escaped(&scope_options(backfill).join(" "));
        let line = format!("  then       dagmar backfill {name} {range} --missing {options}");
        lines.push(line.trim_end().to_owned());
    }
    lines
}

pub fn table(backfills: &[v1::Backfill], screen: &Screen) -> Vec<String> {
    let headers = [
        "BACKFILL",
        "PIPELINE",
        "PARTITIONS",
        "STATE",
        "PROGRESS",
        "BY",
        "OPTIONS",
    ];
    let mut table = Table::new(&headers);
    for backfill in backfills {
        let texts = [
            backfill.id.to_string(),
            escaped(subject(backfill)),
            range(&backfill.first, &backfill.last),
            state(backfill),
            progress(backfill),
            escaped(&backfill.author),
            options(backfill),
        ];
        table.plain_row(&texts);
    }
    table.full_lines(screen)
}

/// `backfill 3 running: 12 of 30 done, 3 running, 1 failed`
pub fn status_line(backfill: &v1::Backfill) -> String {
    format!(
        "backfill {} {}: {}",
        backfill.id,
        state(backfill),
        progress(backfill)
    )
}

/// The pipeline that was named, if any.
pub fn subject(backfill: &v1::Backfill) -> &str {
    non_empty(&backfill.pipeline).unwrap_or("all pipelines")
}

fn range(first: &str, last: &str) -> String {
    if first.is_empty() {
        "all".to_owned()
    } else if first == last {
        escaped(first)
    } else {
        escaped(&format!("{first}..{last}"))
    }
}

fn state(backfill: &v1::Backfill) -> String {
    enum_word(backfill.state().as_str_name())
}

fn filter(backfill: &v1::Backfill) -> Option<String> {
    let filter = backfill.filter();
    (filter != BackfillFilter::Unspecified).then(|| enum_word(filter.as_str_name()))
}

fn options(backfill: &v1::Backfill) -> String {
    let mut words = vec![format!("--max {}", backfill.max_runs)];
    words.extend(filter(backfill).map(|filter| format!("--{filter}")));
    words.extend(
        backfill
            .version
            .map(|version| format!("--version {version}")),
    );
    words.extend(backfill.steps.iter().map(|step| format!("--step {step}")));
    words.extend(scope_options(backfill));
    escaped(&words.join(" "))
}

/// The options that say which keys and pipelines a backfill covers.
fn scope_options(backfill: &v1::Backfill) -> Vec<String> {
    let keys = backfill.dimension_keys.iter();
    let mut words: Vec<String> = keys.map(|key| format!("--key {key}")).collect();
    if backfill.downstream {
        words.push("--downstream".to_owned());
    }
    if backfill.rebuild_inputs {
        words.push("--rebuild-inputs".to_owned());
    }
    words
}

fn progress(backfill: &v1::Backfill) -> String {
    let v1::Backfill {
        total,
        running,
        succeeded,
        failed,
        blocked,
        skipped,
        ..
    } = *backfill;
    let mut parts = vec![format!(
        "{succeeded} of {} done",
        total.saturating_sub(skipped)
    )];
    parts.extend(nonzero_counts([
        (running, "running"),
        (failed, "failed"),
        (blocked, "blocked"),
        (skipped, "skipped"),
    ]));
    parts.join(", ")
}

pub fn plan_json(plan: &v1::CreateBackfillResponse) -> Json {
    json!({
        "backfill": plan.backfill.as_ref().map(json),
        "partitions": partitions::json(&plan.partitions),
        "blocked": partitions::json(&plan.blocked),
        "missing_results": Json::from_iter(plan.missing_results.iter().map(missing_json)),
        "outdated": partitions::json(&plan.outdated),
        "left_out_count": plan.left_out_count,
        "warnings": plan.warnings,
    })
}

fn missing_json(missing: &v1::MissingResults) -> Json {
    json!({
        "pipeline": missing.pipeline,
        "partitions": non_empty(&missing.partitions),
        "count": missing.count,
        "is_adopted": missing.is_adopted,
    })
}

pub fn json(backfill: &v1::Backfill) -> Json {
    json!({
        "id": backfill.id,
        "pipeline": non_empty(&backfill.pipeline),
        "pipelines": backfill.pipelines,
        "first": non_empty(&backfill.first),
        "last": non_empty(&backfill.last),
        "dimension_keys": backfill.dimension_keys,
        "downstream": backfill.downstream,
        "rebuild_inputs": backfill.rebuild_inputs,
        "state": state(backfill),
        "filter": filter(backfill),
        "version": backfill.version,
        "steps": backfill.steps,
        "max_runs": backfill.max_runs,
        "total": backfill.total,
        "running": backfill.running,
        "succeeded": backfill.succeeded,
        "failed": backfill.failed,
        "failures": backfill.failures,
        "blocked": backfill.blocked,
        "blocked_reason": non_empty(&backfill.blocked_reason),
        "pause_reason": non_empty(&backfill.pause_reason),
        "skipped": backfill.skipped,
        "author": backfill.author,
        "created_at": time_json(backfill.create_time.as_ref().map(wall_time)),
    })
}
