//! Formats what rolled-back versions have built, with the commands that deal with it.

use dagmar_common::collections::SortedSet;
use dagmar_common::formatting::format_count;
use dagmar_proto::v1::RolledBackRuns;
use serde_json::{Value as Json, json};

use super::fields::non_empty;
use super::text::escaped;

/// `release` is the number of the release to which the versions belong, and `withdrawn` names the
/// pipelines that its rollback has withdrawn.
pub fn lines(versions: &[RolledBackRuns], release: Option<u32>, withdrawn: &[&str]) -> Vec<String> {
    let mut lines = Vec::new();
    for runs in versions {
        lines.extend(outcome(runs));
    }

    let stale: Vec<&RolledBackRuns> = versions
        .iter()
        .filter(|runs| runs.adopted_by.is_empty() && runs.succeeded + runs.running > 0)
        .collect();
    if !stale.is_empty() {
        lines.extend(repair_commands(&stale, withdrawn));
        match release {
            Some(number) => lines.push(adopt_command(&format!("--release {number}"))),
            None => {
                for runs in stale {
                    lines.push(adopt_command(&format!(
                        "{} --version {}",
                        runs.pipeline, runs.version
                    )));
                }
            }
        }
    }
    lines.iter().map(|line| escaped(line)).collect()
}

fn outcome(runs: &RolledBackRuns) -> Vec<String> {
    let subject = format!("version {} of {}", runs.version, runs.pipeline);
    let mut lines = Vec::new();
    let total = runs.succeeded + runs.running;
    if total > 0 {
        let count = format_count(total.into(), "run");
        let running = match runs.running {
            0 => String::new(),
            running => format!(", {running} of them still running"),
        };
        lines.push(match non_empty(&runs.adopted_by) {
            Some(user) => format!("{user} has adopted {count} of {subject}{running}"),
            None => format!("now stale: {count} of {subject}{running}"),
        });
    }
    if runs.queued > 0 {
        let count = format_count(runs.queued.into(), "queued run");
        lines.push(format!("{count} of {subject} will be cancelled"));
    }
    lines
}

fn repair_commands(stale: &[&RolledBackRuns], withdrawn: &[&str]) -> Vec<String> {
    let mut lines = Vec::new();
    for name in withdrawn {
        if stale.iter().any(|runs| runs.pipeline == *name) {
            lines.push(format!(
                "  to rebuild   dagmar deploy FILE    first, with a good version of {name}"
            ));
        }
    }

    // A backfill runs no pipeline without partitions, but may need its result.
    let unpartitioned: SortedSet<&str> = stale
        .iter()
        .filter(|runs| !runs.has_partitions)
        .map(|runs| runs.pipeline.as_str())
        .collect();
    for name in unpartitioned {
        lines.push(format!("  to rebuild   dagmar run {name}"));
    }

    let is_running = stale.iter().any(|runs| runs.running > 0);
    let note = if is_running {
        "    once those runs have ended"
    } else {
        ""
    };
    lines.push(format!("  to rebuild   dagmar backfill --stale{note}"));
    lines
}

fn adopt_command(arguments: &str) -> String {
    format!("  to keep      dagmar pipeline adopt {arguments}")
}

pub fn json(versions: &[RolledBackRuns]) -> Json {
    let describe = |runs: &RolledBackRuns| {
        json!({
            "pipeline": runs.pipeline,
            "version": runs.version,
            "succeeded": runs.succeeded,
            "running": runs.running,
            "queued": runs.queued,
            "adopted_by": non_empty(&runs.adopted_by),
        })
    };
    versions.iter().map(describe).collect()
}
