//! Differences between two runs, one per line.
//!
//! The report starts with the first step whose results differ, and its causes. Each later step has
//! its causes below its results. The inputs that differ without explaining anything come last.

use dagmar_proto::v1::{Cause, CauseKind, DiffRunsResponse, Difference, Relevance, StepDifference};
use dagmar_types::formatting::format_count;
use serde_json::{Value as Json, json};

use super::fields::non_empty;
use super::text::{escaped, truncate};

const VALUE_WIDTH_MAX: usize = 60;
/// Items that are printed under each heading; the others are counted.
const ITEMS_MAX: usize = 20;
const DIFF_LINES_MAX: usize = 40;

/// `runs` is the subject of the first sentence, such as `etl-1 and etl-2`.
pub fn lines(runs: &str, diff: &DiffRunsResponse) -> Vec<String> {
    let mut paragraphs = vec![vec![verdict(runs, diff)]];
    for (position, step) in diff.steps.iter().enumerate() {
        let mut results = vec![escaped(&step.path)];
        results.extend(step.differences.iter().map(line));
        if position == 0 {
            paragraphs.extend(explanation(step));
        } else {
            results.extend(
                explanation(step)
                    .concat()
                    .iter()
                    .map(|line| format!("  {line}")),
            );
        }
        paragraphs.push(results);
    }
    if diff.omitted_step_count > 0 {
        paragraphs.push(vec![format!("and {} more steps", diff.omitted_step_count)]);
    }

    paragraphs.push(cause_section(
        "other differences",
        &diff.causes,
        Relevance::Unrelated,
        "",
    ));
    if diff.omitted_cause_count > 0 {
        paragraphs.push(vec![format!(
            "and {} more inputs",
            diff.omitted_cause_count
        )]);
    }
    paragraphs.push(uncompared_section(diff));
    paragraphs.push(stderr_section(diff));

    paragraphs.retain(|lines| !lines.is_empty());
    paragraphs.join(&String::new())
}

/// Whether every result of the runs could be compared.
pub fn is_complete(diff: &DiffRunsResponse) -> bool {
    diff.uncompared_logs.is_empty() && diff.uncompared_step_count == 0
}

fn verdict(runs: &str, diff: &DiffRunsResponse) -> String {
    match diff.steps.first() {
        Some(first) => format!("{runs} first differ in {}", escaped(&first.path)),
        None if !is_complete(diff) => {
            format!("{runs} show no difference, but not everything could be compared")
        }
        None if diff.steps_with_other_stderr.is_empty() => format!("{runs} have the same results"),
        None => format!("{runs} differ only on stderr"),
    }
}

/// The paragraphs that say why a step differs. Some may be empty.
fn explanation(step: &StepDifference) -> Vec<Vec<String>> {
    if step.causes.is_empty() {
        return vec![vec!["no recorded input differs".to_owned()]];
    }
    let mut paragraphs = vec![
        cause_section("caused by", &step.causes, Relevance::Input, &step.path),
        cause_section(
            "possible causes",
            &step.causes,
            Relevance::Candidate,
            &step.path,
        ),
    ];
    if step.omitted_cause_count > 0 {
        paragraphs.push(vec![format!(
            "and {} further causes",
            step.omitted_cause_count
        )]);
    }
    paragraphs
}

fn uncompared_section(diff: &DiffRunsResponse) -> Vec<String> {
    let mut items = Vec::new();
    if !diff.ignored_paths.is_empty() {
        items.push(format!("ignored paths: {}", diff.ignored_paths.join(", ")));
    }
    if diff.uncompared_step_count > 0 {
        let steps = format_count(diff.uncompared_step_count, "step");
        items.push(format!("the undeclared files of {steps}"));
    }
    for log in &diff.uncompared_logs {
        items.push(format!("{}: {}", log.step, log.reason));
    }
    section("not compared", &items, |item| {
        vec![format!("  {}", escaped(item))]
    })
}

fn stderr_section(diff: &DiffRunsResponse) -> Vec<String> {
    let steps = &diff.steps_with_other_stderr;
    section("only stderr differs in", steps, |step| {
        vec![format!("  {}", escaped(step))]
    })
}

/// The causes of `step` that have this relevance.
fn cause_section(heading: &str, causes: &[Cause], relevance: Relevance, step: &str) -> Vec<String> {
    let selected = Vec::from_iter(causes.iter().filter(|cause| cause.relevance() == relevance));
    section(heading, &selected, |cause| {
        let mut lines = vec![cause_line(cause) + &origin(cause, step)];
        lines.extend(text_diff_lines(&cause.text_diff));
        lines
    })
}

/// The first items below a heading; empty if there are none.
fn section<T>(heading: &str, items: &[T], lines_of: impl Fn(&T) -> Vec<String>) -> Vec<String> {
    if items.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![heading.to_owned()];
    lines.extend(items.iter().take(ITEMS_MAX).flat_map(lines_of));
    if items.len() > ITEMS_MAX {
        lines.push(format!("  and {} more", items.len() - ITEMS_MAX));
    }
    lines
}

/// Names the other step through which a cause has reached `step`, if there is one.
fn origin(cause: &Cause, step: &str) -> String {
    // The subjects of these kinds name their step already.
    if matches!(cause.kind(), CauseKind::Definition | CauseKind::EarlierStep) {
        String::new()
    } else if !cause.produced_by.is_empty() {
        format!("  (from {})", escaped(&cause.produced_by))
    } else if cause.relevance() == Relevance::Input && cause.step != step {
        format!("  (in {})", escaped(&cause.step))
    } else {
        String::new()
    }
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
        CauseKind::Network
            | CauseKind::NotComparable
            | CauseKind::NotDeterministic
            | CauseKind::EarlierStep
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
        json!({
            "path": step.path,
            "differences": step.differences,
            "causes": Json::from_iter(step.causes.iter().map(cause_json)),
            "omitted_causes": step.omitted_cause_count,
        })
    });
    json!({
        "causes": Json::from_iter(diff.causes.iter().map(cause_json)),
        "steps": Json::from_iter(steps),
        "omitted_steps": diff.omitted_step_count,
        "omitted_causes": diff.omitted_cause_count,
        "untraced_steps": diff.untraced_steps,
        "uncompared_steps": diff.uncompared_step_count,
        "uncompared_logs": diff.uncompared_logs,
        "steps_with_other_stderr": diff.steps_with_other_stderr,
        "ignored_paths": diff.ignored_paths,
    })
}

fn cause_json(cause: &Cause) -> Json {
    let kind = cause.kind().as_str_name();
    let relevance = cause.relevance().as_str_name();
    let mut json = json!(cause.difference.clone().unwrap_or_default());
    json["kind"] = json!(kind.trim_start_matches("CAUSE_KIND_").to_lowercase());
    json["relevance"] = json!(relevance.trim_start_matches("RELEVANCE_").to_lowercase());
    json["name"] = json!(cause.name);
    json["step"] = json!(non_empty(&cause.step));
    json["produced_by"] = json!(non_empty(&cause.produced_by));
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
    values.map(|value| value_text(value.as_deref())).join(" → ")
}

pub fn value_text(value: Option<&str>) -> String {
    match value {
        None => "none".to_owned(),
        Some(value) => truncate(&escaped(value.trim_end()), VALUE_WIDTH_MAX),
    }
}
