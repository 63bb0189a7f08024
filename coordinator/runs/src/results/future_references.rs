//! The runs whose results a deployed pipeline will refer to when it builds further partitions, such
//! as the last 30 days of an upstream, or its own watermark. Retention keeps them, so that a window
//! may be longer than the retention period, and a pipeline may be paused for longer.

use std::sync::Arc;

use dagmar_automation::deployment::{Build, DeployedPipeline, InputKeys};
use dagmar_common::collections::{SortedMap, SortedSet};
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::partition::{Mapping, PartitionId, PartitionNo};

/// Returns the candidates for removal that must be kept, each with a pipeline that needs it.
pub(super) fn needed_runs(
    pipelines: &SortedMap<Arc<str>, Arc<DeployedPipeline>>,
    candidates: &SortedSet<RunId>,
) -> Result<SortedMap<RunId, Arc<str>>, Error> {
    let mut needed = SortedMap::new();
    for (name, dependant) in pipelines {
        for dependency in &dependant.settings.referenced {
            let Some(upstream) = pipelines.get(dependency.pipeline.as_str()) else {
                continue;
            };
            for run in needed_by(dependant, upstream, dependency.mapping, candidates)? {
                needed.insert(run, name.clone());
            }
        }
    }
    Ok(needed)
}

/// Returns the candidates that have built a partition of `upstream` which an unbuilt partition of
/// `dependant` will read.
fn needed_by(
    dependant: &DeployedPipeline,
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
        first.is_none_or(|first| id.number >= first)
            && dependant.has_partition(id)
            && !dependant
                .partitions
                .build(id)
                .is_some_and(Build::has_succeeded)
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
