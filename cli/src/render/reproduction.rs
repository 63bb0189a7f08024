//! The reports of `reproduce` as text, JSON and Markdown.
//!
//! A report compares the outputs of an original run with those of its reproduction. A caveat is a
//! limit of that comparison; some caveats make the verdict "not verified" although nothing differs.

use dagmar_proto::v1::{
    GetReproductionReportResponse as Report, ReproducedOutput, ReproducedOutputResult,
    ReproductionCaveat, ReproductionVerdict,
};
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::RunId;
use serde_json::{Value as Json, json};

use super::diff;
use super::text::escaped;

/// How many rows of each kind a run gets in Markdown, since a comment has a size limit.
const MARKDOWN_ROWS_MAX: usize = 20;

/// How many of the identical outputs one line names.
const NAMED_OUTPUTS_MAX: usize = 5;

/// The report about a run that could not start again.
pub fn refused(original: &RunId, error: &Error) -> Report {
    let caveat = ReproductionCaveat {
        step: String::new(),
        kind: "not_run".to_owned(),
        message: error.message.clone(),
        prevents_verification: true,
    };
    Report {
        original_run_id: original.to_string(),
        verdict: ReproductionVerdict::NotVerified.into(),
        caveats: vec![caveat],
        ..Report::default()
    }
}

/// `has_changes` means that the reproduction ran changed code (`--with-changes`), so that some steps
/// may have kept their results. `is_verbose` also lists the outputs that do not differ.
pub fn lines(report: &Report, has_changes: bool, is_verbose: bool) -> Vec<String> {
    let mut lines = Vec::new();
    let states = differences(report).filter(|output| output.name == "state");
    let steps_in_other_state: Vec<&String> = states.map(|output| &output.step).collect();
    for output in &report.outputs {
        // A step that has failed lacks all of its outputs, which need not be listed.
        let is_implied = output.name != "state"
            && output.reproduced.is_none()
            && steps_in_other_state.contains(&&output.step);
        if is_implied && !is_verbose {
            continue;
        }
        let result = match output.result() {
            ReproducedOutputResult::Different => {
                format!("different: {}", values(output).join(" → "))
            }
            _ if !is_verbose => continue,
            ReproducedOutputResult::Varies => "not compared: expected to vary".to_owned(),
            _ => "identical".to_owned(),
        };
        lines.push(format!(
            "{}  {}  {result}",
            escaped(&output.step),
            escaped(&output.name)
        ));
    }

    for caveat in &report.caveats {
        let label = if caveat.prevents_verification {
            "not verified"
        } else {
            "note"
        };
        let line = format!(
            "{}  {label}: {}",
            escaped(&caveat.step),
            escaped(&caveat.message)
        );
        lines.push(line.trim_start().to_owned());
    }

    // What was left out may be the only result that matters, so show what the verdict rests on.
    let is_partial = report.verdict() == ReproductionVerdict::Same && report.varying_count > 0;
    if is_partial && !is_verbose {
        lines.push(format!("note: compared only {}", identical_outputs(report)));
    }

    lines.push(conclusion(report, has_changes));
    lines
}

/// The flags that would leave out whatever is not equal.
pub fn advice(report: &Report) -> Option<String> {
    let patterns = report.suggested_ignores.iter();
    let flags: Vec<String> = patterns
        .map(|pattern| format!("--ignore {}", shell_quote(&escaped(pattern))))
        .collect();
    if flags.is_empty() {
        return None;
    }
    let mut patterns = report.suggested_ignores.iter();
    let renamed = if patterns.any(|pattern| pattern.starts_with("names:")) {
        ", and the contents of the files whose names differ"
    } else {
        ""
    };
    Some(format!(
        "  if these are not results, add: {}\n  that compares only {}{renamed}",
        flags.join(" "),
        identical_outputs(report)
    ))
}

/// `output accuracy of test, file model.pkl of fit and 3 more`
fn identical_outputs(report: &Report) -> String {
    let outputs = report.outputs.iter();
    let names: Vec<String> = outputs
        .filter(|output| output.result() == ReproducedOutputResult::Same)
        .take(NAMED_OUTPUTS_MAX)
        .map(|output| format!("{} of {}", escaped(&output.name), escaped(&output.step)))
        .collect();
    if names.is_empty() {
        return "the states of the steps".to_owned();
    }
    match report.same_count.saturating_sub(names.len() as u64) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// `etl-1 and etl-2 first differ in fit; 3 outputs identical`
fn conclusion(report: &Report, has_changes: bool) -> String {
    let Report {
        original_run_id: original,
        run_id: run,
        ..
    } = report;
    let mut conclusion = match (report.verdict(), differences(report).next()) {
        (ReproductionVerdict::Same, _) => format!("{original} and {run} have the same results"),
        (ReproductionVerdict::Different, Some(first)) => format!(
            "{original} and {run} first differ in {}; {} identical",
            escaped(&first.step),
            format_count(report.same_count, "output")
        ),
        _ => {
            format!(
                "{original} is not verified; {} identical",
                format_count(report.same_count, "output")
            )
        }
    };

    if report.varying_count > 0 {
        conclusion += &format!(
            "; {} not compared",
            format_count(report.varying_count, "output")
        );
    }

    if has_changes {
        conclusion += &format!("; {}", step_counts(report));
    }
    conclusion
}

/// `3 runs: 1 different, 2 same, 0 not verified`
pub fn summary(reports: &[Report]) -> String {
    let count = |verdict| {
        reports
            .iter()
            .filter(|report| report.verdict() == verdict)
            .count()
    };

    let verdicts = [
        ReproductionVerdict::Different,
        ReproductionVerdict::Same,
        ReproductionVerdict::NotVerified,
    ];
    let counts = verdicts.map(|verdict| format!("{} {}", count(verdict), verdict_label(verdict)));
    format!(
        "{}: {}",
        format_count(reports.len() as u64, "run"),
        counts.join(", ")
    )
}

fn output_json(output: &ReproducedOutput) -> Json {
    let result = match output.result() {
        ReproducedOutputResult::Different => "different",
        ReproducedOutputResult::Varies => "varies",
        _ => "same",
    };

    json!({
        "step": output.step,
        "name": output.name,
        "result": result,
        "original": output.original,
        "reproduced": output.reproduced,
    })
}

pub fn json(report: &Report) -> Json {
    json!({
        "run_id": Some(&report.run_id).filter(|run| !run.is_empty()),
        "original_run_id": report.original_run_id,
        "verdict": verdict_label(report.verdict()).replace(' ', "_"),
        "outputs": Json::from_iter(report.outputs.iter().map(output_json)),
        "same_count": report.same_count,
        "different_count": report.different_count,
        "varying_count": report.varying_count,
        "caveats": report.caveats,
        "executed_count": report.executed_count,
        "replayed_count": report.replayed_count,
        "changed_files": report.changed_files,
        "suggested_ignores": report.suggested_ignores,
    })
}

pub fn markdown(reports: &[Report]) -> Vec<String> {
    let mut lines = vec![
        format!("### Results on {}", summary(reports)),
        String::new(),
        "| Run | Verdict | Changed outputs | Steps |".to_owned(),
        "|---|---|---|---|".to_owned(),
    ];
    for report in reports {
        let run = code(&report.original_run_id);
        let verdict = verdict_label(report.verdict());
        lines.push(format!(
            "| {run} | {verdict} | {} | {} |",
            report.different_count,
            step_counts(report)
        ));
    }

    for report in reports {
        if report.verdict() != ReproductionVerdict::Same {
            lines.push(String::new());
            lines.push(format!("#### {}", code(&report.original_run_id)));
            lines.extend(markdown_differences(report));
            lines.extend(markdown_caveats(report));
        }
    }
    lines
}

fn markdown_differences(report: &Report) -> Vec<String> {
    if report.different_count == 0 {
        return Vec::new();
    }

    let mut lines = vec![
        String::new(),
        "| Step | Output | Before | After |".to_owned(),
        "|---|---|---|---|".to_owned(),
    ];
    for output in differences(report).take(MARKDOWN_ROWS_MAX) {
        let step = code(&output.step);
        let name = code(&output.name);
        let [before, after] = values(output).map(|value| code(&value));
        lines.push(format!("| {step} | {name} | {before} | {after} |"));
    }

    let more = report
        .different_count
        .saturating_sub(MARKDOWN_ROWS_MAX as u64);
    if more > 0 {
        lines.push(format!("| | and {more} more | | |"));
    }
    lines
}

fn markdown_caveats(report: &Report) -> Vec<String> {
    let caveats: Vec<_> = report
        .caveats
        .iter()
        .filter(|caveat| caveat.prevents_verification)
        .collect();
    if caveats.is_empty() {
        return Vec::new();
    }

    let mut lines = vec![String::new(), "Not verified:".to_owned(), String::new()];
    for caveat in caveats.iter().take(MARKDOWN_ROWS_MAX) {
        let step = if caveat.step.is_empty() {
            String::new()
        } else {
            code(&caveat.step) + " "
        };
        lines.push(format!("- {step}{}", plain(&caveat.message)));
    }

    let more = caveats.len().saturating_sub(MARKDOWN_ROWS_MAX);
    if more > 0 {
        lines.push(format!("- and {more} more"));
    }
    lines
}

fn differences(report: &Report) -> impl Iterator<Item = &ReproducedOutput> {
    report
        .outputs
        .iter()
        .filter(|output| output.result() == ReproducedOutputResult::Different)
}

fn values(output: &ReproducedOutput) -> [String; 2] {
    [&output.original, &output.reproduced].map(|value| diff::value_text(value.as_deref()))
}

fn step_counts(report: &Report) -> String {
    format!(
        "{} ran, {} kept",
        format_count(report.executed_count, "step"),
        report.replayed_count
    )
}

fn verdict_label(verdict: ReproductionVerdict) -> &'static str {
    match verdict {
        ReproductionVerdict::Same => "same",
        ReproductionVerdict::Different => "different",
        ReproductionVerdict::NotVerified | ReproductionVerdict::Unspecified => "not verified",
    }
}

/// A code span that can stand in a table, whatever a step has returned.
fn code(text: &str) -> String {
    let text = escaped(text).replace('\n', " ").replace('|', "\\|");
    // The delimiter must be longer than any run of backticks in the text.
    match text.split(|character| character != '`').map(str::len).max() {
        Some(longest @ 1..) => format!("{0} {text} {0}", "`".repeat(longest + 1)),
        _ => format!("`{text}`"),
    }
}

/// Text in which no character is markup.
fn plain(text: &str) -> String {
    let mut markdown = String::new();
    for character in escaped(text).replace('\n', " ").chars() {
        if "\\`*_[]<>#@~&".contains(character) {
            markdown.push('\\');
        }
        markdown.push(character);
    }
    markdown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_steps_are_not_markup() {
        assert_eq!(code("a|b"), "`a\\|b`");
        assert_eq!(code("a`b"), "`` a`b ``");
        assert_eq!(plain("<img> [x]"), "\\<img\\> \\[x\\]");
    }
}
