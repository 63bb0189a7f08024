//! Adds the links between whole runs to the lineage of a file: references, upstream partitions, and
//! parents and children.
//!
//! The search through steps follows files by their content. It cannot see these links, because the
//! data may have passed through a database, or through a run that has been removed.

use std::collections::{HashSet, VecDeque};

use dagmar_proto::v1;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::parameter::is_hidden;
use dagmar_types::time::WallTime;

use super::build_graph::{BuildGraph, Limits, Use};
use super::provenance::SourceKind;
use crate::RunBackend;

const LINKS_MAX: usize = 1_000;
const LIMITS: Limits = Limits {
    archived_runs: 5_000,
    removed_builds: 200_000,
};

/// Follows the runs of the steps in `lineage` to their sources, or forward to their users. Each
/// counts from its entry in `first_generations` on, since a retry keeps the results of steps.
pub(super) fn add_to(
    lineage: &mut v1::GetLineageResponse,
    backend: &impl RunBackend,
    first_generations: &SortedMap<RunId, u32>,
    is_forward: bool,
) -> Result<(), Error> {
    let mut graph = BuildGraph::new(backend, LIMITS)?;
    let mut start = Vec::new();
    for (run, first) in first_generations {
        graph.load_archived(run)?;
        for (position, node) in graph.of_run(run) {
            if node.provenance.build.id.generation >= *first {
                start.push(position);
            }
        }
    }

    let uses = if is_forward {
        forward(backend, &mut graph, start)?
    } else {
        backward(backend, &mut graph, start)?
    };
    lineage.truncated |=
        uses.len() > LINKS_MAX || graph.is_truncated || !graph.unreadable.is_empty();
    for used in uses.iter().take(LINKS_MAX) {
        let link = describe(&graph, used);
        // Several generations of a run can have the same source.
        if !lineage.run_links.contains(&link) {
            lineage.run_links.push(link);
        }
    }
    Ok(())
}

fn forward(
    backend: &impl RunBackend,
    graph: &mut BuildGraph,
    start: Vec<usize>,
) -> Result<Vec<Use>, Error> {
    let submissions = graph.builds.iter().map(|node| node.provenance.submitted_at);
    let Some(since) = submissions.min() else {
        return Ok(Vec::new());
    };
    graph.load_since(backend, since)?;
    let mut first = Vec::new();
    for position in start {
        first.extend(graph.uses_of(position)?);
    }
    graph.follow(first, LINKS_MAX + 1)
}

/// Needs no index, because a build names its sources.
fn backward(
    backend: &impl RunBackend,
    graph: &mut BuildGraph,
    start: Vec<usize>,
) -> Result<Vec<Use>, Error> {
    let mut reached = HashSet::<usize>::from_iter(start.iter().copied());
    let mut pending = VecDeque::from(start);
    let mut uses = Vec::new();
    let mut has_loaded_removed = false;
    while uses.len() <= LINKS_MAX
        && let Some(user) = pending.pop_front()
    {
        let mut sources = graph.builds[user].provenance.sources.clone();
        sources.retain(|source| source.kind != SourceKind::Reuse);
        for source in sources.into_iter().take(LINKS_MAX + 1 - uses.len()) {
            graph.load_archived(&source.run)?;
            if graph.resolve(&source).is_none() && !has_loaded_removed {
                has_loaded_removed = true;
                graph.load_removed(backend, WallTime(0))?;
            }
            if let Some(position) = graph.resolve(&source)
                && reached.insert(position)
            {
                pending.push_back(position);
            }
            uses.push(Use { user, source });
        }
    }
    Ok(uses)
}

fn describe(graph: &BuildGraph, Use { user, source }: &Use) -> v1::RunLink {
    let user = &graph.builds[*user];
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
    v1::RunLink {
        run_id: user.provenance.build.id.run.to_string(),
        source_run_id: source.run.to_string(),
        description,
        run_removed: user.is_removed,
        // A parent without an archive may still be live. Any other source has ended.
        source_removed: used.map_or(source.kind != SourceKind::Parent, |node| node.is_removed),
    }
}
