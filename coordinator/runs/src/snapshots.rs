//! The projects of a run that a retry has mended: steps that kept their results had other files.

use dagmar_common::context::{ReplacedSnapshot, RunContext};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::record::{NodeRecord, NodeStatus, RunLogEntry, RunRecord, Submission, spread};
use dagmar_common::time::WallTime;

use dagmar_api::RunLog;
use dagmar_daemon::clock;

/// Steps that get another project than their run. With more, all get the last project.
const STEPS_MAX: usize = 5_000;

/// Notes in the next generation of a run which projects the run has had.
pub fn note(next: &mut Submission, record: &RunRecord) {
    let snapshot = record.context.code_snapshot;
    let mut all = record.context.replaced_snapshots.clone();
    if snapshot.is_some() && snapshot != next.context.code_snapshot {
        // The middle between two generations leaves most room for the clocks of workers.
        let until = record.ended.unwrap_or(record.submitted).0.midpoint(clock::wall().0);
        all.push(ReplacedSnapshot { until: Some(WallTime(until)), snapshot });
    }
    next.context.replaced_snapshots = all;
}

/// Gives each step of a submission the project with which the step ran last in a story. Returns
/// false if all steps get the last project.
pub fn pin(again: &mut Submission, run_log: RunLog) -> Result<bool, Error> {
    let then = run_log.record.context;
    let (mut steps, replaced) = (then.step_snapshots, then.replaced_snapshots);
    let mut snapshot = again.context.code_snapshot;
    if !replaced.is_empty() {
        // The paths of the steps of each project, the last project included.
        let mut paths = vec![Vec::new(); replaced.len() + 1];
        for entry in run_log.entries {
            spread(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = entry
                    && node.frames == 0
                {
                    // Results of `--use-cached` have no attempts, and fit the first project.
                    let began = node.attempts.last().map(|last| last.began);
                    paths[replaced.partition_point(|it| it.until < began)].push(node.path);
                }
                Ok::<(), Error>(())
            })?;
        }
        let project =
            |place: usize| replaced.get(place).map_or(then.code_snapshot, |it| it.snapshot);
        let last = replaced.len();
        // The list stays short if the run itself has the project of most steps.
        let most = (0..=last).max_by_key(|place| paths[*place].len()).unwrap_or(last);
        snapshot = project(most);
        for (place, paths) in paths.iter().enumerate().filter(|(place, _)| *place != most) {
            steps.extend(paths.iter().filter_map(|path| Some((path.to_string(), project(place)?))));
        }
    }
    if steps.is_empty() || steps.len() > STEPS_MAX {
        return Ok(false);
    }
    again.context.code_snapshot = snapshot;
    again.context.step_snapshots = steps;
    Ok(true)
}

/// The manifest of the project that a step had in an attempt, or in its last one. None for the last
/// project of the run.
pub fn other_project(
    context: &RunContext,
    step: &NodeRecord,
    attempt: Option<u32>,
) -> Option<Digest> {
    let attempt = attempt.map_or(step.attempts.last(), |number| step.attempt(number));
    let replaced = || {
        // Results of `--use-cached` have no attempts, and fit the first project.
        let taken = (step.status == NodeStatus::Succeeded).then_some(WallTime(0));
        let began = attempt.map(|attempt| attempt.began).or(taken)?;
        context.replaced_snapshots.iter().find(|it| it.until >= Some(began))?.snapshot
    };
    context.step_snapshots.get(&*step.path).copied().or_else(replaced)
}

/// The manifests of all projects that steps of a run have got copies of.
pub fn projects(context: &RunContext) -> Vec<Digest> {
    let replaced = context.replaced_snapshots.iter().filter_map(|it| it.snapshot);
    let mut all = Vec::from_iter(context.code_snapshot);
    for manifest in replaced.chain(context.step_snapshots.values().copied()) {
        if !all.contains(&manifest) {
            all.push(manifest);
        }
    }
    all
}
