//! Warnings about the templates of other tools in commands, such as Airflow's `{{ ds }}`.
//!
//! Double braces are also valid in Go templates, awk and Python. So only expressions that start
//! with a name of Airflow, Argo or GitHub Actions are reported.

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::SourceSpan;
use crate::yaml::Scalar;

/// Bounds the search for the closing braces.
const TEMPLATE_BYTES_MAX: usize = 256;
/// The maximum number of warnings for one command.
const WARNINGS_MAX: usize = 8;

/// The names of Airflow and Argo, separated by spaces. One that ends with a dot is a namespace.
const NAMES: &str = "ds ds_nodash prev_ds prev_ds_nodash yesterday_ds yesterday_ds_nodash next_ds \
    next_ds_nodash tomorrow_ds ts ts_nodash logical_date execution_date data_interval_start \
    data_interval_end run_id item task.task_id macros. params. var.value. var.json. conn. dag. \
    dag_run. ti. task_instance. workflow. inputs.parameters. inputs.artifacts. steps. tasks.";
/// The same for `${{ … }}` of GitHub Actions.
const ACTIONS_NAMES: &str = "inputs. vars. secrets. env. matrix. needs. github. runner. job.";

/// Warns about the templates in a text.
pub(super) fn check(scalar: Scalar<'_>, report: &mut Report<'_>) {
    if !scalar.text.contains("{{") {
        return;
    }
    for template in scalar.text.lines().flat_map(templates).take(WARNINGS_MAX) {
        let span = span_in_source(report.source.text, scalar.span, template).unwrap_or(scalar.span);
        let message = format!(
            "`{}` is not expanded: it is a template of another tool",
            sanitize(template)
        );
        report
            .warning(DiagnosticCode::ForeignTemplate, span, message)
            .help("use an environment variable; `dagmar help step-environment` lists them");
    }
}

/// Finds a template in the source of its scalar. Its offset in the parsed text is of no use, because
/// escapes and folded lines shift it.
fn span_in_source(source: &str, scalar: SourceSpan, template: &str) -> Option<SourceSpan> {
    let written = source.get(scalar.start as usize..scalar.end as usize)?;
    let start = scalar.start as usize + written.find(template)?;
    Some(SourceSpan::new(start..start + template.len()))
}

fn templates(line: &str) -> impl Iterator<Item = &str> {
    let search_end = python_format_start(line).unwrap_or(line.len());
    line[..search_end]
        .match_indices("{{")
        .filter_map(move |(open, _)| template_at(line, open))
}

/// The template whose `{{` is at the offset `open`; None if it is not a known one.
fn template_at(line: &str, open: usize) -> Option<&str> {
    let mut pairs = line.as_bytes()[open..].windows(2).take(TEMPLATE_BYTES_MAX);
    let close = open + pairs.position(|pair| pair == b"}}")?;
    // Jinja also has the form `{{- ds }}`.
    let expression = line[open + 2..close].trim_start_matches('-').trim();
    let before = &line[..open];
    if is_sed_pattern(before) {
        return None;
    }

    let starts_with_one_of =
        |names: &str| names.split(' ').any(|name| starts_with(expression, name));
    let is_action = before.ends_with('$') && starts_with_one_of(ACTIONS_NAMES);
    (is_action || starts_with_one_of(NAMES)).then(|| &line[open..close + 2])
}

/// The offset from which `{{` may be an escaped brace in a Python format string.
fn python_format_start(line: &str) -> Option<usize> {
    if line.contains(".format(") {
        return Some(0);
    }
    let starts_f_string = |at: &usize| {
        let starts_word = *at == 0 || line[..*at].ends_with([' ', '(', '=', ',']);
        // The quote may be escaped for the shell, as in `python -c "print(f\"…\")"`.
        let rest = line[at + 1..].trim_start_matches('\\');
        starts_word && rest.starts_with(['"', '\''])
    };
    line.match_indices('f')
        .map(|(at, _)| at)
        .find(starts_f_string)
}

/// True after the `s/` of sed, with which a command fills in a template itself.
fn is_sed_pattern(before: &str) -> bool {
    let command = before
        .strip_suffix(['/', '|', '#'])
        .and_then(|rest| rest.strip_suffix('s'));
    command.is_some_and(|rest| rest.ends_with([' ', '"', '\'', ';']))
}

fn starts_with(expression: &str, name: &str) -> bool {
    let Some(rest) = expression.strip_prefix(name.trim_end_matches('.')) else {
        return false;
    };
    if name.ends_with('.') {
        return [".", "['", "[\""]
            .iter()
            .any(|access| rest.starts_with(access));
    }
    // Accept only what continues a template expression, so that awk's `{{ts=1}}` or `{{ts++}}` is
    // not reported.
    let operators = [".", "(", "|", " |", " + ", " - "];
    rest.is_empty() || operators.iter().any(|operator| rest.starts_with(operator))
}
