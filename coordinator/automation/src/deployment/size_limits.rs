//! Refuses definitions whose partitions would be too many to keep track of.
//!
//! Periods, keys and windows each have their own limit, but they multiply. A few lines could
//! otherwise keep every leader busy for hours, or fill the memory of all coordinators.

use dagmar_state_types::exceeded::{
    ExcessiveSize, INPUTS_MAX, NEW_PARTITIONS_MAX, RECHECKED_INPUTS_MAX,
};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::partition::{Partitioning, Period};
use dagmar_types::time::{Span, WallTime};

/// The past partitions of a pipeline in which each object is recorded once for every key.
const SHARED_OBJECT_PARTITIONS_MAX: u64 = 500_000;

const DAY: Span = Span::from_secs(24 * 3_600);
const LONGEST_MONTH: Span = Span::from_secs(31 * 24 * 3_600);

/// Checks the limits that need no calendar. `deployed` finds the settings of another pipeline.
pub(super) fn check_size<'a>(
    settings: &PipelineSettings,
    deployed: impl Fn(&str) -> Option<&'a PipelineSettings>,
) -> Result<(), ExcessiveSize> {
    let Some(own) = &settings.partition else {
        return Ok(());
    };
    let per_day = periods_in(DAY, own.period) * key_count(own);
    if per_day > NEW_PARTITIONS_MAX {
        return Err(ExcessiveSize::PartitionsPerDay(per_day));
    }

    // The reconciler evaluates all keys of a period at once.
    let inputs = inputs_per_partition(settings, &deployed) * key_count(own);
    if inputs > INPUTS_MAX {
        return Err(ExcessiveSize::Inputs(inputs));
    }

    // The most periods of this pipeline that need the same upstream period.
    let mut dependant_periods = 0;
    for (window, upstream) in partitioned_inputs(settings, &deployed) {
        let overlapping = periods_in(length_of(upstream.period), own.period);
        dependant_periods = dependant_periods.max(overlapping + window - 1);
    }
    let rechecked = dependant_periods * inputs;
    if rechecked > RECHECKED_INPUTS_MAX {
        return Err(ExcessiveSize::RecheckedInputs(rechecked));
    }
    Ok(())
}

/// About how many upstream partitions one partition of a pipeline needs.
pub fn inputs_per_partition<'a>(
    settings: &PipelineSettings,
    deployed: &dyn Fn(&str) -> Option<&'a PipelineSettings>,
) -> u64 {
    let Some(own) = &settings.partition else {
        return 0;
    };
    let mut inputs = 0;
    for (window, upstream) in partitioned_inputs(settings, deployed) {
        // A partition with a key needs only the equal key.
        let needed_keys = match own.dimension {
            Some(_) => 1,
            None => key_count(upstream),
        };
        let window_length = Span(length_of(own.period).0 * window);
        inputs += periods_in(window_length, upstream.period) * needed_keys;
    }
    inputs
}

/// The window of each dependency on a deployed pipeline with partitions, and its partitioning.
fn partitioned_inputs<'a>(
    settings: &PipelineSettings,
    deployed: &dyn Fn(&str) -> Option<&'a PipelineSettings>,
) -> impl Iterator<Item = (u64, &'a Partitioning)> {
    settings.dependencies().filter_map(move |dependency| {
        let upstream = deployed(&dependency.pipeline)?.partition.as_ref()?;
        Some((u64::from(dependency.mapping.window), upstream))
    })
}

/// Checks how many partitions a deploy at `now` brings in at once. This needs a calendar, so the
/// proposer of the deploy calls it.
pub fn check_initial_size(settings: &PipelineSettings, now: WallTime) -> Result<(), Error> {
    let Some(calendar) = settings.calendar()? else {
        return Ok(());
    };
    let partitioning = calendar.partitioning();

    // All periods since the latest scheduled time are expected, and wait for the next one.
    if let Some(schedule) = settings.cluster_schedule()?
        && let Some(latest) = schedule.latest_time(now)
    {
        let interval = schedule.next_time(now).unwrap_or(now).since(latest);
        let count = periods_in(interval, partitioning.period) * key_count(partitioning);
        if count > NEW_PARTITIONS_MAX {
            let message = format!(
                "the schedule makes {count} partitions due at once; the limit is {NEW_PARTITIONS_MAX}"
            );
            return Err(Error::new(Code::BadPipeline, message)
                .with_help("use a more frequent schedule, or a longer period"));
        }
    }

    // The first listing records every existing object, and one without a key once for each key.
    if settings.triggers.objects.is_some()
        && partitioning.dimension.is_some()
        && !settings.has_objects_by_key()
    {
        let current = calendar.containing(now).max(partitioning.first);
        let count = u64::from(current.0.abs_diff(partitioning.first.0)) * key_count(partitioning);
        if count > SHARED_OBJECT_PARTITIONS_MAX {
            let message = format!(
                "the objects would be recorded for {count} past partitions; \
                 the limit is {SHARED_OBJECT_PARTITIONS_MAX}"
            );
            return Err(Error::new(Code::BadPipeline, message)
                .with_help("watch them in a pipeline without keys, and depend on that one"));
        }
    }
    Ok(())
}

fn length_of(period: Period) -> Span {
    period.usual_length().unwrap_or(LONGEST_MONTH)
}

fn periods_in(span: Span, period: Period) -> u64 {
    span.0.div_ceil(length_of(period).0)
}

fn key_count(partitioning: &Partitioning) -> u64 {
    let dimension = partitioning.dimension.as_ref();
    dimension.map_or(1, |dimension| dimension.keys.len() as u64)
}
