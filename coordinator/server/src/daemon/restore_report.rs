//! Prints the result of `dagmar coordinator restore`, `restore --check` and `recover`: what the new
//! cluster contains, and which runs need the operator's attention.

use std::io::Write;

use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::namespace::Namespace;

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
    lines
}

pub fn print_line(line: &str) -> Result<(), Error> {
    writeln!(std::io::stdout(), "{line}").map_err(|error| Error::from_cause(Code::Storage, error))
}

fn namespace_flag(namespace: &Namespace) -> String {
    if namespace.is_default() {
        String::new()
    } else {
        format!(" --namespace {namespace}")
    }
}
