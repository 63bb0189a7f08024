//! The projects of a run that a retry has mended: steps that kept their results had other files.

use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::record::again::{OF_STEPS, REPLACED};
use dagmar_common::record::{NodeRecord, NodeStatus, RunLogEntry, RunRecord, Submission, spread};
use dagmar_common::value::Value;
use serde_json::{Map, Value as Json, json};

use super::blobs::{PROJECT, manifest_of};
use dagmar_api::RunLog;
use dagmar_daemon::clock;

/// Steps that get another project than their run. With more, all get the last project.
const STEPS_MAX: usize = 5_000;

/// Notes in the next generation of a run which projects the run has had.
pub fn note(next: &mut Submission, record: &RunRecord) {
    let (then, mut now) = (record.context.to_json(), next.context.to_json());
    let mut all = then[REPLACED].as_array().cloned().unwrap_or_default();
    if then[PROJECT].is_string() && then[PROJECT] != now[PROJECT] {
        // The middle between two generations leaves most room for the clocks of workers.
        let until = record.ended.unwrap_or(record.submitted).0.midpoint(clock::wall().0);
        all.push(json!([until, then[PROJECT]]));
    }
    if !all.is_empty() {
        now[REPLACED] = all.into();
        next.context = Value::from_json(&now);
    }
}

/// Gives each step of a submission the project with which the step ran last in a story. Returns
/// false if all steps get the last project.
pub fn pin(again: &mut Submission, run_log: RunLog) -> Result<bool, Error> {
    let then = run_log.record.context.to_json();
    let mut steps = then[OF_STEPS].as_object().cloned().unwrap_or_default();
    let mut context = again.context.to_json();
    if let Some(replaced) = then[REPLACED].as_array() {
        // The paths of the steps of each project, the last project included.
        let mut paths = vec![Vec::new(); replaced.len() + 1];
        for entry in run_log.entries {
            spread(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = entry
                    && node.frames == 0
                {
                    // Results of `--use-cached` have no attempts, and fit the first project.
                    let began = node.attempts.last().map(|last| last.began.0);
                    paths[replaced.partition_point(|it| it[0].as_i64() < began)].push(node.path);
                }
                Ok::<(), Error>(())
            })?;
        }
        let project = |place: usize| replaced.get(place).map_or(&then[PROJECT], |it| &it[1]);
        let last = replaced.len();
        // The list stays short if the run itself has the project of most steps.
        let most = (0..=last).max_by_key(|place| paths[*place].len()).unwrap_or(last);
        context[PROJECT] = project(most).clone();
        for (place, paths) in paths.iter().enumerate().filter(|(place, _)| *place != most) {
            steps.extend(paths.iter().map(|path| (path.to_string(), project(place).clone())));
        }
    }
    if steps.is_empty() || steps.len() > STEPS_MAX {
        return Ok(false);
    }
    context[OF_STEPS] = steps.into();
    again.context = Value::from_json(&context);
    Ok(true)
}

/// The manifest of the project that a step had in an attempt, or in its last one. None for the last
/// project of the run.
pub fn other_project(context: &Json, step: &NodeRecord, attempt: Option<u32>) -> Option<Digest> {
    let attempt = attempt.map_or(step.attempts.last(), |number| step.attempt(number));
    let replaced = || {
        // Results of `--use-cached` have no attempts, and fit the first project.
        let taken = (step.status == NodeStatus::Succeeded).then_some(0);
        let began = attempt.map(|attempt| attempt.began.0).or(taken)?;
        context[REPLACED].as_array()?.iter().find(|it| it[0].as_i64() >= Some(began))?.get(1)
    };
    Digest::from_hex(context[OF_STEPS].get(&*step.path).or_else(replaced)?.as_str()?)
}

/// The steps that have got another project than their run, each with the manifest.
pub fn of_steps(context: &Json) -> impl Iterator<Item = (&String, &Json)> {
    context[OF_STEPS].as_object().into_iter().flat_map(Map::iter)
}

/// The manifests of all projects that steps of a run have got copies of.
pub fn projects(context: &Json) -> Vec<Digest> {
    let replaced = context[REPLACED].as_array().into_iter().flatten().map(|it| &it[1]);
    let others = replaced.chain(of_steps(context).map(|(_, manifest)| manifest));
    let mut all = Vec::from_iter(manifest_of(context));
    for manifest in others.filter_map(|it| Digest::from_hex(it.as_str()?)) {
        if !all.contains(&manifest) {
            all.push(manifest);
        }
    }
    all
}
