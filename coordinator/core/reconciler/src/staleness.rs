//! Which partitions are stale: built from something that has changed since, or is stale itself.
//!
//! Only the inputs that were recorded with each build matter here. Neither the current settings nor
//! the time do. The rule is recursive, and a chain of builds can be thousands long, so the results
//! are kept in a set and spread with a work list. That ends, because staleness passes only from a
//! build to one that started later, and from the inputs of a child to the runs above it.

use std::sync::Arc;

use dagmar_automation::deployment::{Build, ChildBuild, Input, PartitionRow};
use dagmar_common::collections::{SortedMap, SortedSet};
use dagmar_common::partition::{PartitionId, PartitionNo};

use super::facts::{Difference, Facts};
use super::partition_status::StaleReason;

/// Some periods of some pipelines.
pub(super) type Periods = SortedMap<Arc<str>, SortedSet<PartitionNo>>;

#[derive(Debug, Default)]
pub(super) struct Staleness {
    /// For each pipeline, the partitions whose latest build has succeeded and is stale.
    stale: SortedMap<Arc<str>, SortedSet<PartitionId>>,
    /// Those whose latest build has outdated inputs or was rolled back, whatever its outcome. A parent
    /// inherits only this, because it has recorded the children of its children itself.
    with_outdated_inputs: SortedMap<Arc<str>, SortedSet<PartitionId>>,
    /// By the pipeline that was read, and then by the pipeline whose builds have read it.
    reads: SortedMap<Arc<str>, SortedMap<Arc<str>, Reads>>,
}

/// Finds the periods of one pipeline whose builds have read a given period of another. Entries of
/// replaced builds stay, which only costs a needless check.
#[derive(Debug, Default)]
struct Reads {
    ranges: SortedSet<Read>,
    /// The greatest distance from `first` to `last`, which bounds a search.
    longest: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Read {
    first: PartitionNo,
    last: PartitionNo,
    reader: PartitionNo,
}

impl Reads {
    fn insert(&mut self, read: Read) {
        self.longest = self.longest.max(read.last.0.saturating_sub(read.first.0));
        self.ranges.insert(read);
    }

    fn readers_of(&self, number: PartitionNo) -> impl Iterator<Item = PartitionNo> {
        let lower_bound = Read {
            first: number.plus(-self.longest),
            last: number,
            reader: PartitionNo(i32::MIN),
        };
        self.ranges
            .range(lower_bound..)
            .take_while(move |read| read.first <= number)
            .filter(move |read| number <= read.last)
            .map(|read| read.reader)
    }
}

impl Staleness {
    pub fn contains(&self, name: &str, id: &PartitionId) -> bool {
        self.stale.get(name).is_some_and(|ids| ids.contains(id))
    }

    pub fn of_pipeline(&self, name: &str) -> impl Iterator<Item = &PartitionId> + use<'_> {
        self.stale.get(name).into_iter().flatten()
    }

    /// The pipelines with builds that have read partitions of `name`.
    pub fn readers(&self, name: &str) -> impl Iterator<Item = &Arc<str>> + use<'_> {
        self.reads.get(name).into_iter().flat_map(SortedMap::keys)
    }

    /// Why the latest build in a row is out of date, whatever its outcome. A change of a direct
    /// input is named in preference to other reasons, because it is what allows a rebuild. Only a
    /// rollback comes before it, because that forbids one.
    pub fn reason(&self, facts: &Facts, name: &str, row: &PartitionRow) -> Option<StaleReason> {
        rollback_reason(facts, name, row)
            .or_else(|| self.input_reason(facts, row))
            .or_else(|| self.children_reason(facts, row))
    }

    fn children_reason(&self, facts: &Facts, row: &PartitionRow) -> Option<StaleReason> {
        let mut children = row.build.as_ref()?.children.iter();
        children.find_map(|child| self.child_reason(facts, child))
    }

    fn child_reason(&self, facts: &Facts, child: &ChildBuild) -> Option<StaleReason> {
        let deployed = facts.get(&child.pipeline)?;
        let pipeline = child.pipeline.clone();
        let partition = child.partition.clone();
        if deployed.build_replacing_child(child).is_some() {
            return Some(StaleReason::ChildChanged {
                pipeline,
                partition,
            });
        }

        let is_outdated = deployed.row_of_child(child).is_some()
            && self
                .with_outdated_inputs
                .get(&pipeline)?
                .contains(&partition);
        is_outdated.then_some(StaleReason::InputStale {
            pipeline,
            partition,
        })
    }

    fn input_reason(&self, facts: &Facts, row: &PartitionRow) -> Option<StaleReason> {
        let build = row.build.as_ref()?;
        let started = build.started.stamp;
        if row.objects_changed > Some(started) {
            return Some(StaleReason::ObjectChanged);
        }

        let mut reason = build.flaw.as_deref().cloned().map(StaleReason::Flaw);
        for input in &build.inputs {
            let (Some(upstream), Some(partitions)) =
                (facts.get(&input.pipeline), &input.partitions)
            else {
                continue;
            };
            // After a reset, the same numbers stand for partitions that this build has not read.
            if upstream.reset > started {
                continue;
            }
            for (partition, row) in upstream.partitions.of_input(partitions) {
                let latest = row.build.as_ref();
                if latest.is_some_and(|latest| latest.last_change() > started) {
                    let pipeline = input.pipeline.clone();
                    return Some(StaleReason::InputChanged {
                        pipeline,
                        partition,
                    });
                }
                if reason.is_none() && self.contains(&input.pipeline, &partition) {
                    let pipeline = input.pipeline.clone();
                    reason = Some(StaleReason::InputStale {
                        pipeline,
                        partition,
                    });
                }
            }
        }
        reason
    }

    /// Catches up with the facts. Returns the periods whose records or inputs have changed.
    pub fn update(&mut self, facts: &Facts, differences: &[Difference]) -> Periods {
        let mut pending = Periods::new();
        self.forget_replaced(differences, &mut pending);
        for Difference {
            name,
            changed_periods,
            ..
        } in differences
        {
            for number in changed_periods {
                self.index_inputs(facts, name, *number);
                pending.entry(name.clone()).or_default().insert(*number);
                self.add_readers(name, *number, &mut pending);
            }
        }

        let mut checked = Periods::new();
        while let Some((name, numbers)) = pending.pop_first() {
            for number in &numbers {
                let has_changed = self.check_period(facts, &name, *number);
                if has_changed {
                    self.add_readers(&name, *number, &mut pending);
                }
            }
            checked.entry(name).or_default().extend(numbers);
        }
        checked
    }

    /// Drops what is known of pipelines that have lost their records, and queues their readers.
    fn forget_replaced(&mut self, differences: &[Difference], pending: &mut Periods) {
        let replaced: SortedSet<&Arc<str>> = differences
            .iter()
            .filter(|difference| difference.is_replaced)
            .map(|difference| &difference.name)
            .collect();
        if replaced.is_empty() {
            return;
        }

        for readers in self.reads.values_mut() {
            readers.retain(|reader, _| !replaced.contains(reader));
        }
        for name in replaced {
            self.stale.remove(name);
            self.with_outdated_inputs.remove(name);
            for (reader, reads) in self.reads.remove(name).unwrap_or_default() {
                let numbers = reads.ranges.iter().map(|read| read.reader);
                pending.entry(reader).or_default().extend(numbers);
            }
        }
    }

    fn index_inputs(&mut self, facts: &Facts, name: &Arc<str>, number: PartitionNo) {
        let builds = rows_of(facts, name, number).filter_map(|(_, row)| row.build.as_ref());
        for build in builds {
            for input in &build.inputs {
                self.index_input(name, number, input);
            }
            for child in &build.children {
                self.index_input(name, number, &child.to_input());
            }
        }
    }

    fn index_input(&mut self, name: &Arc<str>, number: PartitionNo, input: &Input) {
        if let Some(partitions) = &input.partitions {
            let readers = self.reads.entry(input.pipeline.clone()).or_default();
            readers.entry(name.clone()).or_default().insert(Read {
                first: partitions.first,
                last: partitions.last,
                reader: number,
            });
        }
    }

    fn add_readers(&self, name: &str, number: PartitionNo, pending: &mut Periods) {
        for (reader, reads) in self.reads.get(name).into_iter().flatten() {
            for period in reads.readers_of(number) {
                pending.entry(reader.clone()).or_default().insert(period);
            }
        }
    }

    /// Returns whether a partition of this period has become stale, or has ceased to be.
    fn check_period(&mut self, facts: &Facts, name: &Arc<str>, number: PartitionNo) -> bool {
        let mut has_changed = false;
        for (id, row) in rows_of(facts, name, number) {
            let has_succeeded = row.build.as_ref().is_some_and(Build::has_succeeded);
            let has_outdated_inputs = rollback_reason(facts, name, row).is_some()
                || self.input_reason(facts, row).is_some();
            let is_outdated = has_outdated_inputs || self.children_reason(facts, row).is_some();

            has_changed |= set_membership(&mut self.stale, name, &id, has_succeeded && is_outdated);
            has_changed |= set_membership(
                &mut self.with_outdated_inputs,
                name,
                &id,
                has_outdated_inputs,
            );
        }
        has_changed
    }
}

fn rollback_reason(facts: &Facts, name: &str, row: &PartitionRow) -> Option<StaleReason> {
    let versions = row.build.as_ref()?.versions();
    let version = facts.get(name)?.first_rolled_back(versions)?;
    Some(StaleReason::RolledBack { version })
}

/// Returns whether that has changed the set of the pipeline `name`.
fn set_membership(
    sets: &mut SortedMap<Arc<str>, SortedSet<PartitionId>>,
    name: &Arc<str>,
    id: &PartitionId,
    is_member: bool,
) -> bool {
    if is_member {
        sets.entry(name.clone()).or_default().insert(id.clone())
    } else {
        sets.get_mut(name).is_some_and(|set| set.remove(id))
    }
}

fn rows_of<'a>(
    facts: &'a Facts,
    name: &str,
    number: PartitionNo,
) -> impl Iterator<Item = (PartitionId, &'a PartitionRow)> {
    let pipeline = facts.get(name).into_iter();
    pipeline.flat_map(move |pipeline| pipeline.partitions.in_periods(number..=number))
}
