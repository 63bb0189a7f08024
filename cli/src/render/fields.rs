//! Helpers that the renderers share to turn fields of protobuf messages into text and JSON.

use dagmar_types::time::WallTime;
use serde_json::Value as Json;

/// Returns the last word of an enum value in lower case: `queued` for `PARTITION_STATE_QUEUED`.
pub(super) fn enum_word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or_default().to_lowercase()
}

/// None for the empty string, which stands for an unset field.
pub(super) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Formats the counts that are not zero, such as `3 running`.
pub(super) fn nonzero_counts<const N: usize>(counts: [(impl Into<u64>, &str); N]) -> Vec<String> {
    let mut parts = Vec::new();
    for (count, label) in counts {
        let count: u64 = count.into();
        if count > 0 {
            parts.push(format!("{count} {label}"));
        }
    }
    parts
}

pub(super) fn time_json(time: Option<WallTime>) -> Json {
    time.map(WallTime::rfc3339).into()
}
