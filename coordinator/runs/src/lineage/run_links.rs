//! Adds the links between whole runs to the lineage of a file: references, upstream partitions, and
//! parents and children.
//!
//! `catalog::lineage` follows files by their content. It cannot see these links, because the data
//! may have passed through a database, or through a run that has been removed. This module finds
//! them by walking the [`BuildGraph`], in which each run points to the runs that it has used.

use std::collections::{HashSet, VecDeque};

use dagmar_proto::v1;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::parameter::is_hidden;
use dagmar_types::time::WallTime;

use super::build_graph::{BuildGraph, Use};
use super::provenance::{Source, SourceKind};
use crate::RunBackend;

const LINKS_MAX: usize = 1_000;
/// The limits of the archived runs, and of the removed runs, that one request reads.
const SEARCHED_RUNS_MAX: u32 = 5_000;
const REMOVED_RUNS_MAX: u32 = 200_000;

/// Follows the runs of the steps in `lineage` to their sources, or forward to their users.
pub(crate) fn add_to(
    lineage: &mut v1::GetLineageResponse,
    backend: &impl RunBackend,
    is_forward: bool,
) -> Result<(), Error> {
    let runs = SortedSet::from_iter(lineage.steps.iter().map(|step| RunId::new(&step.run_id)));
    let history = backend.history()?;
    let mut graph = BuildGraph::default();
    let mut walk = Walk::default();
    for run in &runs {
        graph.load_archived(&*history, run)?;
        // The steps are those of the latest generation.
        let latest = graph
            .of_run(run)
            .max_by_key(|(_, node)| node.provenance.build.id.generation);
        if let Some((position, _)) = latest {
            walk.reach(position);
        }
    }

    if is_forward {
        walk.forward(backend, &mut graph)?;
    } else {
        walk.backward(backend, &mut graph)?;
    }
    lineage.truncated |= walk.is_truncated || !graph.unreadable.is_empty();
    lineage.run_links = walk.links;
    Ok(())
}

/// A breadth-first search. Builds are identified by their positions in the graph.
#[derive(Default)]
struct Walk {
    reached: HashSet<usize>,
    queue: VecDeque<usize>,
    links: Vec<v1::RunLink>,
    is_truncated: bool,
}

impl Walk {
    fn reach(&mut self, position: usize) {
        if self.reached.insert(position) {
            self.queue.push_back(position);
        }
    }

    fn backward(&mut self, backend: &impl RunBackend, graph: &mut BuildGraph) -> Result<(), Error> {
        let history = backend.history()?;
        let mut has_loaded_removed = false;
        while let Some(user) = self.queue.pop_front() {
            let mut sources = graph.builds[user].provenance.sources.clone();
            sources.retain(|source| source.kind != SourceKind::Reuse);
            for source in &sources {
                if graph.resolve(source).is_none() {
                    graph.load_archived(&*history, &source.run)?;
                }
                if graph.resolve(source).is_none() && !has_loaded_removed {
                    has_loaded_removed = true;
                    self.is_truncated |=
                        !graph.load_removed(backend, WallTime(0), REMOVED_RUNS_MAX)?;
                }
                if !self.add_link(graph, user, source) {
                    return Ok(());
                }
                if let Some(position) = graph.resolve(source) {
                    self.reach(position);
                }
            }
        }
        Ok(())
    }

    fn forward(&mut self, backend: &impl RunBackend, graph: &mut BuildGraph) -> Result<(), Error> {
        let Some(since) = graph
            .builds
            .iter()
            .map(|node| node.provenance.submitted_at)
            .min()
        else {
            return Ok(());
        };
        self.is_truncated |= !graph.load_since(backend, since, SEARCHED_RUNS_MAX)?;
        let uses = graph.uses_by_source();
        while let Some(position) = self.queue.pop_front() {
            for &Use { user, source } in uses.get(&position).into_iter().flatten() {
                if !self.add_link(graph, user, source) {
                    return Ok(());
                }
                self.reach(user);
            }
        }
        Ok(())
    }

    /// Returns false if the response is full.
    fn add_link(&mut self, graph: &BuildGraph, user: usize, source: &Source) -> bool {
        if self.links.len() == LINKS_MAX {
            self.is_truncated = true;
            return false;
        }
        let user = &graph.builds[user];
        let used = graph
            .resolve(source)
            .map(|position| &graph.builds[position]);
        let description = match (&source.kind, used.map(|node| &node.provenance.build)) {
            (SourceKind::Reference { parameter, .. }, _) if is_hidden(parameter) => {
                "reference".to_owned()
            }
            (SourceKind::Reference { parameter, .. }, _) => format!("parameter {parameter}"),
            (SourceKind::Upstream, Some(build)) if build.partitions.is_some() => {
                format!("partition {} {}", build.pipeline, build.partition_name)
            }
            (SourceKind::Upstream, _) => "upstream run".to_owned(),
            (SourceKind::Parent, _) => "parent".to_owned(),
            (SourceKind::Child, _) => "child".to_owned(),
            (SourceKind::Reuse, _) => "cache".to_owned(),
        };
        let link = v1::RunLink {
            run_id: user.provenance.build.id.run.to_string(),
            source_run_id: source.run.to_string(),
            description,
            run_removed: user.is_removed,
            // A parent without an archive may still be live. Any other source has ended.
            source_removed: used.map_or(source.kind != SourceKind::Parent, |node| node.is_removed),
        };
        // Several generations of a run can have the same source.
        if !self.links.contains(&link) {
            self.links.push(link);
        }
        true
    }
}
