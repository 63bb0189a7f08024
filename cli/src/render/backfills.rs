//! Backfills and their progress.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1::{self, BackfillFilter};
use serde_json::{Value as Json, json};

use super::Screen;
use super::fields::{enum_word, nonzero_counts, time_json};
use super::table::{Cell, Table};
use super::text::escaped;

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
    let mut table = Table::new(&headers, &["BY", "OPTIONS"]);
    for backfill in backfills {
        let texts = [
            backfill.id.to_string(),
            escaped(&backfill.pipeline),
            range(backfill),
            state(backfill),
            progress(backfill),
            escaped(&backfill.author),
            options(backfill),
        ];
        table.row(texts.iter().map(|text| Cell::plain(text)).collect());
    }
    table.lines(screen)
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

pub fn range(backfill: &v1::Backfill) -> String {
    escaped(&format!("{}..{}", backfill.first, backfill.last))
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
    words.extend(backfill.steps.iter().map(|step| format!("--step {step}")));
    escaped(&words.join(" "))
}

fn progress(backfill: &v1::Backfill) -> String {
    let v1::Backfill {
        total,
        running,
        succeeded,
        failed,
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
        (skipped, "skipped"),
    ]));
    parts.join(", ")
}

pub fn json(backfill: &v1::Backfill) -> Json {
    json!({
        "id": backfill.id,
        "pipeline": backfill.pipeline,
        "first": backfill.first,
        "last": backfill.last,
        "state": state(backfill),
        "filter": filter(backfill),
        "steps": backfill.steps,
        "max_runs": backfill.max_runs,
        "total": backfill.total,
        "running": backfill.running,
        "succeeded": backfill.succeeded,
        "failed": backfill.failed,
        "skipped": backfill.skipped,
        "author": backfill.author,
        "created_at": time_json(backfill.create_time.as_ref().map(wall_time)),
    })
}
