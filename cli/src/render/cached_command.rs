//! Formats the lines that `dagmar run --cache -- COMMAND` prints after the command's own output:
//! whether the cache had a result, and if not, why.

use dagmar_types::cache_status::CacheStatus;
use dagmar_types::ids::RunId;

use super::text::escaped;

/// `dagmar why --cache` has the other reasons for a miss.
const REASONS_MAX: usize = 3;

pub fn lines(run: &RunId, status: &CacheStatus) -> Vec<String> {
    let mut lines = Vec::new();
    match status {
        CacheStatus::Hit { up_to_date, .. } if up_to_date.is_empty() => {
            lines.push(format!("cache hit ({run})"));
        }
        CacheStatus::Hit { up_to_date, .. } => {
            let files = up_to_date.join(", ");
            lines.push(format!(
                "up to date: {files}; --force runs the command again ({run})"
            ));
        }
        CacheStatus::Miss {
            reasons,
            not_stored,
            ..
        } => {
            let cause = if reasons.is_empty() {
                "no earlier result".to_owned()
            } else {
                reasons[..reasons.len().min(REASONS_MAX)].join("; ")
            };
            lines.push(format!("cache miss: {cause} ({run})"));
            if let Some(reason) = not_stored {
                lines.push(format!("not cached: {reason}"));
            }
        }
    }
    let prefixed = |line: &String| format!("dagmar: {}", escaped(line));
    lines.iter().map(prefixed).collect()
}
