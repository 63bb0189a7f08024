//! The check that the client and the coordinator both apply to the plan of a backfill.

use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;

/// How many ranges of missing results an error lists.
const LISTED_RANGES_MAX: usize = 20;

/// Refuses the plan of a backfill that refers to results which do not exist.
pub fn check_results_exist(plan: &v1::CreateBackfillResponse) -> Result<(), Error> {
    let missing = &plan.missing_results;
    if missing.is_empty() {
        return Ok(());
    }

    let total = missing.iter().map(|range| u64::from(range.count)).sum();
    let message = format!(
        "the rebuild refers to {}",
        format_count(total, "missing result")
    );
    let mut error = Error::new(Code::Usage, message);
    for range in missing.iter().take(LISTED_RANGES_MAX) {
        let name = &range.pipeline;
        if range.partitions.is_empty() {
            error = error
                .with_detail(format!("{name}: its latest run was removed"))
                .with_help(format!("dagmar run {name}"));
        } else {
            let cause = if range.is_adopted {
                "adopted"
            } else {
                "removed"
            };
            let partitions = &range.partitions;
            let count = range.count;
            error = error.with_detail(format!("{name} {partitions}: {count} {cause}"));
        }
    }
    if missing.len() > LISTED_RANGES_MAX {
        let others = (missing.len() - LISTED_RANGES_MAX) as u64;
        error = error.with_detail(format!("and {}", format_count(others, "other range")));
    }
    if missing.iter().any(|range| !range.partitions.is_empty()) {
        error = error.with_help(
            "add --rebuild-inputs to build these first, and --dry-run to see what that outdates",
        );
    }
    Err(error)
}
