//! Test doubles and fixtures.

use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, NodeKind, SectionBuilder, encode};
use dagmar_common::ids::{Fence, RequestId, RunId};
use dagmar_common::lease::LogRange;
use dagmar_common::record::Submission;
use dagmar_common::record::watch::LogText;
use dagmar_runs::logs::{LiveOutput, LogReader};

/// A submission of a graph without parameters.
pub(crate) fn submission(run: &str, request: u128, graph: Graph) -> Submission {
    Submission {
        request: RequestId(request),
        run: RunId::new(run),
        is_id_generated: false,
        tag: String::new(),
        graph: encode(&graph.finish()).into(),
        parameters: Vec::new(),
        context: Default::default(),
    }
}

/// A graph with one section of stubs.
pub(crate) fn stubs(names: &[&str]) -> Graph {
    let mut section = SectionBuilder::default();
    for name in names {
        section.node(name, NodeKind::Stub, true);
    }
    Graph { name: "s".into(), sections: vec![section.finish()], ..Graph::default() }
}

pub(crate) struct NoLogs;

impl LogReader for NoLogs {
    fn read(&self, _: &LogRange, _: &mut dyn FnMut(LogText<&[u8]>) -> bool) -> Result<(), Error> {
        Ok(())
    }

    fn live(&self, _: Fence, _: u64) -> Result<Option<LiveOutput>, Error> {
        Ok(None)
    }
}
