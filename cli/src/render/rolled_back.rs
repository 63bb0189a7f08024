//! Formats the versions whose data a rollback has made stale, with the commands that deal with it.

use dagmar_proto::v1::RolledBackVersion;
use dagmar_types::collections::SortedSet;
use serde_json::{Value as Json, json};

use super::text::escaped;

/// `release` is the number of the release to which the versions belong, and `withdrawn` names the
/// pipelines that its rollback has withdrawn.
pub fn lines(
    versions: &[RolledBackVersion],
    release: Option<u32>,
    withdrawn: &[&str],
) -> Vec<String> {
    let mut lines = Vec::new();
    if versions.is_empty() {
        return lines;
    }

    let mut unpartitioned = SortedSet::new();
    let mut adoptions = SortedSet::new();
    for RolledBackVersion {
        pipeline,
        version,
        has_partitions,
    } in versions
    {
        lines.push(format!(
            "now stale: what version {version} of {pipeline} has built or is still building"
        ));
        if !has_partitions {
            unpartitioned.insert(pipeline);
        }
        adoptions.insert(match release {
            Some(number) => format!("--release {number}"),
            None => format!("{pipeline} --version {version}"),
        });
    }

    for name in withdrawn {
        lines.push(format!(
            "  to rebuild   dagmar deploy FILE    first, with a good version of {name}"
        ));
    }
    // A backfill runs no pipeline without partitions, but may need its result.
    for name in unpartitioned {
        lines.push(format!("  to rebuild   dagmar run {name}"));
    }
    lines.push("  to rebuild   dagmar backfill --stale".to_owned());
    for target in adoptions {
        lines.push(format!("  to keep      dagmar pipeline adopt {target}"));
    }
    lines.iter().map(|line| escaped(line)).collect()
}

pub fn json(versions: &[RolledBackVersion]) -> Json {
    let describe =
        |one: &RolledBackVersion| json!({ "pipeline": one.pipeline, "version": one.version });
    versions.iter().map(describe).collect()
}
