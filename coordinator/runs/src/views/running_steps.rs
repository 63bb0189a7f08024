//! The running attempts of a run, with what their workers say about them now.

use dagmar_api::steps::RunScan;
use dagmar_history::logs::{InspectionQueries, LogReader};
use dagmar_proto::v1;
use dagmar_run_log::{AttemptProcess, AttemptStatus, RunLogEntry};
use dagmar_types::error::Error;
use dagmar_types::graph::is_inside;
use dagmar_types::limits::{RUNNING_STEPS_LISTED_MAX, STACKS_BYTES_MAX};
use dagmar_types::step_path::{format_step_path, parse_step_path};

pub fn list(
    run: RunScan<'_>,
    logs: &dyn LogReader,
    request: &v1::ListRunningStepsRequest,
) -> Result<v1::ListRunningStepsResponse, Error> {
    let selected = parse_step_path(&request.path)?;
    let mut response = v1::ListRunningStepsResponse::default();
    let mut locations = Vec::new();
    for entry in run.entries {
        let RunLogEntry::Node(node) = entry? else {
            continue;
        };
        let last = node.attempts.last();
        let Some(running) = last.filter(|last| last.status == AttemptStatus::Running) else {
            continue;
        };
        for AttemptProcess { path, attempt } in running.processes(&node.path) {
            let is_selected = selected.is_empty() || is_inside(&path, &selected);
            if !is_selected || attempt.status != AttemptStatus::Running {
                continue;
            }
            response.total_size += 1;
            if let Some(location) = attempt.log
                && locations.len() < RUNNING_STEPS_LISTED_MAX
            {
                locations.push(location);
                response.steps.push(v1::RunningStep {
                    path: format_step_path(&path),
                    attempt: attempt.number,
                    worker: attempt.worker.to_string(),
                    process: None,
                });
            }
        }
    }

    let mut queries = InspectionQueries::new();
    for location in &locations {
        let query = queries.entry(location.worker).or_default();
        query.fences.push(location.fence.0);
        if request.include_stacks {
            query.stacks_bytes_max = STACKS_BYTES_MAX / locations.len() as u32;
        }
    }
    // Each attempt is looked up in the answer of its own worker, which cannot speak for others.
    let mut inspections = logs.inspect(queries);
    for (step, location) in response.steps.iter_mut().zip(locations) {
        let inspection = inspections.get_mut(&location.worker);
        step.process = inspection.and_then(|found| found.processes.remove(&location.fence.0));
    }
    Ok(response)
}
