//! Where a graph calls the functions that may have resident processes, so that a search need not
//! visit other steps.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{Graph, NodeKind};
use dagmar_types::ids::{NodeNo, SectionNo};

/// Where a graph calls its resident functions.
#[derive(Clone, Debug, Default)]
pub struct CallIndex {
    by_function: SortedMap<String, CallSites>,
    /// Steps that run generated sections, which can call any function.
    generated: CallSites,
}

/// Some nodes, and all composites around them.
#[derive(Clone, Debug, Default)]
struct CallSites(SortedMap<SectionNo, SortedSet<NodeNo>>);

impl CallIndex {
    pub fn of(graph: &Graph) -> Self {
        let mut index = CallIndex::default();
        for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
            for node in section.nodes() {
                let sites = match section.kind(node) {
                    NodeKind::Task(task) => {
                        let Some(path) = graph.task(task).reusable_function() else {
                            continue;
                        };
                        index.by_function.entry(path.to_owned()).or_default()
                    }
                    NodeKind::Composite(composite) if graph.composite(composite).is_dynamic() => {
                        &mut index.generated
                    }
                    _ => continue,
                };
                sites.insert(graph, (number, node));
            }
        }
        index
    }

    /// The nodes of a section that can lead to a call. The last come first: they usually end last.
    pub fn nodes(&self, function: &str, section: SectionNo) -> impl Iterator<Item = NodeNo> {
        let sites = self
            .by_function
            .get(function)
            .into_iter()
            .chain([&self.generated]);
        let nodes = sites.filter_map(move |sites| sites.0.get(&section));
        nodes.flat_map(|nodes| nodes.iter().rev().copied())
    }
}

impl CallSites {
    fn insert(&mut self, graph: &Graph, site: (SectionNo, NodeNo)) {
        let mut next = Some(site);
        // Stop at a node that is known already, since the composites around it are too.
        while let Some((section, node)) = next
            && self.0.entry(section).or_default().insert(node)
        {
            next = graph.section(section).parent();
        }
    }
}
