//! Comparison of two runs: the steps whose results differ, and why the first of them does.
//!
//! Everything comes from the records and the catalog. Today's files play no part.

mod causes;
mod project_files;
mod reads;
mod results;
mod text;

use std::sync::Arc;

use dagmar_api::{RunAccess, RunLog, RunService};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::check_run_id;
use dagmar_common::record::compare::{
    ComparedRun, Difference, Outputs, compare_outputs, pair_steps,
};
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1;
use dagmar_storage::tree::StoreLister;
use dagmar_storage::{BlobStore, files};
pub use project_files::project_files;

use crate::blobs::ServiceBlobs;
use crate::steps::for_each_step;
use crate::{RunBackend, Runs, images};

/// The steps of both runs are held in memory.
const RUN_STEPS_MAX: usize = 250_000;
const DEFAULT_STEPS: usize = 100;
/// The limit of each list in a response.
const ITEMS_MAX: usize = 1_000;
const VALUE_CHARS_MAX: usize = 1_000;

pub(crate) fn diff(
    runs: &Runs<impl RunBackend>,
    request: &v1::DiffRunsRequest,
) -> Result<v1::DiffRunsResponse, Error> {
    let load = |run: &str| load_side(runs.run_log(&check_run_id(run)?)?);
    let left = load(&request.left_run_id)?;
    let right = load(&request.right_run_id)?;
    let max_steps = match request.max_steps {
        0 => DEFAULT_STEPS,
        requested => ITEMS_MAX.min(requested as usize),
    };
    let sides = [&left, &right];
    let pairs = pair_steps(&left, &right);
    let results = results::compare(&runs.0, sides, &pairs, max_steps)?;
    let explanation = causes::explain(&runs.0, sides, &pairs, &results)?;
    let steps = results
        .steps
        .into_iter()
        .map(|(index, differences)| v1::StepDifference {
            path: format_step_path(pairs[index].0),
            differences: differences
                .into_iter()
                .take(ITEMS_MAX)
                .map(to_message)
                .collect(),
        });
    Ok(v1::DiffRunsResponse {
        causes: explanation.causes,
        steps: steps.collect(),
        omitted_step_count: results.omitted_steps,
        omitted_cause_count: explanation.omitted_causes,
        untraced_steps: explanation.untraced_steps,
        uncompared_step_count: results.uncompared_steps,
    })
}

/// Compares all outputs of two runs of a service, on the side of its client.
pub fn outputs(
    service: &dyn RunService,
    [left, right]: &[ComparedRun; 2],
) -> Result<Vec<(Arc<str>, Outputs)>, Error> {
    let temp = files::private_temp_dir()?;
    let listings = ServiceBlobs {
        service,
        cache: &BlobStore::open(temp.path())?,
    };
    compare_outputs(left, right, &StoreLister::new(&listings))
}

/// Loads a run as one side of a comparison.
pub fn load_side(run_log: RunLog) -> Result<ComparedRun, Error> {
    let graph = images::unpinned(run_log.decode_graph()?);
    let code = run_log.record.context.code_identities.clone();
    let mut side = ComparedRun::new(run_log.record, graph, code);
    for_each_step(run_log.entries, |step| {
        if side.steps.len() >= RUN_STEPS_MAX {
            let run = &side.record.run_id;
            return Err(
                Error::new(Code::Usage, format!("{run} is too large to compare"))
                    .with_detail(format!("the limit is {RUN_STEPS_MAX} steps"))
                    .with_help(format!(
                        "dagmar show {run} -o json    streams a run of any size"
                    )),
            );
        }
        side.steps.insert(step.path.clone(), step);
        Ok(())
    })?;
    Ok(side)
}

/// Converts a difference for a response, with its values truncated.
pub fn to_message(
    Difference {
        name: subject,
        values,
    }: Difference,
) -> v1::Difference {
    let truncated = |text: String| text.chars().take(VALUE_CHARS_MAX).collect();
    let [left, right] = values.map(|text| text.map(truncated));
    v1::Difference {
        subject,
        left,
        right,
    }
}
