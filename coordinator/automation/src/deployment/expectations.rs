//! Which partitions of a pipeline are expected to exist.
//!
//! A pipeline's `from` can lie years before its first deploy. The partitions that were already due
//! at that deploy are historical: the passing of time does not start them, and they are never late.
//! The boundary is stored as a number, so that a later change of the schedule cannot move it.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::limits::PARTITION_KEYS_MAX;
use dagmar_types::partition::{PartitionKey, PartitionNo, Partitioning};
use dagmar_types::time::WallTime;

use super::build::{Moment, Stamp};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Expectations {
    /// Each key has its own boundary, because a later version can add a key.
    by_key: Arc<SortedMap<Option<PartitionKey>, Expectation>>,
    /// The keys that a deploy has removed. If a rollback brings one back, it is not new: the periods
    /// in between are built or reported as missing.
    removed_keys: Arc<Vec<(Option<PartitionKey>, Expectation)>>,
    has_had_conditions: bool,
    /// When a deploy last changed what the partitions wait for.
    pub(crate) conditions_changed: WallTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Expectation {
    /// The first period that is not historical.
    pub(crate) first: PartitionNo,
    /// The deploy that set this boundary.
    pub(crate) since: Stamp,
    /// The first period that was not yet due when a deploy added the key. None for the first keys.
    pub(super) added: Option<PartitionNo>,
    /// The latest deploy that may have made earlier periods of the key required.
    pub(super) start_changed: Stamp,
}

/// The first period that is not yet due at `now`, or None for a pipeline without partitions. This
/// needs a calendar, so the proposer of a deploy calls it.
pub fn first_expected(
    settings: &PipelineSettings,
    now: WallTime,
) -> Result<Option<PartitionNo>, Error> {
    let Some(calendar) = settings.calendar()? else {
        return Ok(None);
    };
    // The latest scheduled time has made all periods due that had ended by then.
    let schedule = settings.cluster_schedule()?;
    let latest_time = schedule.and_then(|schedule| schedule.latest_time(now));
    Ok(Some(calendar.containing(latest_time.unwrap_or(now))))
}

/// Whether a pipeline has a schedule, a dependency or objects. Otherwise only users start its runs.
pub fn has_conditions(settings: &PipelineSettings) -> bool {
    settings.triggers.schedule.is_some()
        || settings.triggers.objects.is_some()
        || settings.dependencies().next().is_some()
}

fn has_same_conditions(old: &PipelineSettings, new: &PipelineSettings) -> bool {
    let old_url = old.triggers.objects.as_ref().map(|objects| &objects.url);
    let new_url = new.triggers.objects.as_ref().map(|objects| &objects.url);
    old.triggers.schedule == new.triggers.schedule
        && old_url == new_url
        && old.dependencies().eq(new.dependencies())
}

impl Expectations {
    /// None unless the current version lists the key.
    pub fn of_key(&self, key: &Option<PartitionKey>) -> Option<Expectation> {
        self.by_key.get(key).copied()
    }

    /// The first period that is expected for any key.
    pub fn first_period(&self) -> Option<PartitionNo> {
        self.by_key.values().map(|expected| expected.first).min()
    }

    /// Follows a deploy from the `old` settings to the `new` ones. `upcoming` is the result of
    /// [`first_expected`] for the new ones.
    pub(crate) fn adopt(
        &mut self,
        old: &PipelineSettings,
        new: &PipelineSettings,
        upcoming: PartitionNo,
        deploy: Moment,
    ) {
        let Some(partitioning) = &new.partition else {
            return;
        };
        if self.by_key.is_empty() || !has_same_conditions(old, new) {
            self.conditions_changed = deploy.time;
        }

        let had_keys = self.by_key.keys().any(Option::is_some);
        let is_addition = had_keys && partitioning.dimension.is_some();
        let from_now = Expectation {
            first: upcoming.max(partitioning.first),
            since: deploy.stamp,
            added: is_addition.then_some(upcoming),
            start_changed: deploy.stamp,
        };

        self.move_known_keys(partitioning);

        // A pipeline that was run by hand for a year must not fill its gaps when it gets a schedule.
        if has_conditions(new) && !self.has_had_conditions {
            self.has_had_conditions = true;
            self.removed_keys = Arc::default();
            for expected in Arc::make_mut(&mut self.by_key).values_mut() {
                expected.first = from_now.first;
                expected.since = from_now.since;
            }
        }

        let old_first = old.partition.as_ref().map(|previous| previous.first);
        let starts_earlier = old_first.is_some_and(|first| partitioning.first < first);
        let by_key = Arc::make_mut(&mut self.by_key);
        for key in partitioning.keys() {
            let has_same_start = old.partition.as_ref().is_some_and(|previous| {
                previous.has_key(key.as_ref())
                    && previous.given_start(key.as_ref()) == partitioning.given_start(key.as_ref())
            });
            let expected = by_key.entry(key).or_insert(from_now);
            if starts_earlier || !has_same_start {
                expected.start_changed = deploy.stamp;
            }
            // Of the periods that an earlier `from` adds, only the past ones are historical.
            if starts_earlier {
                expected.first = expected.first.min(from_now.first);
            }
        }
    }

    /// Sets aside the keys that `partitioning` lacks, and takes back those that it has again.
    fn move_known_keys(&mut self, partitioning: &Partitioning) {
        let removed = Arc::unwrap_or_clone(std::mem::take(&mut self.removed_keys));
        let current = Arc::unwrap_or_clone(std::mem::take(&mut self.by_key));
        let (listed, mut unlisted): (Vec<_>, Vec<_>) = removed
            .into_iter()
            .chain(current)
            .partition(|(key, _)| partitioning.has_key(key.as_ref()));

        // Those that were removed longest ago come first.
        unlisted.drain(..unlisted.len().saturating_sub(PARTITION_KEYS_MAX));
        self.removed_keys = Arc::new(unlisted);
        self.by_key = Arc::new(SortedMap::from_iter(listed));
    }
}
