//! Prints the result of `dagmar coordinator restore`, `restore --check` and `recover`: what the new
//! cluster contains, and which runs and backfills need the operator's attention.

use std::io::Write;

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::display::format_count;
use dagmar_common::step_path::format_step_path;
use dagmar_coordinator_core::deployment::{BackfillFilter, DroppedBackfill};

use crate::restore::RestoreSummary;

/// `lost` says which changes the new cluster lacks.
pub fn print_summary(
    summary: &RestoreSummary,
    lost: &str,
    problems: &[String],
) -> Result<(), Error> {
    print_line(&format!("created a new cluster {}", contents(summary)))?;
    print_line(lost)?;
    for line in warnings(summary).iter().chain(problems) {
        print_line(line)?;
    }
    print_line("start this coordinator, then the others with only authority.* in their --data")
}

pub fn contents(summary: &RestoreSummary) -> String {
    let runs = format_count(summary.live_runs as u64, "live run");
    format!("at entry {}, with {runs}", summary.last_index)
}

/// One line for each run or object that the operator has to look at.
pub fn warnings(summary: &RestoreSummary) -> Vec<String> {
    let mut lines = summary.damage.clone();
    for paused in &summary.paused {
        let run = &paused.run;
        lines.push(format!(
            "{run} is paused: {} has `idempotent: false` and may have run since. If it has not, \
             run: dagmar resume {run}{}",
            paused.steps.join(", "),
            namespace_flag(&paused.namespace)
        ));
    }
    for lost in &summary.lost_runs {
        let run = &lost.run;
        let namespace = &lost.namespace;
        lines.push(format!(
            "{run} in namespace {namespace} is lost: it started after this backup"
        ));
        if let Some(pipeline) = &lost.paused_pipeline {
            lines.push(format!(
                "pipeline {pipeline} is paused, because it could repeat a step of {run} with \
                 `idempotent: false`. Check that step, then run: dagmar pipeline resume {pipeline}{}",
                namespace_flag(namespace)
            ));
        }
    }
    for run in &summary.dropped.runs {
        lines.push(format!(
            "{} in namespace {} is abandoned",
            run.id, run.namespace
        ));
    }
    lines.extend(summary.dropped.backfills.iter().map(backfill_warning));
    lines
}

fn backfill_warning(backfill: &DroppedBackfill) -> String {
    if !backfill.has_ended {
        let command = backfill_command(backfill);
        return format!("an unfinished backfill is dropped. To start it again, run: {command}");
    }
    format!(
        "the ended backfill of {} {} in namespace {} is no longer listed; its runs are kept",
        backfill.pipeline,
        backfill.range.join(".."),
        backfill.namespace
    )
}

fn backfill_command(backfill: &DroppedBackfill) -> String {
    let range = shell_quote(&backfill.range.join(".."));
    let mut command = format!(
        "dagmar backfill {} {range} --max {}",
        backfill.pipeline, backfill.max_runs
    );
    match backfill.filter {
        BackfillFilter::Missing => command += " --missing",
        BackfillFilter::Failed => command += " --failed",
        BackfillFilter::Stale => command += " --stale",
        BackfillFilter::All => {}
    }
    for step in &backfill.steps {
        command += " --step ";
        command += &shell_quote(&format_step_path(step));
    }
    command + &namespace_flag(&backfill.namespace)
}

pub fn print_line(line: &str) -> Result<(), Error> {
    writeln!(std::io::stdout(), "{line}")
        .map_err(|error| Error::new(Code::Storage, error.to_string()))
}

fn namespace_flag(namespace: &Namespace) -> String {
    if namespace.is_default() {
        String::new()
    } else {
        format!(" --namespace {namespace}")
    }
}
