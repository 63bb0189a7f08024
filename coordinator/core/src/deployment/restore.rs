//! Keeps a restored pipeline from handling again the events that the old cluster has handled.
//!
//! Two things can be newer than a backup: the finished runs in the history, which record what
//! started them, and a later backup. All of this happens before the restored state is replicated.

use std::collections::BTreeSet;

use dagmar_common::context::{RunContext, RunDeployment, TriggerKind};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::partition::PartitionNo;
use dagmar_common::record::{RunRecord, RunStatus};
use dagmar_common::time::WallTime;

use super::{DeployedPipeline, ObjectId, PipelineRun};

/// The first generation of a run of a deployed pipeline, with the event that started it.
#[derive(Clone, Debug)]
pub struct HandledEvent {
    pub run: RunId,
    pub status: RunStatus,
    pub submitted: WallTime,
    pub deployment: RunDeployment,
    pub partition: Option<PartitionNo>,
}

impl HandledEvent {
    /// None unless the run belongs to a deployed pipeline.
    pub fn of(record: &RunRecord) -> Option<HandledEvent> {
        let RunContext {
            deployment,
            partition,
            ..
        } = &record.context;
        Some(HandledEvent {
            run: record.run_id.clone(),
            status: record.status,
            submitted: record.submitted_at,
            deployment: deployment.clone()?,
            partition: partition
                .as_ref()
                .map(|partition| PartitionNo(partition.number)),
        })
    }

    fn object(&self) -> Option<ObjectId> {
        ObjectId::parse(self.deployment.object_id.as_ref()?)
    }
}

impl DeployedPipeline {
    /// Marks an event as handled. The state may know it already, or have forgotten it long ago.
    pub(crate) fn mark_handled(&mut self, event: &HandledEvent, kept_keys: usize) {
        // The run belongs to an earlier pipeline of the same name.
        if event.submitted < self.created {
            return;
        }
        let is_after_backup = self
            .last_run
            .as_ref()
            .is_none_or(|last| last.submitted < event.submitted);

        // An old key must not displace a recent one.
        if let Some(key) = &event.deployment.idempotency_key
            && (is_after_backup || self.keyed_runs.len() < kept_keys)
        {
            self.add_key(Digest::of(key.as_bytes()), &event.run, kept_keys);
        }
        if let Some(object) = event.object() {
            self.mark_objects_handled(&BTreeSet::from([object]));
        }

        // A retried upstream run triggers again under its old id, so an old run proves nothing.
        let is_triggered = event.deployment.ticket.is_some() && event.deployment.backfill.is_none();
        if is_triggered && is_after_backup {
            match event.partition {
                Some(partition) => self.mark_partition_handled(partition, event),
                None => self.mark_successes_handled(&event.deployment.upstream_runs),
            }
        }
    }

    /// Adopts the keys and objects that a later state of this pipeline remembers. This also covers
    /// runs that have left the history. The events in `repeated` stay unhandled.
    pub(crate) fn adopt_handled(
        &mut self,
        later: &DeployedPipeline,
        repeated: &[HandledEvent],
        kept_keys: usize,
    ) {
        for (key, run) in &later.keyed_runs {
            if repeated.iter().all(|event| event.run != *run) {
                self.add_key(*key, run, kept_keys);
            }
        }

        // With partitions, a seen object may still wait for other conditions.
        let Some(later_watch) = &later.objects else {
            return;
        };
        if self.settings.partition.is_some() || !self.watches_same_objects(later) {
            return;
        }
        let due = later.due.iter().filter_map(|due| due.met.object.id());
        let open: BTreeSet<ObjectId> = due
            .chain(repeated.iter().filter_map(HandledEvent::object))
            .collect();
        self.mark_objects_handled(&(&later_watch.seen - &open));
        if let Some(watch) = &mut self.objects {
            // The later state has no ids for the objects before its `since`.
            let oldest_open = open.first().map_or(later_watch.since, |id| id.modified());
            watch.forget_before(later_watch.since.min(oldest_open));
        }
    }

    fn mark_objects_handled(&mut self, objects: &BTreeSet<ObjectId>) {
        if let Some(watch) = &mut self.objects {
            watch.seen.extend(objects);
        }
        self.skip_due(|due| due.met.object.id().is_some_and(|id| objects.contains(&id)));
    }

    fn mark_successes_handled(&mut self, upstream_runs: &[String]) {
        let is_handled = |run: &RunId| upstream_runs.contains(&run.to_string());
        self.successes.retain(|_, run| !is_handled(run));
        self.skip_due(|due| {
            due.trigger == TriggerKind::Success && due.met.successes.values().all(is_handled)
        });
    }

    fn mark_partition_handled(&mut self, partition: PartitionNo, event: &HandledEvent) {
        // Under another period, the number of the partition means another time.
        let version = self.versions.get(&event.deployment.version);
        if version.is_none_or(|version| version.period != self.settings.period()) {
            return;
        }
        let row = self.partitions.entry(partition).or_default();
        row.is_triggered = true;
        row.met = Default::default();
        row.latest = Some(PipelineRun {
            id: event.run.clone(),
            status: event.status,
            version: event.deployment.version,
            submitted: event.submitted,
            is_early: false,
        });
        self.skip_due(|due| due.partition == Some(partition) && due.backfill.is_none());
    }

    fn add_key(&mut self, key: Digest, run: &RunId, kept_keys: usize) {
        if self.keyed_runs.iter().any(|(known, _)| *known == key) {
            return;
        }
        self.keyed_runs.push_back((key, run.clone()));
        if self.keyed_runs.len() > kept_keys {
            self.keyed_runs.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deployment::{ObjectWatch, TriggerEvent};

    fn object(name: &str) -> ObjectId {
        ObjectId::new(name, "", WallTime(0))
    }

    fn with_due_objects(names: &[&str]) -> DeployedPipeline {
        let watch = ObjectWatch::starting_at(WallTime(0));
        let mut pipeline = DeployedPipeline {
            objects: Some(watch.with_existing(names.iter().copied().map(object))),
            ..DeployedPipeline::default()
        };
        for name in names {
            let event = TriggerEvent::Object {
                url: (*name).to_owned(),
                id: object(name),
            };
            pipeline.on_event(event, None, &mut 0);
        }
        pipeline
    }

    /// A run whose id, key, object and upstream run all have this name.
    fn event(name: &str) -> HandledEvent {
        HandledEvent {
            run: RunId::new(name),
            status: RunStatus::Succeeded,
            submitted: WallTime(1),
            deployment: RunDeployment {
                idempotency_key: Some(name.to_owned()),
                object_id: Some(object(name).to_string()),
                upstream_runs: vec![name.to_owned()],
                ticket: Some(1),
                ..RunDeployment::default()
            },
            partition: None,
        }
    }

    #[test]
    fn a_finished_run_consumes_its_own_events_only() {
        let mut pipeline = with_due_objects(&["a", "b"]);
        let success = TriggerEvent::Success {
            upstream: "up".to_owned(),
            run: RunId::new("c"),
        };
        pipeline.on_event(success, None, &mut 0);
        pipeline.mark_handled(&event("a"), 9);
        pipeline.mark_handled(&event("c"), 9);

        let due = Vec::from_iter(pipeline.due.iter().map(|due| due.met.object.url()));
        assert_eq!(due, [Some("b")]);
        assert_eq!(pipeline.run_with_key("c"), Some(&RunId::new("c")));
        assert!(!pipeline.objects.unwrap().is_new(object("c")));
    }

    #[test]
    fn events_without_a_result_in_a_later_state_stay_new() {
        let mut later = with_due_objects(&["due"]);
        later.mark_handled(&event("done"), 9);
        later.mark_handled(&event("lost"), 9);
        let mut pipeline = with_due_objects(&[]);
        pipeline.adopt_handled(&later, &[event("lost")], 9);

        assert!(pipeline.run_with_key("done").is_some());
        assert!(pipeline.run_with_key("lost").is_none());
        let watch = pipeline.objects.unwrap();
        let is_new = ["due", "done", "lost"].map(|name| watch.is_new(object(name)));
        assert_eq!(is_new, [true, false, true]);
    }
}
