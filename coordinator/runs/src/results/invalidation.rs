//! `dagmar catalog invalidate`: marks the results of a run as bad, and what was built from them as
//! stale.
//!
//! The invalidation is recorded first, together with a note that its search is pending. The search
//! then follows the lineage, marks what it finds, and removes the note. If it is interrupted,
//! [`finish_searches`] repeats it. A run that uses a marked run later needs no search. On a cluster,
//! the state machine marks it, and in a directory [`changes_for_ended_run`] does.

use std::collections::HashSet;

use dagmar_api::RunLog;
use dagmar_api::steps::for_each_step;
use dagmar_daemon::clock;
use dagmar_history::Archive;
use dagmar_history::store::lineage_index::Relation;
use dagmar_proto::v1;
use dagmar_results::{BuildId, BuildSummary, Invalidation, RegistryChange, ResultRegistry};
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::time::WallTime;

use super::marks;
use crate::RunBackend;
use crate::lineage::build_graph::{BuildGraph, Limits, Node};
use crate::lineage::provenance::Provenance;

const BUILDS_PER_CHANGE: usize = 200;
/// A search is repeated for the runs that have started meanwhile, at most this often.
const ROUNDS_MAX: usize = 20;
const LISTED_RUNS_MAX: usize = 10_000;
const DESCRIBED_RUNS_MAX: usize = 100;

pub(crate) fn invalidate(
    backend: &impl RunBackend,
    request: &v1::InvalidateRunRequest,
    user: &str,
) -> Result<v1::InvalidateRunResponse, Error> {
    let run = check_run_id(&request.run_id)?;
    marks::check_note("reason", &request.reason)?;
    if request.reason.trim().is_empty() && !request.dry_run {
        return Err(Error::new(Code::Usage, "an invalidation needs a reason")
            .with_help(format!("dagmar catalog invalidate {run} -m REASON")));
    }

    let target = find_run(backend, &run)?;
    if !request.dry_run {
        // This comes before the time is taken, so that no later cache hit can have a bad result.
        drop_own_cache_entries(backend, &target.build.id)?;
    }
    let registry = backend.registry()?;
    let earlier = registry.invalidation(&run, target.build.id.generation);
    let invalidation = earlier.cloned().unwrap_or_else(|| Invalidation {
        build: target.build,
        first_submitted_at: target.first_submitted_at,
        user: user.to_owned(),
        reason: request.reason.clone(),
        at: clock::wall(),
    });

    let mut graph = BuildGraph::new(backend, Limits::NONE)?;
    let stale = if request.dry_run {
        find_stale(backend, &invalidation, &mut graph)?
    } else {
        backend.change_registry(RegistryChange::Invalidate(invalidation.clone()))?;
        search(backend, &invalidation, &mut graph).map_err(|error| {
            error
                .with_detail(format!(
                    "{run} is invalidated, but some stale runs may not be marked yet"
                ))
                .with_help("repeat the command")
        })?
    };
    report(backend, &invalidation, &graph, &stale)
}

struct FoundRun {
    /// The latest generation.
    build: BuildSummary,
    first_submitted_at: WallTime,
}

fn find_run(backend: &impl RunBackend, run: &RunId) -> Result<FoundRun, Error> {
    match backend.archive_if_ended(run) {
        Ok(Some(archive)) => {
            let record = &archive.manifest.record;
            Ok(FoundRun {
                build: BuildSummary::new(run, record.generation, &record.context),
                first_submitted_at: record.first_submitted_at(),
            })
        }
        Ok(None) => Err(
            Error::new(Code::StillRunning, format!("{run} has not ended")).with_help(format!(
                "dagmar cancel {run}    ends the run so that it can be invalidated"
            )),
        ),
        // What a run has produced can be in use long after the run has expired.
        Err(error) if error.code == Code::NotFound => Ok(FoundRun {
            build: find_removed_run(backend, run)?.ok_or(error)?,
            first_submitted_at: WallTime(0),
        }),
        Err(error) => Err(error),
    }
}

/// The last generation of a removed run, from its own lineage or else from that of its users.
fn find_removed_run(backend: &impl RunBackend, run: &RunId) -> Result<Option<BuildSummary>, Error> {
    let mut graph = BuildGraph::new(backend, Limits::NONE)?;
    graph.load_since(backend, WallTime(0))?;
    let builds = graph.of_run(run).map(|(_, node)| &node.provenance.build);
    if let Some(build) = builds.max_by_key(|build| build.id.generation) {
        return Ok(Some(build.clone()));
    }
    let mut uses = graph.uses_of_run(run, Relation::UsedRun)?;
    uses.extend(graph.uses_of_run(run, Relation::ReusedRun)?);
    let generation = uses
        .iter()
        .map(|used| used.source.generation.unwrap_or(0))
        .max();
    Ok(generation.map(|generation| BuildSummary::new(run, generation, &RunContext::default())))
}

/// Drops the results that a run has added to the cache, and also those that it has taken from there.
/// Otherwise the next run would get the same bad results again.
fn drop_own_cache_entries(backend: &impl RunBackend, build: &BuildId) -> Result<(), Error> {
    let mut restored = HashSet::new();
    for archive in Archive::all_generations(&*backend.history()?, &build.run)? {
        for_each_step(archive.entries(), |step| {
            if let Some(from) = step.metadata.cached_from() {
                restored.insert(from.to_owned());
            }
            Ok(())
        })?;
    }
    backend.drop_cached_results(&|result| {
        result.run == build.run || restored.contains(&result.reference())
    })
}

/// Returns positions in the graph.
fn find_stale(
    backend: &impl RunBackend,
    invalidation: &Invalidation,
    graph: &mut BuildGraph,
) -> Result<Vec<usize>, Error> {
    let since = clock::minus_max_skew(invalidation.first_submitted_at);
    graph.load_since(backend, since)?;
    graph.built_from(invalidation)
}

/// Like [`find_stale`], and marks what it finds.
fn search(
    backend: &impl RunBackend,
    invalidation: &Invalidation,
    graph: &mut BuildGraph,
) -> Result<Vec<usize>, Error> {
    let cause = &invalidation.build.id;
    let mut marked = HashSet::new();
    for round in 0..ROUNDS_MAX {
        let stale = find_stale(backend, invalidation, graph)?;
        let mut found = Vec::new();
        for position in &stale {
            let node = &graph.builds[*position];
            let build = &node.provenance.build;
            if needs_mark(backend, node)? && marked.insert(build.id.clone()) {
                found.push(build.clone());
            }
        }

        // A run may have started from a stale build just before that was marked. So the search
        // is complete only when a round finds nothing new. One round is never enough, because it
        // misses a run that leaves the index meanwhile, by a removal or a retry.
        let registry = backend.registry()?;
        found.retain(|build| registry.cause_of(&build.id).is_none());
        if found.is_empty() && round > 0 {
            // A step may have read the bad data from a database, which its cache key does not cover.
            let runs = HashSet::<&RunId>::from_iter(marked.iter().map(|build| &build.run));
            backend.drop_cached_results(&|result| runs.contains(&result.run))?;
            backend.change_registry(RegistryChange::FinishSearch(cause.clone()))?;
            return Ok(stale);
        }
        for builds in found.chunks(BUILDS_PER_CHANGE) {
            backend.change_registry(RegistryChange::MarkStale {
                cause: cause.clone(),
                builds: builds.to_vec(),
            })?;
        }
    }
    Err(Error::new(
        Code::Busy,
        "new runs keep starting from the stale ones",
    ))
}

/// A removed run needs a mark only if it has built a partition, and no other run has its id now.
fn needs_mark(backend: &impl RunBackend, node: &Node) -> Result<bool, Error> {
    let build = &node.provenance.build;
    if !node.is_removed {
        return Ok(true);
    }
    Ok(build.partitions.is_some() && !backend.contains(&build.id.run)?)
}

/// Repeats the searches that a crash, a change of leader or a restore has left unfinished.
pub fn finish_searches(backend: &impl RunBackend) -> Result<(), Error> {
    for invalidation in backend.registry()?.pending_searches() {
        let mut graph = BuildGraph::new(backend, Limits::NONE)?;
        search(backend, invalidation, &mut graph)?;
    }
    Ok(())
}

/// A directory has no daemon that would finish a search, so whoever asks about marks does.
pub(super) fn finish_local_searches(backend: &impl RunBackend) -> Result<(), Error> {
    match backend.working_tree() {
        Some(_) => finish_searches(backend),
        None => Ok(()),
    }
}

/// How the registry of a project must change when one of its runs has ended.
pub fn changes_for_ended_run(
    registry: &ResultRegistry,
    run_log: RunLog,
) -> Result<Vec<RegistryChange>, Error> {
    let provenance = Provenance::read(run_log)?;
    let mut changes = Vec::new();
    // An earlier run with the same id may have left marks, for example if it was deleted by hand.
    let BuildId { run, generation } = &provenance.build.id;
    if *generation == 0 && registry.marked_builds(run).next().is_some() {
        changes.push(RegistryChange::Forget(vec![run.clone()]));
    }
    if let Some(cause) = provenance.inherited_cause(registry) {
        changes.push(RegistryChange::MarkStale {
            cause: cause.clone(),
            builds: vec![provenance.build],
        });
    }
    Ok(changes)
}

fn report(
    backend: &impl RunBackend,
    invalidation: &Invalidation,
    graph: &BuildGraph,
    stale: &[usize],
) -> Result<v1::InvalidateRunResponse, Error> {
    let stale = Vec::from_iter(stale.iter().map(|position| &graph.builds[*position]));
    let existing = stale.iter().filter(|node| !node.is_removed);
    let stale_ids = HashSet::<&BuildId>::from_iter(existing.map(|node| &node.provenance.build.id));
    let is_affected =
        |build: &BuildId| build.run == invalidation.build.id.run || stale_ids.contains(build);

    let listed = stale.iter().take(LISTED_RUNS_MAX);
    let unreadable = graph.unreadable.iter().take(DESCRIBED_RUNS_MAX);
    Ok(v1::InvalidateRunResponse {
        stale_runs: listed
            .map(|node| stale_run(&node.provenance.build))
            .collect(),
        stale_run_count: stale.len() as u64,
        aliases: marks::current_aliases(backend, &*backend.registry()?, is_affected)?,
        warnings: unreadable
            .map(|(name, error)| format!("{name} may be stale too: {}", error.message))
            .collect(),
    })
}

pub(crate) fn describe(
    backend: &impl RunBackend,
    run: &RunId,
) -> Result<v1::GetResultStatusResponse, Error> {
    finish_local_searches(backend)?;
    let registry = backend.registry()?;
    let record = backend.with_run(run, |access| access.run_log(run))?.record;
    let mut replacing = None;
    if record.context.reproduction.is_none()
        && let Some(pipeline) = backend.deployed_pipeline(record.context.pipeline())?
    {
        let refused = pipeline.check_not_replaced(run, &record.context).err();
        replacing = refused.and_then(|refused| refused.by);
    }
    let stale = Vec::from_iter(
        registry
            .stale_builds()
            .filter(|stale| stale.cause.run == *run),
    );
    let listed = stale.iter().take(DESCRIBED_RUNS_MAX);
    Ok(v1::GetResultStatusResponse {
        problem: marks::problem_of_run(backend, &registry, &record)?,
        stale_runs: listed.map(|stale| stale_run(&stale.build)).collect(),
        stale_run_count: stale.len() as u64,
        aliases: marks::current_aliases(backend, &registry, |build| build.run == *run)?,
        replacing_run_id: replacing.map_or_else(String::new, |run| run.to_string()),
    })
}

fn stale_run(build: &BuildSummary) -> v1::StaleRun {
    v1::StaleRun {
        run_id: build.id.run.to_string(),
        generation: build.id.generation,
        pipeline: build.pipeline.clone(),
        partition: build.partition_name.clone(),
    }
}
