//! Keeps a restored pipeline from handling again the events that the old cluster has handled, and
//! from forgetting the builds that it has made.
//!
//! Two things can be newer than a backup: the finished runs in the history, which record what
//! started them, and a later backup. All of this happens before the restored state is replicated.

use dagmar_run_log::{RunRecord, RunStatus};
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{Partition, RunContext, RunDeployment};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::partition::PartitionId;
use dagmar_types::time::WallTime;

use super::build::{Build, Moment};
use super::due_runs::{DueEvent, DueRun};
use super::object_watch::ObjectId;
use super::pipeline::DeployedPipeline;

/// One generation of a run of a deployed pipeline, with the event that started the run.
#[derive(Clone, Debug)]
pub struct HandledEvent {
    pub(crate) run: RunId,
    pub(crate) generation: u32,
    pub submitted: WallTime,
    pub(crate) deployment: RunDeployment,
    pub(crate) partition: Option<Partition>,
    /// None if it does not count.
    pub(crate) build: Option<Build>,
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
            generation: record.generation,
            submitted: record.submitted_at,
            deployment: deployment.clone()?,
            partition: partition.clone(),
            build: Build::from_record(record),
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
        self.adopt_finished_build(event);
        if let (Some(build), Some(partition)) = (&event.deployment.build, &event.partition)
            && !build.overwritten_periods.is_empty()
            && self.has_period_of(event)
        {
            self.mark_overwritten(&partition.range(), &event.run, build);
        }
        // An event starts only the first generation of a run. Later ones are retries.
        if event.generation > 0 {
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
            self.mark_objects_handled(&SortedSet::from([object]));
        }

        // A retried upstream run triggers again under its old id, so an old run proves nothing.
        if event.deployment.ticket.is_some() && is_after_backup {
            self.mark_successes_handled(&event.deployment.upstream_runs);
        }
    }

    /// Records a build from the history. It has the stamps that the old cluster gave it, so it is
    /// stale, and makes others stale, exactly as it did there.
    fn adopt_finished_build(&mut self, event: &HandledEvent) {
        let Some(build) = event.build.as_ref().filter(|build| build.ended.is_some()) else {
            return;
        };
        let deployment = &event.deployment;
        let Some(recorded) = &deployment.build else {
            return;
        };
        if !self.has_period_of(event) {
            return;
        }
        let Some(partition) = &event.partition else {
            if self.may_adopt(None, build) {
                self.record_build(None, build.clone());
            }
            return;
        };

        for (partition, own) in build.split(&partition.range(), recorded) {
            if !self.may_adopt(Some(&partition), build) {
                continue;
            }
            self.record_build(Some(&partition), own);

            // The next poll finds the objects that this build has read. They must not make it stale.
            let Some(url) = &deployment.object else {
                continue;
            };
            for id in recorded
                .object_ids
                .iter()
                .filter_map(|id| ObjectId::parse(id))
            {
                if !self.partitions.latest_objects(&partition).contains(&id) {
                    self.add_object(&partition, id, url, build.started);
                }
            }
        }
    }

    /// False if the old cluster was reset to another period or time zone after the backup.
    fn has_period_of(&self, event: &HandledEvent) -> bool {
        match (self.settings.calendar(), &event.partition) {
            (Ok(Some(calendar)), Some(partition)) => {
                calendar.partition(&partition.range()).as_ref() == Some(partition)
            }
            (Ok(None), None) => true,
            _ => false,
        }
    }

    fn may_adopt(&self, partition: Option<&PartitionId>, build: &Build) -> bool {
        // A build that is still running here will be the last to write the data of its partition.
        let own = partition.and_then(|partition| self.partitions.build(partition));
        let is_running = own.is_some_and(|own| own.ended.is_none());
        let is_replaced =
            partition.is_some_and(|partition| self.adoptions.has_replaced(partition, build));
        build.started.stamp >= self.reset && !is_running && !is_replaced
    }

    /// Adopts the builds in a later state of this pipeline. This also covers runs that have left
    /// the history, and those that were lost with the old cluster.
    pub(crate) fn adopt_builds(&mut self, later: &DeployedPipeline) {
        if later.created != self.created || later.reset != self.reset {
            return;
        }
        if later.adoptions.changed > self.adoptions.changed {
            self.set_adoptions(later.adoptions.clone());
        }
        self.first_success = later.first_success.or(self.first_success);
        for build in later.last_success.iter().chain(&later.last_build) {
            self.record_build(None, build.clone());
        }
        for (partition, row) in later.partitions.iter() {
            if let Some(build) = &row.build
                && self.may_adopt(Some(&partition), build)
            {
                self.adopt_later_build(&partition, build.clone());
            }
        }
    }

    fn adopt_later_build(&mut self, partition: &PartitionId, mut build: Build) {
        if build.ended.is_none() {
            // Either the history has told how it ended, or it was a first build, which starts anew.
            let own = self.partitions.build(partition);
            if !self.is_built(partition)
                || own.is_some_and(|own| own.started.stamp >= build.started.stamp)
            {
                return;
            }
            // A lost rebuild may have overwritten a part of the data, so that is no longer done.
            build.status = RunStatus::Cancelled;
            build.ended = Some(Moment {
                stamp: self.changed,
                time: build.started.time,
            });
        }
        self.record_build(Some(partition), build);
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

        // With partitions, objects stay new, so that the next poll enters them in their rows.
        let Some(later_watch) = &later.objects else {
            return;
        };
        if self.settings.partition.is_some() || !self.watches_same_objects(later) {
            return;
        }
        let due = later.due.iter().filter_map(DueRun::object_id);
        let open: SortedSet<ObjectId> = due
            .chain(repeated.iter().filter_map(HandledEvent::object))
            .collect();
        let handled = later_watch.seen.difference(&open).copied().collect();
        self.mark_objects_handled(&handled);
        if let Some(watch) = &mut self.objects {
            // The later state has no ids for the objects before its `since`.
            let oldest_open = open.first().map_or(later_watch.since, |id| id.modified());
            watch.forget_before(later_watch.since.min(oldest_open));
        }
    }

    fn mark_objects_handled(&mut self, objects: &SortedSet<ObjectId>) {
        if let Some(watch) = &mut self.objects {
            watch.seen.extend(objects);
        }
        self.due
            .retain(|due| due.object_id().is_none_or(|id| !objects.contains(&id)));
    }

    fn mark_successes_handled(&mut self, upstream_runs: &[String]) {
        let is_handled = |run: &RunId| upstream_runs.contains(&run.to_string());
        self.successes.retain(|_, run| !is_handled(run));
        self.due.retain(|due| match &due.event {
            DueEvent::Successes(runs) => !runs.iter().all(is_handled),
            DueEvent::Time(_) | DueEvent::Object { .. } => true,
        });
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
    use crate::deployment::ObjectWatch;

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
            let event = DueEvent::Object {
                url: (*name).to_owned(),
                id: object(name),
            };
            pipeline.on_event(event, &mut 0);
        }
        pipeline
    }

    /// A run whose id, key, object and upstream run all have this name.
    fn event(name: &str) -> HandledEvent {
        HandledEvent {
            run: RunId::new(name),
            generation: 0,
            submitted: WallTime(1),
            deployment: RunDeployment {
                idempotency_key: Some(name.to_owned()),
                object_id: Some(object(name).to_string()),
                upstream_runs: vec![name.to_owned()],
                ticket: Some(1),
                ..RunDeployment::default()
            },
            partition: None,
            build: None,
        }
    }

    #[test]
    fn a_finished_run_consumes_its_own_events_only() {
        let mut pipeline = with_due_objects(&["a", "b"]);
        pipeline.on_event(DueEvent::Successes(vec![RunId::new("c")]), &mut 0);
        pipeline.mark_handled(&event("a"), 9);
        pipeline.mark_handled(&event("c"), 9);

        let due = Vec::from_iter(pipeline.due.iter().map(DueRun::object_id));
        assert_eq!(due, [Some(object("b"))]);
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
