//! The footprint of runs: the memory that they take, counted with fixed prices so that all replicas
//! agree. Changing a price needs a new rule level.
//!
//! A run is charged wherever it allocates something that lasts, and holds the sum until it leaves the
//! state. Where its record would be much larger than its rows, it is charged for the record.

use dagmar_types::artifact::Artifact;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Graph, NodeKind, SecretSource, Task};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::lease::{CallKey, CallOutcome, NamedValue, StepRequest};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
use dagmar_types::scope::{FileEntry, ScopeEntry, ValueView};
use dagmar_types::value::Value;

use super::trial::TrialRow;

/// A run without its graph, parameters and rows.
pub const RUN: u64 = 4_096;
/// A group with the first pages of its columns.
pub const GROUP: u64 = 896;
/// An item in the indexes of its map, and its label in the run log.
pub(crate) const ITEM: u64 = 24;
/// The key and the position of an item of a stream.
pub(crate) const STREAM_ITEM: u64 = 128;
/// The identity of an item whose steps may be cached, and the count of its value.
pub(crate) const ITEM_IDENTITY: u64 = 128;
pub(crate) const RANGE: u64 = 40;
/// An index in the path of a frame or a group.
pub(crate) const INDEX: u64 = 4;
/// An entry of a map or a view, without its texts.
pub const ENTRY: u64 = 96;
/// A call or a streamed item in the tables of its group, without its values.
pub(crate) const ADDED_FRAME: u64 = 96;
/// The empty tables for the calls of a function.
pub(crate) const CALLS: u64 = 1_024;
/// A staged payload without its bytes.
pub const PAYLOAD: u64 = 4_096;
/// A pool with its name and its rate.
pub const POOL: u64 = 1_024;

/// An artifact or a note on changed files, without its texts.
const FILE: u64 = 192;
/// The row of a call, and its entries in the indexes.
const CALL: u64 = 512;
const CALL_KEY: u64 = 32;
/// The label of a cached step.
const STEP_LABEL: u64 = 192;
const FRAME: u64 = 112;
const NODE: u64 = 56;
const NODE_SUMMARY: u64 = 24;
/// A timer, or a request for a decision in the state and in the leader's queue.
const PENDING_NODE: u64 = 384;
const TRIAL: u64 = 80;
const TRIAL_USAGE: u64 = 48;
const RANK: u64 = 80;
const TRIAL_DETAILS: u64 = 152;
const METADATA: u64 = 320;
/// A string in a list, without its text.
const NAME: u64 = 48;
/// The number of a frame in a path, with its dots.
const FRAME_KEY: u64 = 6;

/// What one frame of a section costs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameCosts {
    /// The footprint of its rows.
    pub(crate) rows: u64,
    /// The footprint of its record.
    pub(crate) record: u64,
    /// Its steps and those of the sections nested in it, except generated ones. It can end without
    /// opening more than these.
    pub(crate) open_steps: u64,
    pub has_composites: bool,
    path_length: u64,
}

/// Appends the costs of the sections that `costs` does not cover yet. A section comes after its
/// parent.
pub(crate) fn add_frame_costs(graph: &Graph, costs: &mut Vec<FrameCosts>) {
    // The name of a branch is part of its path. Its parent notes the length here, by section.
    let mut branch_name_lengths = SortedMap::new();
    for number in (costs.len() as u32..graph.sections.len() as u32).map(SectionNo) {
        let section = graph.section(number);
        let mut frame = FrameCosts {
            rows: FRAME,
            ..FrameCosts::default()
        };
        if let Some((parent, node)) = section.parent() {
            let name = graph.section(parent).name(node).len() as u64;
            let key = FRAME_KEY + branch_name_lengths.remove(&number).unwrap_or(0);
            frame.path_length = costs[parent.0 as usize].path_length + name + key;
        }

        for node in section.nodes() {
            frame.rows += of_open_node(graph, number, node);
            frame.record += NODE_SUMMARY + frame.path_length + section.name(node).len() as u64;
            if let NodeKind::Composite(composite) = section.kind(node) {
                frame.has_composites = true;
                for branch in graph.composite(composite).branches() {
                    branch_name_lengths.insert(branch.body, branch.name.len() as u64);
                }
            }
        }
        costs.push(frame);

        for enclosing in static_ancestry(graph, number) {
            costs[enclosing.0 as usize].open_steps += u64::from(section.len());
        }
    }
}

/// The row of a node, and the requests and timers that it may have while its frame is open.
fn of_open_node(graph: &Graph, number: SectionNo, node: NodeNo) -> u64 {
    let section = graph.section(number);
    let mut footprint = NODE;
    footprint += match section.kind(node) {
        NodeKind::Composite(_) => PENDING_NODE,
        NodeKind::Wait(wait) => PENDING_NODE + ENTRY * graph.wait(wait).arguments().len() as u64,
        _ => 0,
    };
    if let Some(condition) = graph.condition(number, node) {
        footprint += PENDING_NODE + condition.when.as_ref().map_or(0, String::len) as u64;
        for step in &condition.referenced_steps {
            footprint += NAME + section.name(*step).len() as u64;
        }
    }
    footprint
}

/// A section and those around it, up to the root or to a generated one. So the costs of a section do
/// not change when its graph is extended.
fn static_ancestry(graph: &Graph, section: SectionNo) -> impl Iterator<Item = SectionNo> {
    std::iter::successors(Some(section), |section| {
        let (parent, node) = graph.section(*section).parent()?;
        match graph.section(parent).kind(node) {
            NodeKind::Composite(composite) if !graph.composite(composite).is_dynamic() => {
                Some(parent)
            }
            _ => None,
        }
    })
}

/// The tables that a coordinator derives from a graph, and that can be much larger than it. `depth`
/// is the number of sections around its root.
pub fn of_derived_tables(graph: &Graph, depth: usize) -> u64 {
    let mut footprint = graph.tasks.iter().map(of_secret_labels).sum();
    for section in &graph.sections {
        let has_label = |node: &NodeNo| graph.may_use_cache(section.kind(*node));
        footprint += STEP_LABEL * section.nodes().filter(has_label).count() as u64;

        let parents = std::iter::successors(section.parent(), |(parent, _)| {
            graph.section(*parent).parent()
        });

        // Each map around a task lists the names that the task returns. As an upper bound, every
        // enclosing composite counts as a map.
        let maps = (depth + parents.count()) as u64;
        if maps == 0 {
            continue;
        }
        for node in section.nodes() {
            if let NodeKind::Task(task) = section.kind(node) {
                for output in &graph.task(task).returns {
                    footprint += maps * NAME + output.name.len() as u64;
                }
            }
        }
    }
    footprint
}

/// The scheduling class of a task has a label for each secret. For a secret from the environment,
/// the label includes the prefix and the suffix of the variable.
fn of_secret_labels(task: &Task) -> u64 {
    let affixes = match &task.secrets.source {
        SecretSource::Environment { prefix, suffix } => prefix.len() + suffix.len(),
        _ => 0,
    };
    task.secrets
        .names
        .iter()
        .map(|name| 2 * (ENTRY + (affixes + name.len()) as u64))
        .sum()
}

pub fn of_value(name: &str, value: &Value) -> u64 {
    ENTRY + (name.len() + value.raw_json().len()) as u64
}

pub(crate) fn of_outputs(outputs: &[OutputValue]) -> u64 {
    outputs
        .iter()
        .map(|output| of_value(&output.name, &output.value))
        .sum()
}

/// The footprint of a file in a view, without its entry.
pub(crate) fn of_file(file: &FileEntry) -> u64 {
    FILE + file.bytes() as u64
}

pub(crate) fn of_artifacts(artifacts: &[Artifact]) -> u64 {
    let bytes = artifacts.iter().map(|artifact| artifact.bytes() as u64);
    bytes.map(|bytes| FILE + bytes).sum()
}

fn of_metadata(metadata: &StepMetadata) -> u64 {
    if metadata.is_empty() {
        return 0;
    }
    METADATA + metadata.bytes(ENTRY as usize) as u64
}

pub(crate) fn of_named_values(values: &[NamedValue]) -> u64 {
    values
        .iter()
        .map(|named| of_value(&named.name, &named.value))
        .sum()
}

/// The footprint of a call without its arguments.
pub(crate) fn of_call(producers: &[CallKey]) -> u64 {
    CALL + CALL_KEY * producers.len() as u64
}

pub fn of_call_outcome(outcome: &CallOutcome) -> u64 {
    match outcome {
        CallOutcome::Succeeded(values) => of_named_values(values),
        CallOutcome::Failed(failure) | CallOutcome::Unknown(failure) => {
            let exception = failure.exception.as_deref().unwrap_or_default();
            let texts = failure.step.len() + failure.reason.len() + failure.last_lines.len();
            ENTRY + (texts + exception.len()) as u64
        }
        CallOutcome::Cancelled | CallOutcome::Expected => 0,
    }
}

/// The room that a request of a running step needs; None if it adds no work.
pub fn of_request(request: &StepRequest) -> Option<u64> {
    match request {
        StepRequest::Define {
            document: value, ..
        }
        | StepRequest::Yield(value) => Some(of_value("", value)),
        StepRequest::Call(call) => {
            Some(of_call(&call.producers) + of_named_values(&call.arguments))
        }
        StepRequest::Cancel(_)
        | StepRequest::CleanUp { .. }
        | StepRequest::EndOfItems
        | StepRequest::Raised { .. }
        | StepRequest::Wait
        | StepRequest::Resume
        | StepRequest::Invalid(_) => None,
    }
}

/// The footprint of a trial without its view. Details count even if they are shared, because a
/// snapshot does not share them.
pub(crate) fn of_trial(trial: &TrialRow) -> u64 {
    let mut footprint = TRIAL;
    if trial.usage.is_some() {
        footprint += TRIAL_USAGE;
    }
    if let Some(details) = &trial.details {
        footprint += TRIAL_DETAILS + details.last_lines.len() as u64 + of_outputs(&details.outputs);
        footprint += of_artifacts(&details.artifacts);
        footprint += of_metadata(&details.metadata) + RANK * details.ranks.len() as u64;
    }
    footprint
}

/// The footprint of the entries that a new view shares with no other view.
///
/// Call this before the view is cloned, which would share all entries, and while the views from
/// which it was made still exist, or their entries would look new. Snapshots preserve which entries
/// views share, so replicas agree.
pub(crate) fn of_new_view(view: &ValueView) -> u64 {
    let mut footprint = 0;
    view.for_each_unshared(&mut |entry| {
        footprint += match entry {
            ScopeEntry::Value(name, _) => ENTRY + name.len() as u64,
            // A snapshot does not share it with the other views that have it.
            ScopeEntry::File(file) => ENTRY + of_file(file),
        }
    });
    footprint
}

#[cfg(test)]
mod tests {
    use dagmar_types::metadata::MetadataFields;
    use dagmar_types::usage::ResourceUsage;

    use super::*;
    use crate::state::composite::{GroupRow, ItemRange};
    use crate::state::frame::FrameRow;
    use crate::state::node::{NodeRow, NodeSummary};
    use crate::state::run::RunRow;
    use crate::state::trial::TrialDetails;

    #[test]
    fn prices_cover_the_rows() {
        let rows = [
            (size_of::<RunRow>(), RUN),
            (size_of::<GroupRow>(), GROUP),
            (size_of::<FileEntry>(), FILE),
            (size_of::<ItemRange>(), RANGE),
            (size_of::<FrameRow>(), FRAME),
            (size_of::<NodeRow>(), NODE),
            (size_of::<NodeSummary>(), NODE_SUMMARY),
            (size_of::<TrialRow>(), TRIAL),
            (size_of::<ResourceUsage>(), TRIAL_USAGE),
            (size_of::<TrialDetails>(), TRIAL_DETAILS),
            (size_of::<MetadataFields>(), METADATA),
        ];
        assert!(
            rows.iter().all(|(size, price)| *size as u64 <= *price),
            "{rows:?}"
        );
    }
}
