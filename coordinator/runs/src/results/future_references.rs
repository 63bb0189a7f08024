//! The runs whose results a deployed pipeline will refer to when it builds further partitions, such
//! as the last 30 days of an upstream, or its own watermark. Retention keeps them, so that a window
//! may be longer than the retention period, and a pipeline or a backfill may be paused for longer.

use std::sync::Arc;

use dagmar_automation::deployment::{Backfills, DeployedPipeline, InputKeys};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::partition::{Mapping, PartitionId, PartitionNo};

/// Returns the candidates for removal that must be kept, each with a pipeline that needs it.
pub(super) fn needed_runs(
    pipelines: &SortedMap<Arc<str>, Arc<DeployedPipeline>>,
    backfills: &Backfills,
    candidates: &SortedSet<RunId>,
) -> Result<SortedMap<RunId, Arc<str>>, Error> {
    let mut needed = SortedMap::new();
    for (name, dependant) in pipelines {
        if dependant.settings.referenced.is_empty() {
            continue;
        }
        let requested = requested_partitions(name, dependant, backfills);
        for dependency in &dependant.settings.referenced {
            let Some(upstream) = pipelines.get(dependency.pipeline.as_str()) else {
                continue;
            };
            for run in needed_by(
                dependant,
                &requested,
                upstream,
                dependency.mapping,
                candidates,
            )? {
                needed.insert(run, name.clone());
            }
        }
    }
    Ok(needed)
}

/// The partitions that a backfill or a queued run is going to build, even if they are done.
fn requested_partitions(
    name: &str,
    pipeline: &DeployedPipeline,
    backfills: &Backfills,
) -> SortedSet<PartitionId> {
    let mut requested = SortedSet::from_iter(pipeline.busy_partitions());
    for backfill in backfills.unfinished() {
        if let Some(progress) = backfill.progress_in(name) {
            requested.extend(
                progress
                    .open_targets()
                    .map(|target| target.partition.clone()),
            );
        }
    }
    requested
}

/// Returns the candidates that have built a partition of `upstream` which an unbuilt or a
/// `requested` partition of `dependant` will read.
fn needed_by(
    dependant: &DeployedPipeline,
    requested: &SortedSet<PartitionId>,
    upstream: &DeployedPipeline,
    mapping: Mapping,
    candidates: &SortedSet<RunId>,
) -> Result<Vec<RunId>, Error> {
    let calendars = dependant
        .settings
        .calendar()?
        .zip(upstream.settings.calendar()?);
    let Some((calendar, upstream_calendar)) = calendars else {
        return Ok(Vec::new());
    };
    // Nobody has asked for the periods before the dependant's first one, so they hold nothing back.
    let first = dependant.partitions.iter().map(|(id, _)| id.number).min();
    let is_to_be_built = |id: &PartitionId| {
        let is_unbuilt = first.is_none_or(|first| id.number >= first)
            && dependant.has_partition(id)
            && !dependant.has_data(id);
        is_unbuilt || requested.contains(id)
    };

    let mut needed = Vec::new();
    for (id, row) in upstream.partitions.iter() {
        let Some(build) = row
            .build
            .as_ref()
            .filter(|build| candidates.contains(&build.run))
        else {
            continue;
        };
        let periods = mapping.dependant_periods(&calendar, &upstream_calendar, id.number);
        let keys = InputKeys::matching(calendar.partitioning(), id.key.as_ref());
        let keys = dependant.keys_of(&keys);
        let mut users = PartitionNo::each(periods).flat_map(|number| {
            keys.iter()
                .cloned()
                .map(move |key| PartitionId { number, key })
        });
        if users.any(|user| is_to_be_built(&user)) {
            needed.push(build.run.clone());
        }
    }
    Ok(needed)
}
