//! Differences between two runs, one per line.
//!
//! The report names the first step whose results differ, and groups the differing inputs by their
//! relevance: causes of that difference, possible causes, and unrelated ones.

use dagmar_proto::v1::{Cause, CauseKind, DiffRunsResponse, Difference, Relevance};
use serde_json::{Value as Json, json};

use super::fields::non_empty;
use super::text::{escaped, truncate};

const VALUE_WIDTH_MAX: usize = 60;
/// Causes that are printed under each heading; the others are counted.
const CAUSES_MAX: usize = 20;
const DIFF_LINES_MAX: usize = 40;

/// `runs` is the subject of the first sentence, such as `etl-1 and etl-2`.
pub fn lines(runs: &str, diff: &DiffRunsResponse) -> Vec<String> {
    let first = diff.steps.first().map(|step| step.path.as_str());
    let mut lines = vec![match first {
        None => format!("{runs} have the same results"),
        Some(first) => format!("{runs} first differ in {}", escaped(first)),
    }];
    if first.is_some()
        && diff
            .causes
            .iter()
            .all(|cause| cause.relevance() == Relevance::Unrelated)
    {
        lines.extend([String::new(), "no recorded input differs".to_owned()]);
    }

    lines.extend(cause_section("caused by", diff, Relevance::Input));
    lines.extend(cause_section("possible causes", diff, Relevance::Candidate));
    for step in &diff.steps {
        lines.extend([String::new(), escaped(&step.path)]);
        lines.extend(step.differences.iter().map(line));
    }

    if diff.omitted_step_count > 0 {
        lines.extend([
            String::new(),
            format!("and {} more steps", diff.omitted_step_count),
        ]);
    }

    let heading = if first.is_some() {
        "other differences"
    } else {
        "inputs that differ"
    };

    lines.extend(cause_section(heading, diff, Relevance::Unrelated));
    if diff.omitted_cause_count > 0 {
        lines.extend([
            String::new(),
            format!("and {} more inputs", diff.omitted_cause_count),
        ]);
    }
    lines
}

/// The causes that have this relevance, below a heading; empty if there are none.
fn cause_section(heading: &str, diff: &DiffRunsResponse, relevance: Relevance) -> Vec<String> {
    let causes: Vec<&Cause> = diff
        .causes
        .iter()
        .filter(|cause| cause.relevance() == relevance)
        .collect();
    if causes.is_empty() {
        return Vec::new();
    }

    let mut lines = vec![String::new(), heading.to_owned()];
    for cause in causes.iter().take(CAUSES_MAX) {
        let mut line = cause_line(cause);
        if is_input_of_upstream_step(cause, diff) {
            line += &format!("  (in {})", escaped(&cause.step));
        }
        lines.push(line);
        lines.extend(text_diff_lines(&cause.text_diff));
    }
    if causes.len() > CAUSES_MAX {
        lines.push(format!("  and {} more", causes.len() - CAUSES_MAX));
    }
    lines
}

/// Whether the cause reached the first differing step through another step, which wrote its input.
fn is_input_of_upstream_step(cause: &Cause, diff: &DiffRunsResponse) -> bool {
    let first_step = diff.steps.first();
    cause.relevance() == Relevance::Input
        && cause.kind() != CauseKind::Definition
        && first_step.is_some_and(|step| step.path != cause.step)
}

fn text_diff_lines(text_diff: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for line in text_diff.lines().take(DIFF_LINES_MAX) {
        lines.push(format!("    {}", escaped(line)));
    }
    let omitted = text_diff.lines().count() - lines.len();
    if omitted > 0 {
        lines.push(format!("    and {omitted} more lines"));
    }
    lines
}

fn cause_line(cause: &Cause) -> String {
    let difference = cause.difference.clone().unwrap_or_default();
    let subject = escaped(&difference.subject);
    if matches!(
        cause.kind(),
        CauseKind::Network | CauseKind::NotComparable | CauseKind::NotDeterministic
    ) {
        return format!("  {subject}");
    }
    let change = match (&difference.left, &difference.right) {
        (None, None) => "changed",
        // Show the two values, unless a text diff follows this line.
        _ if cause.text_diff.is_empty() => return line(&difference),
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    };
    format!("  {subject}  {change}")
}

pub fn to_json(diff: &DiffRunsResponse) -> Json {
    let steps = diff.steps.iter().map(|step| {
        let differences = Json::from_iter(step.differences.iter().map(difference_json));
        json!({ "path": step.path, "differences": differences })
    });
    json!({
        "causes": Json::from_iter(diff.causes.iter().map(cause_json)),
        "steps": Json::from_iter(steps),
        "omitted_steps": diff.omitted_step_count,
        "omitted_causes": diff.omitted_cause_count,
        "untraced_steps": diff.untraced_steps,
        "uncompared_steps": diff.uncompared_step_count,
    })
}

fn difference_json(difference: &Difference) -> Json {
    json!({ "subject": difference.subject, "left": difference.left, "right": difference.right })
}

fn cause_json(cause: &Cause) -> Json {
    let kind = cause.kind().as_str_name();
    let relevance = cause.relevance().as_str_name();
    let mut json = difference_json(&cause.difference.clone().unwrap_or_default());
    json["kind"] = json!(kind.trim_start_matches("CAUSE_KIND_").to_lowercase());
    json["relevance"] = json!(relevance.trim_start_matches("RELEVANCE_").to_lowercase());
    json["name"] = json!(cause.name);
    json["step"] = json!(non_empty(&cause.step));
    json["text_diff"] = json!(non_empty(&cause.text_diff));
    json
}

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
