//! Links a step of `type: run` to the child run that it has started.
//!
//! The record of a step has no field for the child's id. The id is part of the step's `reason`, as
//! in `waiting for run etl-7`, and this module both writes and parses those texts.

use dagmar_types::ids::{RunId, check_run_id};

use super::RunStatus;

/// Archives keep these texts, so they are a stored format.
fn affixes(status: RunStatus) -> (&'static str, &'static str) {
    match status {
        RunStatus::Running => ("waiting for run ", ""),
        RunStatus::Succeeded => ("run ", " succeeded"),
        RunStatus::Failed => ("run ", " failed"),
        RunStatus::Cancelled => ("run ", " was cancelled"),
    }
}

/// The reason of a step whose child has this status.
pub fn reason(child: &RunId, status: RunStatus) -> String {
    let (prefix, suffix) = affixes(status);
    format!("{prefix}{child}{suffix}")
}

/// The inverse of [`reason`].
pub fn named_in(reason: &str) -> Option<RunId> {
    let all = [
        RunStatus::Running,
        RunStatus::Succeeded,
        RunStatus::Failed,
        RunStatus::Cancelled,
    ];
    all.into_iter().map(affixes).find_map(|(prefix, suffix)| {
        check_run_id(reason.strip_prefix(prefix)?.strip_suffix(suffix)?).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reasons_about_a_child_name_it() {
        let child = RunId::new("etl-7");
        for status in [RunStatus::Running, RunStatus::Failed, RunStatus::Cancelled] {
            assert_eq!(named_in(&reason(&child, status)), Some(child.clone()));
        }
        assert_eq!(named_in("waiting to start a run of etl"), None);
        assert_eq!(named_in("run id etl-7 has failed"), None);
    }
}
