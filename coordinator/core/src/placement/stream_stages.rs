//! Later stages of a chain of streams go before earlier ones.
//!
//! A fast producer makes a thousand items of the first stage ready at once. In the order of their
//! arrival, all of them would run before the first item reached the second stage. So each stage has
//! scheduling classes of its own. No stage starves, because later ones get their work from it.

use std::collections::BTreeMap;

use dagmar_common::graph::{Graph, NodeKind};
use dagmar_common::ids::SectionNo;

/// For each task of a graph, the number of streams that its item has passed through before.
pub(super) fn stream_stages(graph: &Graph) -> Vec<u32> {
    let mut stages = vec![0; graph.tasks.len()];
    // This saves a scan of a large graph that has no maps.
    if graph.composites.is_empty() {
        return stages;
    }

    let mut stages_of_maps = BTreeMap::new();
    for section in (0..graph.sections.len() as u32).map(SectionNo) {
        // A stream is listed after the one that feeds it.
        for stream in graph.streams(section) {
            let stage = stages_of_maps
                .get(&(section, stream.owner))
                .map_or(0, |earlier| earlier + 1);
            stages_of_maps.insert((section, stream.map), stage);
        }
    }

    for section in &graph.sections {
        let mut composites = std::iter::successors(section.parent(), |(parent, _)| {
            graph.section(*parent).parent()
        });
        let Some(&stage) = composites.find_map(|composite| stages_of_maps.get(&composite)) else {
            continue;
        };
        for node in section.nodes() {
            if let NodeKind::Task(task) = section.kind(node) {
                // Equal steps share a task.
                let known = &mut stages[task.0 as usize];
                *known = u32::max(*known, stage);
            }
        }
    }
    stages
}
