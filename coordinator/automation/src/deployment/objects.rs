//! Records the objects that the leader has found in a bucket for an `on.objects` trigger.
//!
//! The state remembers the recent objects, and `apply` ignores those that it remembers. So any
//! leader may report any listing, however old, and each version of an object still arrives once.
//! Without partitions, an arrival makes a run due. With them, it is noted in the partition's row,
//! where it lets the first build start, and makes an earlier build stale.

use bincode::{Decode, Encode};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::partition::{PartitionId, Partitioning};
use dagmar_types::time::WallTime;

use super::build::{InputKeys, Moment};
use super::due_runs::DueEvent;
use super::object_watch::{ObjectId, ObjectWatch, UrlHash};
use super::partition_rows::PartitionObjects;
use super::pipeline::DeployedPipeline;

/// How many versions of objects the row of a partition names.
const LATEST_OBJECTS_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewObject {
    pub id: ObjectId,
    pub url: String,
    /// Without a key, the object counts for every key of its period.
    pub partition: Option<PartitionId>,
    /// Whether the earlier listings of its partition did not have it. It has then arrived, however
    /// old its modification time is: `mv` and `rsync` keep that time.
    pub was_absent: bool,
}

/// Objects that the state does not know, oldest first. The batch is dropped unless the pipeline
/// still watches `url` with this `partitioning`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectBatch {
    pub url: String,
    pub partitioning: Option<Partitioning>,
    pub objects: Vec<NewObject>,
    /// No new object that is older than this remains to be reported.
    pub since: WallTime,
}

pub(super) fn watched_url(settings: &PipelineSettings) -> Option<&str> {
    settings
        .triggers
        .objects
        .as_ref()
        .map(|trigger| trigger.url.as_str())
}

impl DeployedPipeline {
    pub(super) fn watches_same_objects(&self, other: &DeployedPipeline) -> bool {
        watched_url(&self.settings) == watched_url(&other.settings)
    }

    /// Whether the leader lists its objects. Partitions can become stale during a pause too.
    pub fn is_polled(&self) -> bool {
        self.objects.is_some() && (self.paused_by.is_none() || self.settings.partition.is_some())
    }

    /// Whether an object is new, or one of its partitions lacks this version.
    pub fn is_unreported(&self, object: &NewObject) -> bool {
        self.is_new_object(object.id) || !self.partitions_lacking(object).is_empty()
    }

    /// Selects what to report of a listing: all new objects, and as many old ones as their
    /// partitions have room for.
    pub fn unreported(&self, listing: impl IntoIterator<Item = NewObject>) -> Vec<NewObject> {
        let mut selected = Vec::new();
        let mut old_counts = SortedMap::new();
        for mut object in listing {
            if !self.is_new_object(object.id) {
                let lacking = self.partitions_lacking(&object);
                let count: &mut usize = old_counts.entry(object.partition.clone()).or_default();
                if lacking.is_empty() || *count == LATEST_OBJECTS_MAX {
                    continue;
                }
                *count += 1;
                object.was_absent |= lacking
                    .iter()
                    .any(|partition| self.partitions.objects(partition).is_some());
            }
            selected.push(object);
        }
        selected
    }

    /// The partitions of an object that have certainly not seen it, or have seen it replaced.
    fn partitions_lacking(&self, object: &NewObject) -> Vec<PartitionId> {
        let mut partitions = self.partitions_of(object);
        partitions.retain(|partition| {
            let known = self.partitions.latest_objects(partition);
            // A full row may have forgotten the object, so only the listings can tell.
            let can_tell = known.len() < LATEST_OBJECTS_MAX || object.was_absent;
            (can_tell && !known.contains(&object.id)) || self.has_other_version(partition, object)
        });
        partitions
    }

    /// Whether the version that a partition has last seen at the URL of this object is another one.
    fn has_other_version(&self, partition: &PartitionId, object: &NewObject) -> bool {
        let Some(objects) = self.partitions.objects(partition) else {
            return false;
        };
        let url = UrlHash::of(&object.url);
        let position = objects.url_hashes.iter().rposition(|other| *other == url);
        position.is_some_and(|position| objects.latest[position] != object.id)
    }

    /// How many partitions would get their first record from this batch.
    pub(crate) fn rows_added_by(&self, batch: &ObjectBatch) -> usize {
        let added: SortedSet<PartitionId> = batch
            .objects
            .iter()
            .flat_map(|object| self.partitions_of(object))
            .filter(|partition| self.partitions.get(partition).is_none())
            .collect();
        added.len()
    }

    fn is_new_object(&self, id: ObjectId) -> bool {
        self.objects.as_ref().is_some_and(|watch| watch.is_new(id))
    }

    fn partitions_of(&self, object: &NewObject) -> Vec<PartitionId> {
        let (Some(partitioning), Some(named)) = (&self.settings.partition, &object.partition)
        else {
            return Vec::new();
        };
        let number = named.number;
        let keys = InputKeys::matching(partitioning, named.key.as_ref());
        self.keys_of(&keys)
            .into_iter()
            .map(|key| PartitionId { number, key })
            .filter(|id| self.can_build(id))
            .collect()
    }

    /// Prepares for a version with these settings. An unchanged URL keeps its watch, so that no
    /// object is lost between the last poll and a deploy.
    pub(super) fn watch_objects(
        &mut self,
        settings: &PipelineSettings,
        baseline: Option<ObjectWatch>,
        now: WallTime,
    ) {
        let is_same_url = watched_url(settings) == watched_url(&self.settings);
        if is_same_url && self.objects.is_some() {
            return;
        }
        let empty = || ObjectWatch {
            since: now,
            seen: SortedSet::new(),
        };
        self.objects = watched_url(settings).map(|_| baseline.unwrap_or_else(empty));

        // An object below the old URL says nothing about the new one.
        if !is_same_url {
            let with_objects = self
                .partitions
                .iter()
                .filter(|(_, row)| row.objects.is_some());
            for partition in Vec::from_iter(with_objects.map(|(partition, _)| partition)) {
                self.row_mut(&partition).objects = None;
            }
        }
    }

    /// Records the objects that are still unknown. False if the batch is outdated, or if some found
    /// no `room` and stay unknown.
    pub(crate) fn on_objects(
        &mut self,
        batch: ObjectBatch,
        last_ticket: &mut u64,
        mut room: usize,
        now: WallTime,
    ) -> bool {
        if watched_url(&self.settings) != Some(&batch.url)
            || self.settings.partition != batch.partitioning
        {
            return false;
        }

        for object in batch.objects {
            if !self.is_unreported(&object) || object.url.is_empty() {
                continue;
            }
            // Leave `since` as it is. The remaining objects could otherwise become too old to count
            // as new.
            if room == 0 {
                return false;
            }
            room -= 1;
            self.on_object(object, last_ticket, now);
        }
        if let Some(watch) = &mut self.objects {
            watch.forget_before(batch.since);
        }
        true
    }

    fn on_object(&mut self, object: NewObject, last_ticket: &mut u64, now: WallTime) {
        let is_new = self.is_new_object(object.id);
        if is_new && let Some(watch) = &mut self.objects {
            watch.seen.insert(object.id);
        }
        if self.settings.partition.is_none() {
            let event = DueEvent::Object {
                url: object.url,
                id: object.id,
            };
            return self.on_event(event, last_ticket);
        }

        let seen = Moment {
            stamp: self.changed,
            time: now,
        };
        let partitions = if is_new {
            self.partitions_of(&object)
        } else {
            self.partitions_lacking(&object)
        };
        for partition in partitions {
            // A partition can know the object after a restore, or if the report is an old one. That
            // is news only if somebody has put an earlier version back.
            let known = self.partitions.latest_objects(&partition);
            let is_back = object.was_absent && self.has_other_version(&partition, &object);
            if known.contains(&object.id) && !is_back {
                continue;
            }
            self.add_object(&partition, object.id, &object.url, seen);
            if is_new || object.was_absent {
                self.row_mut(&partition).objects_changed = Some(seen.stamp);
            }
        }
    }

    pub(super) fn add_object(
        &mut self,
        partition: &PartitionId,
        id: ObjectId,
        url: &str,
        seen: Moment,
    ) {
        let objects = self.row_mut(partition).objects.get_or_insert_with(|| {
            Box::new(PartitionObjects {
                first_seen: seen,
                url: String::new(),
                latest: Vec::new(),
                url_hashes: Vec::new(),
            })
        });
        url.clone_into(&mut objects.url);
        if objects.latest.len() == LATEST_OBJECTS_MAX {
            objects.latest.remove(0);
            objects.url_hashes.remove(0);
        }
        objects.latest.push(id);
        objects.url_hashes.push(UrlHash::of(url));
    }
}
