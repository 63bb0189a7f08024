//! Builds the synthetic graphs that `dagmar bench` runs.
//!
//! In `wide` all steps are independent, and in `chain` each follows the previous one. In `layers`
//! each step needs a few steps of the previous layer, and `map` is one step with many items.

use std::sync::Arc;

use dagmar_types::graph::{
    Composite, CompositeMode, EdgeKind, Function, Graph, MapItems, NodeKind, Resources, Section,
    SectionBuilder, Task, TaskCommand,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use dagmar_types::value::Value;

use super::{BenchFunction, Shape};

/// The parameter that a map of the bench iterates on.
const ITEMS: &str = "items";

/// Width of a layer, and parents of each node in the previous layer.
const LAYER_WIDTH: u32 = 1_000;
const LAYER_PARENTS: u32 = 3;
/// The columns between two parents of a node. Parents in different columns make the graph one mesh
/// instead of a separate chain for each column.
const PARENT_SPACING: u32 = 7;

/// A head is a node that no `next` edge leads to: it starts as soon as its `needs` are met.
const IS_HEAD: bool = true;

/// A graph and the values it starts from.
pub struct Workload {
    pub(crate) graph: Graph,
    pub(crate) parameters: Vec<(Arc<str>, Value)>,
    /// The number of tasks or stubs that a run executes.
    pub(crate) nodes: u64,
}

pub fn workload(shape: Shape, function: BenchFunction, tasks: u32) -> Workload {
    // All nodes share one task, or are all stubs.
    let task = task_function(function).map(one_cpu_task);
    let kind = match task {
        Some(_) => NodeKind::Task(TaskNo(0)),
        None => NodeKind::Stub,
    };

    let GraphParts {
        sections,
        composites,
        parameters,
    } = match shape {
        Shape::Wide => GraphParts::flat(wide(kind, tasks)),
        Shape::Chain => GraphParts::flat(chain(kind, tasks)),
        Shape::Layers => GraphParts::flat(layers(kind, tasks)),
        Shape::Map => map(kind, tasks),
    };

    let graph = Graph {
        name: "bench".to_owned(),
        tasks: task.into_iter().collect(),
        composites,
        sections,
        ..Graph::default()
    }
    .finish();
    Workload {
        graph,
        parameters,
        nodes: u64::from(tasks),
    }
}

/// None for a stub, which has no task.
fn task_function(function: BenchFunction) -> Option<Function> {
    let command = match function {
        BenchFunction::Stub => return None,
        BenchFunction::Noop => return Some(Function::Noop),
        BenchFunction::True => TaskCommand::Argv(vec!["/bin/true".to_owned()]),
        BenchFunction::ShTrue => TaskCommand::Script {
            text: "/bin/true".to_owned(),
            shell: Default::default(),
        },
    };
    Some(Function::Process(command))
}

fn one_cpu_task(function: Function) -> Task {
    Task {
        function,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    }
}

fn wide(kind: NodeKind, tasks: u32) -> Section {
    let mut section = SectionBuilder::default();
    for number in 0..tasks {
        section.node(&format!("t{number}"), kind, IS_HEAD);
    }
    section.finish()
}

fn chain(kind: NodeKind, tasks: u32) -> Section {
    let mut section = SectionBuilder::default();
    for number in 0..tasks {
        let is_head = number == 0;
        let node = section.node(&format!("t{number}"), kind, is_head);
        if !is_head {
            section.edge(NodeNo(number - 1), EdgeKind::Next, node);
        }
    }
    section.finish()
}

fn layers(kind: NodeKind, tasks: u32) -> Section {
    let mut section = SectionBuilder::default();
    for number in 0..tasks {
        let node = section.node(&format!("t{number}"), kind, IS_HEAD);
        let layer = number / LAYER_WIDTH;
        let column = number % LAYER_WIDTH;
        let parents = if layer == 0 { 0 } else { LAYER_PARENTS };
        for parent in 0..parents {
            let parent_column = (column + parent * PARENT_SPACING) % LAYER_WIDTH;
            section.edge(
                NodeNo((layer - 1) * LAYER_WIDTH + parent_column),
                EdgeKind::Needs,
                node,
            );
        }
    }
    section.finish()
}

struct GraphParts {
    sections: Vec<Section>,
    composites: Vec<Composite>,
    parameters: Vec<(Arc<str>, Value)>,
}

impl GraphParts {
    fn flat(root: Section) -> Self {
        GraphParts {
            sections: vec![root],
            composites: Vec::new(),
            parameters: Vec::new(),
        }
    }
}

fn map(kind: NodeKind, tasks: u32) -> GraphParts {
    let mut root = SectionBuilder::default();
    root.node("m", NodeKind::Composite(CompositeNo(0)), IS_HEAD);
    let mut body = SectionBuilder::default();
    body.node("t", kind, IS_HEAD);
    let mode = CompositeMode::Map {
        body: SectionNo(1),
        items: MapItems::of(ITEMS, "item"),
        index_as: None,
        max_parallel: None,
        reducer: None,
        allowance: None,
    };

    // Write the JSON directly. A temporary list of values would leave free memory behind, and the
    // run would reuse it without the growth that the benchmark measures.
    let mut items = "[".to_owned();
    for number in 0..tasks {
        let separator = if number == 0 { "" } else { ", " };
        items.extend([separator, &number.to_string()]);
    }

    items.push(']');
    GraphParts {
        sections: vec![root.finish(), body.finish()],
        composites: vec![Composite::new(mode)],
        parameters: vec![(ITEMS.into(), Value::from_raw_json(items))],
    }
}
