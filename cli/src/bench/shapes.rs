//! The graphs that `dagmar bench` runs: wide, chain, layers, map.

use std::sync::Arc;

use dagmar_common::graph::{
    Composite, CompositeMode, EdgeKind, Function, Graph, MapItems, NodeKind, Resources, Section,
    SectionBuilder, Task, TaskCommand,
};
use dagmar_common::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use dagmar_common::value::Value;

use super::{BenchFunction, Shape};

/// The parameter that a map of the bench iterates on.
const ITEMS: &str = "items";

/// Width of a layer, and parents of each node in the layer below.
const LAYER_WIDTH: u32 = 1_000;
const LAYER_PARENTS: u32 = 3;

/// A graph and the values it starts from.
pub struct Workload {
    pub graph: Graph,
    pub parameters: Vec<(Arc<str>, Value)>,
    /// Nodes that count: all but composites and terminals.
    pub nodes: u64,
}

pub fn workload(shape: Shape, function: BenchFunction, tasks: u32) -> Workload {
    let (kind, task) = match function {
        BenchFunction::Stub => (NodeKind::Stub, None),
        BenchFunction::Noop => (NodeKind::Task(TaskNo(0)), Some(Function::Noop)),
        BenchFunction::True => {
            let argv = vec!["/bin/true".to_owned()];
            (
                NodeKind::Task(TaskNo(0)),
                Some(Function::Process(TaskCommand::Argv(argv))),
            )
        }
        BenchFunction::ShTrue => {
            let text = "/bin/true".to_owned();
            let script = TaskCommand::Script {
                text,
                shell: Default::default(),
            };
            (NodeKind::Task(TaskNo(0)), Some(Function::Process(script)))
        }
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
        tasks: task.map(one_cpu).into_iter().collect(),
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

fn one_cpu(function: Function) -> Task {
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
        section.node(&format!("t{number}"), kind, true);
    }
    section.finish()
}

fn chain(kind: NodeKind, tasks: u32) -> Section {
    let mut section = SectionBuilder::default();
    for number in 0..tasks {
        let node = section.node(&format!("t{number}"), kind, number == 0);
        if number > 0 {
            section.edge(NodeNo(number - 1), EdgeKind::Next, node);
        }
    }
    section.finish()
}

fn layers(kind: NodeKind, tasks: u32) -> Section {
    let mut section = SectionBuilder::default();
    for number in 0..tasks {
        let node = section.node(&format!("t{number}"), kind, true);
        let layer = number / LAYER_WIDTH;
        let column = number % LAYER_WIDTH;
        let parents = if layer == 0 { 0 } else { LAYER_PARENTS };
        for parent in 0..parents {
            // Parents at growing distances connect the whole layer instead of 1,000 chains.
            let below = (column + parent * 7) % LAYER_WIDTH;
            section.edge(
                NodeNo((layer - 1) * LAYER_WIDTH + below),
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
    root.node("m", NodeKind::Composite(CompositeNo(0)), true);
    let mut body = SectionBuilder::default();
    body.node("t", kind, true);
    let mode = CompositeMode::Map {
        body: SectionNo(1),
        items: MapItems::of(ITEMS, "item"),
        index_as: None,
        max_parallel: None,
        reducer: None,
        allowance: None,
    };

    // Build a single string: freed memory would hide the growth that is measured later.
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
