//! Lays out the graph of a run for the web UI, and adds the current state of each step.
//!
//! The layout depends only on the graph and on which composite steps the user has folded into a
//! single box, so it is cached. The states are read from the run log for each request.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use dagmar_api::steps::RunScan;
use dagmar_compiler::diagram::{Diagram, Line, Shape, ShapeKind, ShapeState, StepStates};
use dagmar_proto::convert::{edge_kind_to_wire, node_status_to_wire, step_kind_to_wire, timestamp};
use dagmar_proto::v1;
use dagmar_storage::NoBlobs;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph;
use dagmar_types::ids::Digest;
use dagmar_types::step_path::{format_step_path, to_dot_path};
use parking_lot::Mutex;

use crate::evaluator::Evaluator;
use crate::evaluator::jobs::LayOutDiagram;

const CACHED_LAYOUTS_MAX: usize = 16;

/// The newest layouts. Laying out a large graph takes seconds, and the UI asks again whenever the
/// run changes.
static LAYOUTS: Mutex<VecDeque<CachedLayout>> = Mutex::new(VecDeque::new());

struct CachedLayout {
    graph: Digest,
    /// The digest of the list of folded steps. The client can make the list itself very long.
    folded: Digest,
    /// Errors are cached too, because a layout that exceeds a limit is the slowest to repeat.
    diagram: Result<Arc<Diagram>, Error>,
}

pub fn lay_out(
    run: RunScan<'_>,
    request: &v1::GetDiagramRequest,
) -> Result<v1::GetDiagramResponse, Error> {
    let diagram = cached_layout(
        &run,
        request.folded.iter().map(|id| to_dot_path(id)).collect(),
    )?;
    let states = StepStates::with_times(&diagram, run.record, run.entries)?;
    let unknown = ShapeState::default();
    let to_node = |shape: &Shape| node(shape, states.get(&shape.path).unwrap_or(&unknown));
    Ok(v1::GetDiagramResponse {
        width: diagram.width as f32,
        height: diagram.height as f32,
        nodes: diagram.shapes.iter().map(to_node).collect(),
        edges: diagram.lines.iter().map(edge).collect(),
    })
}

fn cached_layout(run: &RunScan<'_>, folded: HashSet<String>) -> Result<Arc<Diagram>, Error> {
    let graph = run.record.graph;
    let folded_digest = Digest::of(format!("{:?}", SortedSet::from_iter(&folded)).as_bytes());
    let is_wanted =
        |cached: &&CachedLayout| cached.graph == graph && cached.folded == folded_digest;
    if let Some(cached) = LAYOUTS.lock().iter().find(is_wanted) {
        return cached.diagram.clone();
    }

    let evaluator = Evaluator::for_request(&run.record.context.namespace().unwrap_or_default());
    let job = LayOutDiagram {
        graph: graph::encode(run.graph),
        folded,
    };
    // A transient error says nothing about this graph, so it must not be cached.
    let diagram = match evaluator.run(&job, &NoBlobs) {
        Err(error) if error.code.is_transient() => return Err(error),
        result => result.map(Arc::new),
    };

    let mut layouts = LAYOUTS.lock();
    layouts.push_front(CachedLayout {
        graph,
        folded: folded_digest,
        diagram: diagram.clone(),
    });
    layouts.truncate(CACHED_LAYOUTS_MAX);
    diagram
}

fn node(shape: &Shape, state: &ShapeState) -> v1::DiagramNode {
    // A shape inside a map, such as `each.*.fit`, stands for all items. Its `path` must name one
    // real step: the first that failed, or else the map.
    let outermost_map = shape.path.split_once(".*.").map(|(map, _)| map);
    let path = outermost_map.map(|map| state.first_failed.as_deref().unwrap_or(map));
    v1::DiagramNode {
        id: format_step_path(&shape.path),
        path: format_step_path(path.unwrap_or(&shape.path)),
        name: shape.name.clone(),
        note: shape.note.clone(),
        description: shape.description.clone(),
        kind: step_kind_to_wire(shape.step_kind),
        is_group: matches!(shape.kind, ShapeKind::Box | ShapeKind::Branch),
        is_folded: shape.kind == ShapeKind::Folded,
        x: shape.x as f32,
        y: shape.y as f32,
        width: shape.width as f32,
        height: shape.height as f32,
        status: state.status.map_or(0, node_status_to_wire),
        counts: Some((&state.frames().unwrap_or(state.counts)).into()),
        cached_count: state.cached_count,
        start_time: state.times.start().map(timestamp),
        end_time: if state.has_ended() {
            state.times.end().map(timestamp)
        } else {
            None
        },
    }
}

fn edge(line: &Line) -> v1::DiagramEdge {
    v1::DiagramEdge {
        source: format_step_path(&line.source),
        target: format_step_path(&line.target),
        kind: edge_kind_to_wire(line.kind),
        points: line
            .points
            .iter()
            .flat_map(|(x, y)| [*x as f32, *y as f32])
            .collect(),
    }
}
