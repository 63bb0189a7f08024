//! Formats what rolled-back versions have built, with the commands that deal with it.

use dagmar_common::collections::SortedSet;
use dagmar_common::formatting::format_count;
use dagmar_proto::v1::RolledBackBuilds;
use serde_json::{Value as Json, json};

use super::fields::non_empty;
use super::text::escaped;

/// `release` is the number of the release to which the versions belong, and `withdrawn` names the
/// pipelines that its rollback has withdrawn.
pub fn lines(
    versions: &[RolledBackBuilds],
    release: Option<u32>,
    withdrawn: &[&str],
) -> Vec<String> {
    let mut lines = Vec::new();
    for builds in versions {
        lines.extend(outcome(builds));
    }

    let stale: Vec<&RolledBackBuilds> = versions
        .iter()
        .filter(|builds| builds.vouched_by.is_empty() && builds.succeeded + builds.running > 0)
        .collect();
    if !stale.is_empty() {
        lines.extend(repair_commands(&stale, withdrawn));
        match release {
            Some(number) => lines.push(vouch_command(&format!("--release {number}"))),
            None => {
                for builds in stale {
                    lines.push(vouch_command(&format!(
                        "{} {}",
                        builds.pipeline, builds.version
                    )));
                }
            }
        }
    }
    lines.iter().map(|line| escaped(line)).collect()
}

fn outcome(builds: &RolledBackBuilds) -> Vec<String> {
    let subject = format!("version {} of {}", builds.version, builds.pipeline);
    let mut lines = Vec::new();
    let total = builds.succeeded + builds.running;
    if total > 0 {
        let count = format_count(total.into(), "build");
        let running = match builds.running {
            0 => String::new(),
            running => format!(", {running} of them still running"),
        };
        lines.push(match non_empty(&builds.vouched_by) {
            Some(user) => format!("{user} has vouched for {count} of {subject}{running}"),
            None => format!("now stale: {count} of {subject}{running}"),
        });
    }
    if builds.queued > 0 {
        let count = format_count(builds.queued.into(), "queued run");
        lines.push(format!("{count} of {subject} will be cancelled"));
    }
    lines
}

fn repair_commands(stale: &[&RolledBackBuilds], withdrawn: &[&str]) -> Vec<String> {
    let mut lines = Vec::new();
    for name in withdrawn {
        if stale.iter().any(|builds| builds.pipeline == *name) {
            lines.push(format!(
                "  to rebuild   dagmar deploy FILE    first, with a good version of {name}"
            ));
        }
    }

    // A backfill runs no pipeline without partitions, but may need its result.
    let unpartitioned: SortedSet<&str> = stale
        .iter()
        .filter(|builds| !builds.has_partitions)
        .map(|builds| builds.pipeline.as_str())
        .collect();
    for name in unpartitioned {
        lines.push(format!("  to rebuild   dagmar run {name}"));
    }

    let is_running = stale.iter().any(|builds| builds.running > 0);
    let note = if is_running {
        "    once the running builds have ended"
    } else {
        ""
    };
    lines.push(format!("  to rebuild   dagmar backfill --stale{note}"));
    lines
}

fn vouch_command(arguments: &str) -> String {
    format!("  to keep      dagmar pipeline vouch {arguments}")
}

pub fn json(versions: &[RolledBackBuilds]) -> Json {
    let describe = |builds: &RolledBackBuilds| {
        json!({
            "pipeline": builds.pipeline,
            "version": builds.version,
            "succeeded": builds.succeeded,
            "running": builds.running,
            "queued": builds.queued,
            "vouched_by": non_empty(&builds.vouched_by),
        })
    };
    versions.iter().map(describe).collect()
}
