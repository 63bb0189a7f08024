//! The output that says whether a step reused an earlier result, and if not, why.

use serde_json::json;

use crate::lease::{OutputSource, OutputValue};
use crate::output::OutputKind;
use crate::value::Value;

/// Steps are given as references, such as `etl-7/load`. Reasons are for display only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheStatus {
    Hit {
        /// The step that produced the result.
        from: String,
    },
    Miss {
        /// The earlier result to which the reasons refer; None if there is none.
        since: Option<String>,
        /// Why the step ran, such as `queries/orders.sql changed`.
        reasons: Vec<String>,
        /// Why the new result cannot be reused either.
        not_stored: Option<String>,
    },
}

impl CacheStatus {
    pub fn to_output(&self) -> OutputValue {
        let json = match self {
            CacheStatus::Hit { from } => json!({ "from": from }),
            CacheStatus::Miss { since, reasons, not_stored } => {
                json!({ "since": since, "reasons": reasons, "not_stored": not_stored })
            }
        };
        let key = OutputKind::CacheStatus.key("");
        OutputValue { key, value: Value::from_json(&json), source: OutputSource::File }
    }

    /// The status among the outputs of a step.
    pub fn find(outputs: &[(impl AsRef<str>, Value)]) -> Option<CacheStatus> {
        let (_, value) =
            outputs.iter().find(|it| OutputKind::CacheStatus.matches(it.0.as_ref()))?;
        let (json, text) =
            (value.to_json(), |json: &serde_json::Value| Some(json.as_str()?.to_owned()));
        Some(match text(&json["from"]) {
            Some(from) => CacheStatus::Hit { from },
            None => CacheStatus::Miss {
                since: text(&json["since"]),
                reasons: json["reasons"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(text)
                    .collect(),
                not_stored: text(&json["not_stored"]),
            },
        })
    }
}
