//! Whether a step reused an earlier result, and if not, why.

use bincode::{Decode, Encode};
use serde_json::json;

/// Steps are given as references, such as `etl-7/load`. Reasons are for display only.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CacheStatus {
    Hit {
        /// The step that produced the result.
        from: String,
        /// Some of the files that the step would update, such as a log. If there are any, the step
        /// is up to date: they are as its latest execution left them, and nothing was touched.
        up_to_date: Vec<String>,
    },
    Miss {
        /// The earlier result to which the reasons refer; None if there is none.
        since: Option<String>,
        /// Why the step ran, such as `queries/orders.sql changed`.
        reasons: Vec<String>,
        /// Why the new result cannot be reused either.
        not_stored: Option<String>,
        /// The trace has observations from which the run may suggest other options for `cache`.
        has_clues: bool,
    },
}

/// What a worker reports about a step that it has replayed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReplayStatus {
    /// False if the original has no result for the step.
    pub is_recorded: bool,
    /// Why the step might have another result if it ran, such as `parameter rate changed`.
    pub changes: Vec<String>,
    /// Files that the step wrote, and that later steps do not find.
    pub unrestored: Vec<String>,
}

impl CacheStatus {
    /// An ordinary hit, of a step that updates no file.
    pub fn hit(from: String) -> CacheStatus {
        let up_to_date = Vec::new();
        CacheStatus::Hit { from, up_to_date }
    }

    /// The form in the run log.
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            CacheStatus::Hit { from, up_to_date } if up_to_date.is_empty() => {
                json!({ "from": from })
            }
            CacheStatus::Hit { from, up_to_date } => {
                json!({ "from": from, "up_to_date": up_to_date })
            }
            CacheStatus::Miss {
                since,
                reasons,
                not_stored,
                has_clues,
            } => {
                let mut miss =
                    json!({ "since": since, "reasons": reasons, "not_stored": not_stored });
                if *has_clues {
                    miss["has_clues"] = json!(true);
                }
                miss
            }
        }
    }

    pub(crate) fn texts(&self) -> Vec<&String> {
        match self {
            CacheStatus::Hit { from, up_to_date } => up_to_date.iter().chain([from]).collect(),
            CacheStatus::Miss {
                since,
                reasons,
                not_stored,
                has_clues: _,
            } => reasons.iter().chain(since).chain(not_stored).collect(),
        }
    }

    pub fn is_hit(&self) -> bool {
        matches!(self, CacheStatus::Hit { .. })
    }

    /// The files to name if the step was up to date, as in `app.log, runs.db`.
    pub fn up_to_date_files(&self) -> Option<String> {
        match self {
            CacheStatus::Hit { up_to_date, .. } if !up_to_date.is_empty() => {
                Some(up_to_date.join(", "))
            }
            _ => None,
        }
    }

    /// A summary, and its details.
    pub fn explain(&self) -> (String, Vec<String>) {
        match self {
            CacheStatus::Hit { from, up_to_date } if !up_to_date.is_empty() => {
                let unchanged = |file| format!("{file} is as the step left it");
                let details = up_to_date.iter().map(unchanged).collect();
                (
                    format!("up to date: nothing has changed since {from}"),
                    details,
                )
            }
            CacheStatus::Hit { from, .. } => (
                format!("cache hit: reused the result of {from}"),
                Vec::new(),
            ),
            CacheStatus::Miss { .. } => {
                let (cause, details) = self.explain_miss();
                let summary = match cause {
                    Some(cause) => format!("cache miss: {cause}"),
                    None => "cache miss".to_owned(),
                };
                (summary, details)
            }
        }
    }

    /// The cause of a miss in one line, and its details. There is no such line if the miss has
    /// reasons, but no earlier result to name. For a hit, both are empty.
    pub fn explain_miss(&self) -> (Option<String>, Vec<String>) {
        let CacheStatus::Miss {
            since,
            reasons,
            not_stored,
            ..
        } = self
        else {
            return (None, Vec::new());
        };

        let cause = match since {
            Some(since) => Some(format!("cannot reuse the result of {since}")),
            None if reasons.is_empty() => {
                Some("no earlier run has a result for this step".to_owned())
            }
            None => None,
        };

        let mut details = reasons.clone();
        if let Some(reason) = not_stored {
            details.push(format!("not stored: {reason}"));
        }
        (cause, details)
    }
}
