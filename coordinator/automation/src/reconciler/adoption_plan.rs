//! Turns the request to adopt a range of partitions, or to undo that, into a command.

use std::ops::RangeInclusive;

use dagmar_types::error::Error;
use dagmar_types::partition::{PartitionNo, PartitionRange};

use super::partition_status::PartitionState;
use super::rules::Rules;
use super::state::Reconciler;
use crate::deployment::{Adoption, AdoptionAction, AdoptionChange, Input, InputPartitions, Stamp};

/// A change, and what it would do.
#[derive(Debug)]
pub struct AdoptionPreview {
    pub change: AdoptionChange,
    /// The periods of the range that have ended.
    pub periods: RangeInclusive<PartitionNo>,
    /// The partitions that become adopted or, by an undo, unbuilt.
    pub changed: usize,
    /// The partitions of the range that have a build, and stay as they are.
    pub built: usize,
    /// The builds whose inputs include a partition that is newly adopted, or whose adoption is undone.
    pub stale: usize,
    pub warnings: Vec<String>,
}

impl Reconciler {
    pub fn plan_adoption(
        &self,
        name: &str,
        periods: &str,
        keys: &[String],
        action: AdoptionAction,
    ) -> Result<AdoptionPreview, Error> {
        let rules = self.require_rules(name)?;
        let keys = rules.select_keys(keys)?;
        let mut warnings = Vec::new();
        let (first, last) = rules
            .ended_periods(periods, "range", &mut warnings)?
            .into_inner();
        let pipeline = rules.pipeline;
        let is_undo = action == AdoptionAction::Undo;

        let mut ranges = Vec::new();
        for key in keys.iter() {
            // Before the start of its key, a partition would be new to totals that are done.
            let start = if is_undo {
                Some(first)
            } else {
                pipeline.key_start(key)
            };
            if let (Some(key), Some(start)) = (key, start.filter(|start| *start > first)) {
                let start = rules.calendar.label(start);
                warnings.push(format!(
                    "{key} starts at {start}, and has no earlier partitions"
                ));
            }
            ranges.extend(
                start
                    .filter(|start| *start <= last)
                    .map(|start| PartitionRange {
                        key: key.clone(),
                        first: start.max(first),
                        last,
                    }),
            );
        }

        let mut built = 0;
        let mut changed = 0;
        for range in &ranges {
            let (with_build, adopted) = pipeline.count_built_and_adopted(range);
            built += with_build;
            changed += if is_undo {
                adopted
            } else {
                range.count() - with_build - adopted
            };
        }
        let stale = self.count_outdated_readers(&rules, &ranges, is_undo);
        Ok(AdoptionPreview {
            change: AdoptionChange {
                seen: self.seen(),
                ranges,
                replaced: Vec::new(),
                action,
            },
            periods: first..=last,
            changed,
            built,
            stale,
            warnings,
        })
    }

    /// Extends the plan of an adoption to the failed and stale partitions of its range. These may
    /// have a key that was removed, or that starts later.
    pub fn plan_replacement(
        &self,
        name: &str,
        keys: &[String],
        preview: &mut AdoptionPreview,
    ) -> Result<(), Error> {
        let rules = self.require_rules(name)?;
        let pipeline = rules.pipeline;
        let replaced = &mut preview.change.replaced;
        for key in rules.select_keys(keys)?.iter() {
            for id in pipeline.partitions_of_key(key.clone(), preview.periods.clone()) {
                rules.check_request_budget()?;
                let is_replaced = pipeline.is_built(&id)
                    && matches!(
                        rules.status(&id).state,
                        PartitionState::Failed | PartitionState::Stale(_)
                    );
                if !is_replaced {
                    continue;
                }
                preview.changed += 1;
                if pipeline.is_required(&id) && pipeline.partitions.build(&id).is_some() {
                    preview.built -= 1;
                }
                match replaced.last_mut() {
                    Some(range) if range.key == id.key && range.last.next() == id.number => {
                        range.last = id.number;
                    }
                    _ => replaced.push(id.into()),
                }
            }
        }
        Ok(())
    }

    /// The builds that become stale if these ranges are adopted, or if that is undone.
    fn count_outdated_readers(
        &self,
        rules: &Rules<'_>,
        ranges: &[PartitionRange],
        is_undo: bool,
    ) -> usize {
        let seen = self.seen();
        let upstream = rules.pipeline;
        let mut adoption = Adoption::default();
        adoption.moment.stamp = Stamp(seen.0 + 1);
        let after = if is_undo {
            upstream.adoptions.without(ranges, adoption.moment.stamp)
        } else {
            upstream.adoptions.with(ranges, &[], adoption)
        };
        let has_change = |partitions: &InputPartitions| {
            let rows = &upstream.partitions;
            after.first_undone(partitions, rows, seen).is_some()
                || after.first_adopted(partitions, rows, seen).is_some()
        };
        let is_changed = |input: &Input| {
            input.pipeline == *rules.name && input.partitions.as_ref().is_some_and(has_change)
        };

        let mut count = 0;
        for (_, reader) in self.pipelines() {
            if reader.built_from.contains(rules.name) {
                let builds = reader
                    .partitions
                    .iter()
                    .filter_map(|(_, row)| row.build.as_ref());
                count += builds
                    .filter(|build| build.inputs.iter().any(is_changed))
                    .count();
            }
        }
        count
    }
}
