//! Fields of API messages as text and JSON.

use dagmar_common::time::WallTime;
use serde_json::Value as Json;

/// `queued` for `PARTITION_STATE_QUEUED`.
pub(super) fn enum_word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or_default().to_lowercase()
}

pub(super) fn time_json(time: Option<WallTime>) -> Json {
    time.map(WallTime::rfc3339).into()
}
