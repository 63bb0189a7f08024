//! Adoptions, as text and as JSON: the existing data that users have accepted as good.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_types::formatting::format_count;
use serde_json::{Value as Json, json};

use super::Screen;
use super::fields::time_json;
use super::table::Table;
use super::text::{escaped, truncate};

const KEYS_WIDTH_MAX: usize = 40;

pub fn table(adoptions: &[v1::Adoption], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["ADOPTED", "BY", "REASON"]);
    for adoption in adoptions {
        let keys = truncate(&adoption.dimension_keys.join(", "), KEYS_WIDTH_MAX);
        let range = format!("{} {keys}", adoption.partitions);
        table.plain_row(&[
            escaped(range.trim_end()),
            escaped(&adoption.author),
            escaped(&adoption.reason),
        ]);
    }
    table.full_lines(screen)
}

pub fn report(request: &v1::AdoptRequest, response: &v1::AdoptResponse) -> Vec<String> {
    if let Some(number) = request.release {
        return vec![format!("adopted what release {number} has built")];
    }
    let name = escaped(&request.pipeline);
    if let Some(number) = request.version {
        return vec![format!("adopted what version {number} of {name} has built")];
    }

    let verb = match (request.undo, request.dry_run) {
        (false, false) => "adopted",
        (false, true) => "would adopt",
        (true, false) => "undid the adoption of",
        (true, true) => "would undo the adoption of",
    };
    let mut lines = vec![format!(
        "{verb} {} of {name} in {}",
        format_count(response.changed_count, "partition"),
        escaped(&response.partitions)
    )];
    if response.built_count > 0 {
        let count = format_count(response.built_count, "partition");
        let hint = if request.undo || request.replace {
            ""
        } else {
            "; --replace adopts failed and stale ones"
        };
        lines.push(format!("  unchanged  {count} with a run{hint}"));
    }
    if response.stale_count > 0 {
        let count = format_count(response.stale_count, "partition");
        lines.push(format!(
            "  stale      {count} downstream; see dagmar backfill --stale --dry-run"
        ));
    }
    lines
}

pub fn json(adoption: &v1::Adoption) -> Json {
    json!({
        "partitions": adoption.partitions,
        "dimension_keys": adoption.dimension_keys,
        "author": adoption.author,
        "reason": adoption.reason,
        "created_at": time_json(adoption.create_time.as_ref().map(wall_time)),
    })
}
