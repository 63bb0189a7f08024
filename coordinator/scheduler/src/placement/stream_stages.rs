//! Schedules the later stages of a chain of streams before the earlier ones.
//!
//! One map with `stream: true` can feed another, and its stage is the number of maps before it in
//! that chain. The first of them need not be a stream itself.
//!
//! A fast producer makes a thousand items of the first stage ready at once. In the order of their
//! arrival, all of them would run before the first item reached the second stage. So each stage has
//! classes of its own. No stage starves, because later ones get their work from it.
//!
//! Models are the exception: resident processes that hold GPUs. If a graph streams through several,
//! each change from one to another may load it again. So the earlier ones go first, and no map is
//! held for them, which lets each work off as many items as it can.
//!
//! This order does not affect prefetched leases, which are already queued on a worker. An earlier
//! stage may therefore prefetch only as many leases as the later stages have finished items.

use dagmar_interpreter::state::run::RunRow;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{Graph, NodeKind, Task};
use dagmar_types::ids::SectionNo;

/// The stages from here up are those of models that compete for GPUs.
const MODEL_STAGE_MIN: u32 = 1 << 31;

pub(super) fn is_competing_model(stage: u32) -> bool {
    stage >= MODEL_STAGE_MIN
}

/// For each task of a graph, the number of maps that its item has passed through before, or a high
/// number for a model among several.
pub(super) fn stream_stages(graph: &Graph) -> Vec<u32> {
    let mut stages = vec![0; graph.tasks.len()];
    // This saves a scan of a large graph that has no maps.
    if graph.composites.is_empty() {
        return stages;
    }

    let mut stages_of_maps = SortedMap::new();
    let mut stages_of_sections: Vec<u32> = Vec::new();
    let mut maps_in_chains = SortedSet::new();
    let mut models = SortedSet::new();
    // A section comes after its parent.
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        let stage = section.parent().map_or(0, |(parent, composite)| {
            let own = stages_of_maps.get(&(parent, composite)).copied();
            own.unwrap_or(stages_of_sections[parent.0 as usize])
        });
        stages_of_sections.push(stage);

        // A stream is listed after the one that feeds it.
        for stream in graph.streams(number) {
            let of_owner = stages_of_maps.get(&(number, stream.owner)).copied();
            let follows_map = matches!(section.kind(stream.owner), NodeKind::Composite(_));
            let own = of_owner.unwrap_or(stage) + u32::from(follows_map);
            stages_of_maps.insert((number, stream.map), own);
            maps_in_chains.extend([(number, stream.owner), (number, stream.map)]);
        }
        let is_in_chain = section
            .parent()
            .is_some_and(|map| maps_in_chains.contains(&map));

        for node in section.nodes() {
            if let NodeKind::Task(task) = section.kind(node) {
                // Equal steps share a task.
                let known = &mut stages[task.0 as usize];
                *known = u32::max(*known, stage);
                if is_in_chain && is_model(&graph.tasks[task.0 as usize]) {
                    models.insert(task.0 as usize);
                }
            }
        }
    }

    if models.len() > 1 {
        let mut models = Vec::from_iter(models);
        models.sort_by_key(|task| stages[*task]);
        for (task, stage) in models.into_iter().rev().zip(MODEL_STAGE_MIN..) {
            stages[task] = stage;
        }
    }
    stages
}

fn is_model(task: &Task) -> bool {
    task.placement.gpu_millis() > 0 && task.resident_function().is_some()
}

/// Returns the length of the longest prefetch queue that the trial at `row` may be part of.
/// There is no limit (`None`) unless the trial is inside a map that feeds a stream.
pub(super) fn stream_prefetch_limit(run: &RunRow, row: u32) -> Option<u32> {
    let mut frame = run.frames.get(run.nodes.get(row).frame);
    while !frame.is_root() {
        let map = run.groups.get(frame.group).node;
        if run.produces_items(map) {
            return fewest_finished_items(run, map);
        }
        frame = run.frames.get(run.nodes.get(map).frame);
    }
    None
}

/// The least progress among a map and the streams after it. A stream that has not started may
/// be waiting for another step, and does not count.
fn fewest_finished_items(run: &RunRow, map: u32) -> Option<u32> {
    let mut fewest = run.groups.get(run.started_group(map)?).ended;
    for consumer in run.stream_consumers(map) {
        if let Some(finished) = fewest_finished_items(run, consumer) {
            let batch = run.batch_size(consumer).unwrap_or(1);
            // A batch cannot start before this map has filled it.
            fewest = fewest.min(finished.saturating_add(1).saturating_mul(batch) - 1);
        }
    }
    Some(fewest)
}
