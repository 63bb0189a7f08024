//! Turns the request to adopt a range of partitions, or to undo that, into a command.

use std::ops::RangeInclusive;

use dagmar_automation::deployment::{AdoptionAction, AdoptionChange, Input, KeyPeriods, Stamp};
use dagmar_common::error::Error;
use dagmar_common::partition::PartitionNo;

use super::reconciler::Reconciler;
use super::rules::Rules;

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
    /// The builds that have read a partition which an undo makes unbuilt.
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
                    .map(|start| KeyPeriods {
                        key: key.clone(),
                        first: start.max(first),
                        last,
                    }),
            );
        }

        let (mut built, mut changed, mut stale) = (0, 0, 0);
        for range in &ranges {
            let (with_build, adopted) = pipeline.count_built_and_adopted(range);
            built += with_build;
            changed += if is_undo {
                adopted
            } else {
                range.count() - with_build - adopted
            };
        }
        if is_undo {
            stale = self.count_readers_of_undone(&rules, &ranges);
        }
        Ok(AdoptionPreview {
            change: AdoptionChange {
                seen: self.seen(),
                ranges,
                action,
            },
            periods: first..=last,
            changed,
            built,
            stale,
            warnings,
        })
    }

    /// The builds that have read a partition which an undo of these ranges would make unbuilt.
    fn count_readers_of_undone(&self, rules: &Rules<'_>, ranges: &[KeyPeriods]) -> usize {
        let seen = self.seen();
        let upstream = rules.pipeline;
        let remaining = upstream.adoptions.without(ranges, Stamp(seen.0 + 1));
        let is_undone = |input: &Input| {
            input.pipeline == *rules.name
                && input.partitions.as_ref().is_some_and(|partitions| {
                    remaining
                        .first_undone(partitions, &upstream.partitions, seen)
                        .is_some()
                })
        };

        let mut count = 0;
        for (_, reader) in self.pipelines() {
            if reader.built_from.contains(rules.name) {
                let builds = reader
                    .partitions
                    .iter()
                    .filter_map(|(_, row)| row.build.as_ref());
                count += builds
                    .filter(|build| build.inputs.iter().any(is_undone))
                    .count();
            }
        }
        count
    }
}
