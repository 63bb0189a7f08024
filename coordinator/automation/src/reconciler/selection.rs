//! Reads the periods and the keys by which a user selects partitions of one pipeline.

use std::ops::RangeInclusive;

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::limits::BACKFILL_PARTITIONS_MAX;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo};

use super::rules::Rules;
use super::state::Reconciler;
use crate::deployment::DeployedPipeline;

/// How many keys an error message lists.
const LISTED_KEYS_MAX: usize = 10;

pub struct SelectedKeys<'a> {
    pipeline: &'a DeployedPipeline,
    /// As a [`PartitionId`] has them: a single None for a pipeline without keys.
    keys: SortedSet<Option<PartitionKey>>,
    /// Only a key that the user has named is selected before its start.
    are_named: bool,
}

impl SelectedKeys<'_> {
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    pub fn contains(&self, key: &Option<PartitionKey>) -> bool {
        self.keys.contains(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Option<PartitionKey>> {
        self.keys.iter()
    }

    /// A listed key that is not selected in some of these periods, with its start.
    pub fn first_left_out(
        &self,
        periods: &RangeInclusive<PartitionNo>,
    ) -> Option<(&PartitionKey, PartitionNo)> {
        self.keys.iter().find_map(|key| {
            let start = self.pipeline.key_start(key)?;
            let earlier = *periods.start()..=start.previous().min(*periods.end());
            let selected = self.partitions(key, earlier.clone()).map(|id| id.number);
            let is_left_out = selected.ne(PartitionNo::each(earlier));
            is_left_out.then_some((key.as_ref()?, start))
        })
    }

    fn partitions<'s>(
        &'s self,
        key: &'s Option<PartitionKey>,
        periods: RangeInclusive<PartitionNo>,
    ) -> Box<dyn Iterator<Item = PartitionId> + 's> {
        let is_listed = self.pipeline.key_start(key).is_some();
        if self.are_named && is_listed {
            Box::new(PartitionId::each(periods, key.clone()))
        } else {
            Box::new(self.pipeline.partitions_of_key(key.clone(), periods))
        }
    }
}

impl Reconciler {
    /// The rules of a pipeline that a user has named. Fails unless it has partitions.
    pub fn require_rules(&self, name: &str) -> Result<Rules<'_>, Error> {
        self.rules(name)?.ok_or_else(|| {
            Error::new(Code::Usage, format!("{} has no partitions", sanitize(name)))
                .with_help("partition: {day: {every: day, from: 2026-10-01}}    in the pipeline")
        })
    }
}

impl<'a> Rules<'a> {
    /// The periods of a range that have ended. No other can count as built.
    pub(super) fn ended_periods(
        &self,
        text: &str,
        operation: &str,
        warnings: &mut Vec<String>,
    ) -> Result<RangeInclusive<PartitionNo>, Error> {
        let calendar = &self.calendar;
        let (first, last) = calendar.parse_range(text)?.into_inner();
        let complete = calendar.last_complete(self.now);
        if first > complete {
            return Err(Error::new(
                Code::Usage,
                format!("{} has not ended yet", calendar.label(first)),
            )
            .with_detail(format!(
                "the last complete partition is {}",
                calendar.label(complete)
            )));
        }
        if last > complete {
            let current = calendar.label(complete.next());
            warnings.push(format!(
                "{current} has not ended yet, so the {operation} stops before it"
            ));
        }
        Ok(first..=last.min(complete))
    }

    /// The named keys, or all keys if none is named.
    pub fn select_keys(&self, named: &[String]) -> Result<SelectedKeys<'a>, Error> {
        let partitioning = self.calendar.partitioning();
        let known = self.pipeline.known_keys();
        let selection = |keys| SelectedKeys {
            pipeline: self.pipeline,
            keys,
            are_named: !named.is_empty(),
        };
        if named.is_empty() {
            return Ok(selection(known));
        }
        let Some(dimension) = &partitioning.dimension else {
            let message = format!("the partitions of {} have no keys", self.name);
            return Err(Error::new(Code::Usage, message).with_help("remove --key"));
        };

        let mut keys = SortedSet::new();
        for text in named {
            let key = PartitionKey::new(text);
            if !known.contains(&key) {
                let listed = dimension.keys.iter().take(LISTED_KEYS_MAX);
                let examples: Vec<&str> = listed.map(PartitionKey::as_str).collect();
                let message = format!(
                    "{} has no {} `{}`",
                    self.name,
                    dimension.name,
                    sanitize(text)
                );
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("--key KEY    such as {}", examples.join(", "))));
            }
            keys.insert(key);
        }
        Ok(selection(keys))
    }
}

/// The partitions of the keys in these periods, oldest first. Fails if they are too many.
pub fn partitions_in(
    periods: RangeInclusive<PartitionNo>,
    keys: &SelectedKeys<'_>,
) -> Result<Vec<PartitionId>, Error> {
    let limit = BACKFILL_PARTITIONS_MAX as usize;
    let all = keys.keys.iter();
    let all = all.flat_map(|key| keys.partitions(key, periods.clone()));
    let mut partitions: Vec<PartitionId> = all.take(limit + 1).collect();
    if partitions.len() > limit {
        let message = format!("the range has too many partitions; the limit is {limit}");
        return Err(Error::new(Code::Usage, message).with_help("split it into shorter ranges"));
    }
    partitions.sort_unstable();
    Ok(partitions)
}
