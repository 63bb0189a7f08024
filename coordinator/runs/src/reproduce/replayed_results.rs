//! The recorded results that the steps of a reproduction return instead of running.
//!
//! This applies to approvals, for example, and steps with `idempotent: false`. Their results are
//! stored in one blob, with fingerprints of their inputs, so that the worker can report when a
//! replayed step would have got other inputs.

use std::sync::Arc;

use dagmar_diff::recorded_run::{RecordedRun, images};
use dagmar_history::{Archive, ImportedSteps};
use dagmar_interpreter::retry::encode_import;
use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry, unfold};
use dagmar_storage::replay::{RecordedResults, RecordedStep, artifact_fingerprint, fingerprint};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::Reproduction;
use dagmar_types::error::Error;
use dagmar_types::graph::{
    CompositeMode, FieldEffect, Function, Graph, NodeKind, Replay, ReplayMode, Task, TaskCommand,
};
use dagmar_types::ids::{Digest, TaskNo, WaitNo};
use dagmar_types::lease::ExitReason;
use dagmar_types::metadata::MetadataFields;
use dagmar_types::output::OutputValue;
use dagmar_types::value::Value;

use crate::package_check::PackageCheck;

/// Turns approvals, waits and child runs into tasks that repeat the recorded results. On a
/// cluster, an approval with restricted approvers asks again, since the steps behind it run again.
pub(super) fn replay_waits(graph: &mut Graph, reproduction: &Reproduction, is_cluster: bool) {
    if graph.waits.is_empty() {
        return;
    }

    // With `--with-changes`, steps that have side effects never run. An approval without a recorded
    // decision then guards nothing, so it may succeed.
    let mode = if reproduction.with_changes {
        ReplayMode::Optional
    } else {
        ReplayMode::Required
    };

    // One task stands in for all waits. It is only replayed, so its command is a placeholder.
    let task = TaskNo(graph.tasks.len() as u32);
    graph.tasks.push(Task {
        function: Function::Process(TaskCommand::Argv(vec!["false".to_owned()])),
        // `Task::in_reproduction` fills in `results` from the context of the run.
        replay: Some(Replay {
            results: Digest::default(),
            mode,
        }),
        ..Task::default()
    });
    // The new kind of each wait, by its old number. The waits that remain are renumbered.
    let mut kinds = Vec::new();
    for wait in std::mem::take(&mut graph.waits) {
        if is_cluster && wait.approvers().is_restricted() {
            kinds.push(NodeKind::Wait(WaitNo(graph.waits.len() as u32)));
            graph.waits.push(wait);
        } else {
            kinds.push(NodeKind::Task(task));
        }
    }

    for section in &mut graph.sections {
        section.map_kinds(|kind| match kind {
            NodeKind::Wait(wait) => kinds[wait.0 as usize],
            other => other,
        });
    }
}

/// The results of the steps that a reproduction with this graph may replay.
pub(super) fn collect(
    archive: &Archive,
    recording: &RecordedRun<'_>,
    graph: &Graph,
    reproduction: &Reproduction,
    mut packages: PackageCheck<'_>,
) -> Result<RecordedResults, Error> {
    let record = &recording.record;
    let steps = recording.steps()?;
    let labels = frame_labels(archive)?;
    let recorded_graph = images::unpinned(recording.graph.clone());
    let mut results = RecordedResults {
        run: record.run_id.to_string(),
        parameters: fingerprints(&record.initial_parameters),
        ..RecordedResults::default()
    };
    for node in steps.iter() {
        // A newly compiled graph lacks the steps that the original generated while it ran.
        let mut task = graph.task_at(&node.path);
        if task.is_none() && graph.may_contain(&node.path) {
            task = recorded_graph.task_at(&node.path);
        }
        let may_replay = task.is_some_and(|task| task.replay_mode(reproduction).is_some())
            || reproduction
                .adopted_steps
                .iter()
                .any(|marked| **marked == *node.path);
        if !may_replay {
            continue;
        }
        let Some(mut step) = result_of(node) else {
            continue;
        };

        // Each frame around the step has a prefix of its path, such as `each.3` for `each.3.fit`.
        let enclosing_labels = node
            .path
            .match_indices('.')
            .filter_map(|(end, _)| labels.get(&node.path[..end]));
        step.items = enclosing_labels.cloned().collect();
        let composites = enclosing(&recorded_graph, &node.path);
        step.index_names = composites
            .iter()
            .filter_map(|mode| index_name(mode))
            .collect();
        step.is_redefined = reproduction.with_changes && is_redefined(&recorded_graph, graph, node);
        if reproduction.with_changes
            && let Some(task) = task
        {
            step.is_redefined |= !packages.compare(node, task)?.is_empty();
        }
        results.steps.insert(node.path.clone(), step);
    }

    if !results.steps.is_empty() {
        let outputs = steps.iter().flat_map(|node| &node.outputs);
        let values = record.initial_parameters.iter().chain(outputs);
        results.known_values = values
            .map(|(name, value)| fingerprint(name, value))
            .collect();
        let given = record.context.initial_artifacts();
        let artifacts = steps.iter().flat_map(|node| &node.artifacts).chain(&given);
        results
            .known_values
            .extend(artifacts.map(artifact_fingerprint));
    }
    Ok(results)
}

/// Recorded results are found by path, so each call and streamed item must get the number that it
/// had in the original, in whatever order it is added now. None if the original has no such frames.
pub(super) fn reserve_frames(archive: &Archive) -> Result<Option<ImportedSteps>, Error> {
    let mut frames = Vec::new();
    for entry in archive.entries() {
        if let RunLogEntry::Frame(frame) = entry?
            && frame.added.is_some()
        {
            frames.push(frame.reserved());
        }
    }
    if frames.is_empty() {
        return Ok(None);
    }
    Ok(Some(ImportedSteps {
        generation: 0,
        steps: encode_import(std::iter::empty(), frames),
    }))
}

/// None for a step that has no result.
fn result_of(node: &NodeRecord) -> Option<RecordedStep> {
    let attempt = node.attempts.last();
    let failure = match node.status {
        NodeStatus::Succeeded => None,
        NodeStatus::Failed => Some(
            attempt
                .and_then(|attempt| attempt.reason)
                .unwrap_or(ExitReason::Code(1)),
        ),
        _ => return None,
    };

    let outputs = node.outputs.iter().map(|(name, value)| OutputValue {
        name: name.clone(),
        value: value.clone(),
        source: node.source_of(name),
    });
    let inputs = attempt
        .map(|attempt| fingerprints(&attempt.parameters))
        .unwrap_or_default();
    let metadata = MetadataFields {
        cache: None,
        replay: None,
        cold_start: None,
        races: Vec::new(),
        ..MetadataFields::clone(&node.metadata)
    };
    Some(RecordedStep {
        failure,
        outputs: outputs.collect(),
        artifacts: node.artifacts.clone(),
        metadata: metadata.into(),
        inputs,
        input_artifacts: attempt.map_or_else(Vec::new, |attempt| attempt.artifacts.clone()),
        ..RecordedStep::default()
    })
}

/// Whether the step would compute something else. Its resources and retry policy do not count.
fn is_redefined(old: &Graph, new: &Graph, node: &NodeRecord) -> bool {
    let (old_task, new_task) = match [old, new].map(|graph| graph.task_at(&node.path)) {
        [Some(old), Some(new)] => (old, new),
        // The original generated this step, and the new run may generate it differently.
        [Some(_), None] => return true,
        // The step was not a task. That is no change for a wait, which only `replay_waits` has
        // turned into one.
        [None, _] => return !node.has_result_without_attempt(),
    };

    let items = |graph| {
        let maps = enclosing(graph, &node.path)
            .into_iter()
            .filter_map(|mode| match mode {
                CompositeMode::Map { items, .. } => Some(items),
                _ => None,
            });
        maps.collect::<Vec<_>>()
    };

    // Fields that the task inherits from earlier steps count too. Those steps are compared only by
    // the values that they return, which would not reveal such a change.
    let has_changed = new_task
        .changed_fields(old_task)
        .iter()
        .any(|field| field.effect.redefines_step() || field.effect == FieldEffect::Inherited);
    has_changed || items(old) != items(new)
}

/// The composites around a step, outermost first.
fn enclosing<'g>(graph: &'g Graph, path: &str) -> Vec<&'g CompositeMode> {
    let components = graph.resolve_path(path).unwrap_or_default().into_iter();
    let modes = components.filter_map(|component| {
        match graph.section(component.section).kind(component.node) {
            NodeKind::Composite(composite) => Some(&graph.composite(composite).mode),
            _ => None,
        }
    });
    modes.collect()
}

fn index_name(mode: &CompositeMode) -> Option<String> {
    match mode {
        CompositeMode::Map { index_as, .. } | CompositeMode::Loop { index_as, .. } => {
            index_as.clone()
        }
        _ => None,
    }
}

fn fingerprints(values: &[(Arc<str>, Value)]) -> SortedMap<Arc<str>, Digest> {
    values
        .iter()
        .map(|(name, value)| (name.clone(), fingerprint(name, value)))
        .collect()
}

/// The labels of items, by the paths of their frames.
fn frame_labels(archive: &Archive) -> Result<SortedMap<Arc<str>, Arc<str>>, Error> {
    let mut labels = SortedMap::new();
    for entry in archive.entries() {
        unfold(entry?, &mut |entry| {
            if let RunLogEntry::Frame(frame) = entry {
                labels.insert(frame.path, frame.label);
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(labels)
}
