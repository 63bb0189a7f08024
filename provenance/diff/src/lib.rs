//! `dagmar diff`: finds the steps whose results differ between two runs, and explains why.
//!
//! The steps of the two runs are paired by their paths. `results` then finds the pairs that differ,
//! and `causes` the inputs that explain each difference. Everything comes from the records and the
//! catalog; today's files play no part. Arrays of two hold the left and the right run.
//!
//! The report of `dagmar reproduce` is built on the same comparisons: of [`outputs`], [`writes`],
//! [`metrics`], [`printed_output`] and [`software_changes`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod causes;
pub mod compare;
pub mod metrics;
pub mod printed_output;
mod project_files;
mod reads;
pub mod recorded_run;
mod results;
mod software;
mod text;
pub mod writes;

use std::sync::Arc;

use dagmar_api::RunAccess;
use dagmar_proto::v1;
use dagmar_run_log::NodeStatus;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::StoreLister;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::check_run_id;
use dagmar_types::step_path::format_step_path;
pub use project_files::project_files;
pub use software::software_changes;

use crate::compare::{Difference, Outputs, StepPair, compare_outputs, display_name};
use crate::metrics::LoggedMetrics;
use crate::printed_output::PrintedOutputs;
use crate::recorded_run::{RecordedRun, images};

const DEFAULT_STEPS: usize = 100;
/// The limit of each list in a response.
const ITEMS_MAX: usize = 1_000;
const VALUE_CHARS_MAX: usize = 1_000;

/// A text for each side; None where that side has none.
type Texts = [Option<String>; 2];

pub fn diff(
    runs: &dyn RunAccess,
    blobs: &dyn BlobSource,
    request: &v1::DiffRunsRequest,
) -> Result<v1::DiffRunsResponse, Error> {
    let left = runs.run_log(&check_run_id(&request.left_run_id)?)?;
    let right = runs.run_log(&check_run_id(&request.right_run_id)?)?;
    let [left, right] = RecordedRun::load_pair(blobs, left, right)?.map(without_pins);
    let max_steps = match request.max_steps {
        0 => DEFAULT_STEPS,
        requested => ITEMS_MAX.min(requested as usize),
    };
    let sides = [&left, &right];
    let pairs = pair_steps(sides)?;
    let printed = PrintedOutputs::read(runs, sides)?;
    let metrics = LoggedMetrics::read(runs, sides, &printed)?;
    let results = results::compare(blobs, sides, &pairs, &printed, &metrics, max_steps)?;
    let explanation = causes::explain(blobs, sides, &pairs, &results)?;

    let mut steps = Vec::new();
    for (step, causes) in results.steps.into_iter().zip(explanation.steps) {
        let (path, _) = pairs[step.index];
        let differences = step.differences.into_iter().take(ITEMS_MAX);
        steps.push(v1::StepDifference {
            path: format_step_path(path),
            left_path: format_step_path(left.recorded_path(path)),
            differences: differences.map(to_message).collect(),
            causes: causes.listed,
            omitted_cause_count: causes.omitted,
        });
    }
    Ok(v1::DiffRunsResponse {
        causes: explanation.overall.listed,
        steps,
        omitted_step_count: results.omitted_steps,
        omitted_cause_count: explanation.overall.omitted,
        untraced_steps: explanation.untraced_steps,
        uncompared_step_count: results.uncompared_steps,
        uncompared_logs: results.uncompared_logs,
        steps_with_other_stderr: results.steps_with_other_stderr,
        ignored_paths: results::ignored_patterns(sides),
    })
}

/// Compares the records and the metrics of the steps of two runs. Unlike [`diff`], this also lists
/// the outputs that are equal.
pub fn outputs(
    blobs: &dyn BlobSource,
    sides: [&RecordedRun<'_>; 2],
    metrics: &LoggedMetrics,
) -> Result<Vec<(Arc<str>, Outputs)>, Error> {
    let pairs = pair_steps(sides)?;
    compare_outputs(&sides[0].graph, pairs, metrics, &StoreLister::new(blobs))
}

/// Removes the image and package pins of a reproduction, which would otherwise show up as changes
/// of its pipeline.
fn without_pins(mut run: RecordedRun<'_>) -> RecordedRun<'_> {
    run.graph = images::unpinned(run.graph);
    run
}

/// The steps of two runs in causal order: each after those that can have affected it.
fn pair_steps<'s>([left, right]: [&'s RecordedRun<'_>; 2]) -> Result<Vec<StepPair<'s>>, Error> {
    let steps = [left.steps()?, right.steps()?];
    let all = steps.into_iter().flat_map(|side| side.iter());
    let paths: SortedSet<&Arc<str>> = all.map(|step| &step.path).collect();
    let mut pairs: Vec<StepPair<'s>> = paths
        .into_iter()
        .map(|path| (path, steps.map(|side| side.at(path))))
        .collect();

    pairs.sort_by_cached_key(|(path, pair)| {
        // The failure of any other step can cancel a step, so cancelled steps sort last.
        let is_cancelled = pair
            .iter()
            .flatten()
            .any(|node| node.status == NodeStatus::Cancelled);

        // A step that only the left run has takes its position from the left graph. If another step
        // has that position in the right graph, the removed step comes first.
        let is_in_right_run = pair[1].is_some();
        let graph = if is_in_right_run {
            &right.graph
        } else {
            &left.graph
        };

        let ended = pair.iter().flatten().find_map(|node| node.end_index);
        (
            is_cancelled,
            graph.causal_position(path),
            is_in_right_run,
            ended,
        )
    });
    Ok(pairs)
}

/// Converts a difference for a response, with its values truncated.
pub fn to_message(Difference { name, values }: Difference) -> v1::Difference {
    let truncated = |text: String| text.chars().take(VALUE_CHARS_MAX).collect();
    let [left, right] = values.map(|text| text.map(truncated));
    v1::Difference {
        subject: display_name(name),
        left,
        right,
    }
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::{chain, node, run_log_with};
    use dagmar_run_log::{NodeRecord, RunLogEntry};
    use dagmar_storage::NoBlobs;
    use dagmar_types::artifact_listing::NoListings;
    use dagmar_types::graph::Graph;
    use dagmar_types::ids::LogIndex;
    use dagmar_types::value::Value;

    use super::*;
    use crate::compare::result_differences;

    fn run_of(graph: &Graph, steps: Vec<NodeRecord>) -> RecordedRun<'static> {
        let entries = steps.into_iter().map(RunLogEntry::Node).collect();
        RecordedRun::load_if_small(&NoBlobs, run_log_with(graph, entries), &mut drop)
            .unwrap()
            .unwrap()
    }

    fn step(path: &str, ended: u64, rows: &str) -> NodeRecord {
        NodeRecord {
            end_index: Some(LogIndex(ended)),
            outputs: vec![("rows".into(), Value::text(rows))],
            ..node(path, NodeStatus::Succeeded)
        }
    }

    #[test]
    fn a_cancelled_step_is_not_the_first_difference() {
        // The graph lacks these steps, so only their ends order them.
        let graph = chain(&["other"], None);
        let cancelled = NodeRecord {
            status: NodeStatus::Cancelled,
            ..step("z", 3, "1")
        };
        let left = run_of(
            &graph,
            vec![step("z", 3, "1"), step("load", 4, "120"), step("a", 9, "5")],
        );
        let right = run_of(
            &graph,
            vec![cancelled, step("load", 5, "118"), step("a", 8, "6")],
        );

        let metrics = LoggedMetrics::default();
        let mut found = Vec::new();
        for pair in pair_steps([&left, &right]).unwrap() {
            for difference in result_differences([&graph; 2], pair, &metrics, &NoListings).unwrap()
            {
                found.push(format!("{}: {}", pair.0, difference.name));
            }
        }
        assert_eq!(found, ["load: output rows", "a: output rows", "z: state"]);
    }
}
