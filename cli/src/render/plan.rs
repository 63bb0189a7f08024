//! Plans: which steps run, which keep their results, and why.
//!
//! The service makes a plan for a retry, for `--use-cached` and for `--dry-run`. The items of a map
//! share one line, with the counts of those that are kept and those that run.

use dagmar_proto::v1::{PlannedStep, RunPlan, StepAction};
use dagmar_types::formatting::{format_count, format_first_names};
use dagmar_types::step_path::{step_flags, to_dot_path};
use serde_json::{Value as Json, json};

use super::text::escaped;

/// With more eligible workers, they are counted instead of named.
const LISTED_WORKERS_MAX: u32 = 3;

/// The changed files, and then one line for each task: `each[*].ask  runs: command changed`.
pub fn lines(plan: &RunPlan) -> Vec<String> {
    let mut lines = Vec::new();
    for file in &plan.changed_files {
        let change = match (&file.left, &file.right) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        lines.push(escaped(&format!("{change}: {}", file.subject)));
    }
    if plan.omitted_file_count > 0 {
        let more = format_count(plan.omitted_file_count, "more file");
        lines.push(format!("and {more}"));
    }

    let width = plan
        .steps
        .iter()
        .map(|step| step.path.chars().count())
        .max()
        .unwrap_or_default();
    for step in &plan.steps {
        let may_run = matches!(step.action(), StepAction::Run | StepAction::Unknown);
        let workers = match plan.worker_count {
            Some(total) if may_run => format!("  ({})", workers(step, total)),
            _ => String::new(),
        };
        let line = format!("{:width$}  {}{workers}", step.path, action(step));
        lines.push(escaped(&line));
    }
    if plan.omitted_step_count > 0 {
        let more = format_count(plan.omitted_step_count, "more step");
        lines.push(format!("and {more}"));
    }

    lines.extend(notes(plan));
    lines
}

/// What the plan could not check about the results that it keeps.
fn notes(plan: &RunPlan) -> Vec<String> {
    let mut notes = Vec::new();
    if plan.edited_task_count > 0 {
        let describe = |task: &PlannedStep| format!("{} ({})", task.path, task.reasons.join(", "));
        let names = Vec::from_iter(plan.edited_tasks.iter().map(describe));
        notes.push(escaped(&format!(
            "note: kept although edited: {}. To rerun, retry with `{}`",
            format_first_names(&names, plan.edited_task_count),
            rerun_flags(plan.edited_tasks.iter().map(|task| &task.path))
        )));
    }
    if plan.untraced_task_count > 0 && !plan.changed_files.is_empty() {
        // Only a retry has an earlier generation.
        let advice = match plan.generation {
            0 => "run without `--use-cached`, or retry the new run with",
            _ => "retry with",
        };
        notes.push(escaped(&format!(
            "note: kept without a trace, and may have read these files: {}. To rerun, {advice} `{}`",
            format_first_names(&plan.untraced_tasks, plan.untraced_task_count),
            rerun_flags(&plan.untraced_tasks)
        )));
    }
    if let Some(path) = &plan.unchecked_input {
        notes.push(escaped(&format!(
            "note: inputs that cannot be checked here, such as {path}, count as unchanged"
        )));
    }
    notes
}

fn rerun_flags<'a>(paths: impl IntoIterator<Item = &'a String>) -> String {
    let dot_paths = Vec::from_iter(paths.into_iter().map(|path| to_dot_path(path)));
    step_flags(dot_paths.iter().map(String::as_str))
}

fn step_json(step: &PlannedStep, plan: &RunPlan) -> Json {
    let action = match step.action() {
        StepAction::Reuse => "keep",
        StepAction::Skip => "skip",
        StepAction::Unknown => "unknown",
        StepAction::Run | StepAction::Unspecified => "run",
    };

    let mut json = json!({
        "step": step.path, "action": action, "keeps": step.reused_count, "runs": step.rerun_count,
        "reasons": step.reasons,
    });
    if plan.worker_count.is_some() {
        json["workers"] = step.workers.clone().into();
    }
    json
}

pub fn json(plan: &RunPlan) -> Json {
    let changed: Vec<_> = plan
        .changed_files
        .iter()
        .map(|file| &file.subject)
        .collect();
    let steps: Vec<_> = plan
        .steps
        .iter()
        .map(|step| step_json(step, plan))
        .collect();
    let edited = plan.edited_tasks.iter();
    let edited =
        Vec::from_iter(edited.map(|task| json!({ "step": task.path, "changes": task.reasons })));
    json!({
        "changed_files": changed, "steps": steps, "omitted_steps": plan.omitted_step_count,
        "untraced_steps": plan.untraced_task_count, "unchecked_input": plan.unchecked_input,
        "kept_untraced": plan.untraced_tasks, "kept_edited": edited,
    })
}

/// `3 steps keep their results`
pub fn reused_steps(count: u64) -> String {
    let verb = if count == 1 {
        "keeps its result"
    } else {
        "keep their results"
    };
    format!("{} {verb}", format_count(count, "step"))
}

fn action(step: &PlannedStep) -> String {
    let action = match (step.action(), step.reused_count) {
        (StepAction::Skip, _) => "is skipped".to_owned(),
        (StepAction::Reuse, 0 | 1) => "keeps its result".to_owned(),
        (StepAction::Reuse, reused) => format!("keeps its {reused} results"),
        (StepAction::Unknown, 0) => "unknown".to_owned(),
        (StepAction::Unknown, reused) => {
            format!(
                "keeps {}, unknown for the other items",
                format_count(reused, "result")
            )
        }
        (_, 0) => "runs".to_owned(),
        (_, reused) => {
            let kept = format_count(reused, "result");
            let rerun = format_count(step.rerun_count, "item");
            format!("keeps {kept}, runs for {rerun}")
        }
    };
    if step.reasons.is_empty() {
        action
    } else {
        format!("{action}: {}", step.reasons.join(", "))
    }
}

fn workers(step: &PlannedStep, total: u32) -> String {
    match step.eligible_worker_count {
        0 => "no worker meets the step's requirements".to_owned(),
        all if all == total && all > 1 => format!("on any of {all} workers"),
        few if few <= LISTED_WORKERS_MAX => format!("on {}", step.workers.join(" or ")),
        some => format!("on {some} of {total} workers"),
    }
}
