//! Differences between two runs, one per line.

use dagmar_proto::v1::Difference;

use super::text::{escaped, truncate};

const VALUE_WIDTH_MAX: usize = 60;

/// `  parameter region  "eu" → "us"`
pub fn line(difference: &Difference) -> String {
    let values = values([&difference.left, &difference.right]);
    format!("  {}  {values}", escaped(&difference.subject))
}

/// `"eu" → "us"`
pub fn values(values: [&Option<String>; 2]) -> String {
    let text = |value: &Option<String>| match value {
        None => "none".to_owned(),
        Some(value) => truncate(&escaped(value.trim_end()), VALUE_WIDTH_MAX),
    };
    values.map(text).join(" → ")
}
