//! Builds the synthetic graphs that `dagmar bench` runs.
//!
//! In `wide` all steps are independent, and in `chain` each follows the previous one.

use dagmar_types::graph::{EdgeKind, Function, Graph, NodeKind, SectionBuilder, Task, TaskCommand};
use dagmar_types::ids::{NodeNo, TaskNo};

use super::{BenchArguments, BenchFunction, Shape};

pub fn graph(arguments: &BenchArguments) -> Graph {
    let mut section = SectionBuilder::default();
    for number in 0..arguments.tasks {
        // A head is a node that no `next` edge leads to. All nodes share one task.
        let is_head = number == 0 || arguments.shape == Shape::Wide;
        let node = section.node(&format!("t{number}"), NodeKind::Task(TaskNo(0)), is_head);
        if !is_head {
            section.edge(NodeNo(number - 1), EdgeKind::Next, node);
        }
    }

    let function = match arguments.function {
        BenchFunction::Noop => Function::Noop,
        BenchFunction::True => Function::Process(TaskCommand::Argv(vec!["/bin/true".to_owned()])),
    };
    let task = Task {
        function,
        ..Task::default()
    };
    let graph = Graph {
        name: "bench".to_owned(),
        tasks: vec![task],
        sections: vec![section.finish()],
        ..Graph::default()
    };
    graph.finish()
}
