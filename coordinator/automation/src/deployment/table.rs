//! All deployed pipelines, with the indexes that keep idle ones from costing anything.
//!
//! The table also enforces the namespace's limit on runs that have been triggered but not yet
//! submitted. `Deployments::change` keeps the indexes in step with each modification.

use std::ops::Bound;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{ObjectTrigger, PipelineSettings};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::backfill::Backfills;
use super::build::Stamp;
use super::pipeline::{DeployedPipeline, is_triggered_by, upstream_pipelines};
use super::release::Releases;

/// The blobs from which the runs of deployed pipelines start, in each namespace.
pub type Templates = SortedMap<Namespace, SortedSet<Digest>>;

pub type PipelinesByName = SortedMap<Arc<str>, Arc<DeployedPipeline>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deployments {
    pub(crate) rows: DeploymentRows,
    index: DeploymentIndex,
}

/// The part of the table that snapshots store. Each pipeline is in an `Arc`, so that
/// [`Deployments::freeze`] need not copy it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DeploymentRows {
    pub(crate) pipelines: PipelinesByName,
    /// The latest change to any pipeline.
    pub(crate) stamp: Stamp,
    /// When a pipeline was last removed.
    last_removal: Stamp,
    pub(crate) last_ticket: u64,
    pub(crate) backfills: Backfills,
    pub(crate) releases: Releases,
    /// Pipelines that have changed since their runs were last admitted.
    pub(crate) unsettled: SortedSet<Arc<str>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DeploymentIndex {
    /// The schedules that are not paused.
    by_next_time: SortedSet<(WallTime, Arc<str>)>,
    by_change: SortedSet<(Stamp, Arc<str>)>,
    /// Pipelines with due runs.
    with_work: SortedSet<Arc<str>>,
    /// Pipelines with `on.objects` that the leader polls.
    watching: SortedSet<Arc<str>>,
    /// Pairs of an upstream pipeline, which need not be deployed, and another that depends on it.
    edges: SortedSet<(Arc<str>, Arc<str>)>,
    /// Pairs of a pipeline, and one with a partition that was built from it.
    built_from: SortedSet<(Arc<str>, Arc<str>)>,
    /// Pipelines with active or queued runs.
    with_runs: SortedSet<Arc<str>>,
    /// The number of due runs.
    due: usize,
    queued: usize,
    partition_rows: usize,
    footprint: u64,
}

impl DeploymentIndex {
    fn add(&mut self, name: &Arc<str>, pipeline: &DeployedPipeline) {
        if let Some(time) = pipeline.next_time
            && pipeline.paused_by.is_none()
        {
            self.by_next_time.insert((time, name.clone()));
        }
        self.by_change.insert((pipeline.changed, name.clone()));
        if !pipeline.due.is_empty() {
            self.with_work.insert(name.clone());
        }
        if pipeline.is_polled() {
            self.watching.insert(name.clone());
        }
        if pipeline.run_count() > 0 {
            self.with_runs.insert(name.clone());
        }

        self.due += pipeline.due.len();
        self.queued += pipeline.queued.len();
        self.partition_rows += pipeline.partitions.len() + pipeline.adoptions.partition_count();
        self.footprint += pipeline.footprint();
        for source in &pipeline.built_from {
            self.built_from.insert((source.clone(), name.clone()));
        }
        for upstream in upstream_pipelines(&pipeline.settings) {
            if *upstream != **name {
                self.edges.insert((upstream.into(), name.clone()));
            }
        }
    }

    fn remove(&mut self, name: &Arc<str>, pipeline: &DeployedPipeline) {
        if let Some(time) = pipeline.next_time {
            self.by_next_time.remove(&(time, name.clone()));
        }
        self.by_change.remove(&(pipeline.changed, name.clone()));
        self.with_work.remove(name);
        self.watching.remove(name);
        self.with_runs.remove(name);
        self.due -= pipeline.due.len();
        self.queued -= pipeline.queued.len();
        self.partition_rows -= pipeline.partitions.len() + pipeline.adoptions.partition_count();
        self.footprint -= pipeline.footprint();
        for source in &pipeline.built_from {
            self.built_from.remove(&(source.clone(), name.clone()));
        }
        for upstream in upstream_pipelines(&pipeline.settings) {
            self.edges.remove(&(upstream.into(), name.clone()));
        }
    }
}

impl Deployments {
    pub fn get(&self, name: &str) -> Option<&Arc<DeployedPipeline>> {
        self.rows.pipelines.get(name)
    }

    /// The pipelines whose names come after `name`, in order.
    pub fn after(&self, name: &str) -> impl Iterator<Item = (&Arc<str>, &Arc<DeployedPipeline>)> {
        self.rows
            .pipelines
            .range::<str, _>((Bound::Excluded(name), Bound::Unbounded))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<DeployedPipeline>)> {
        self.rows.pipelines.iter()
    }

    /// The latest change to any pipeline.
    pub fn stamp(&self) -> Stamp {
        self.rows.stamp
    }

    /// Takes a stamp that is later than all others.
    pub(crate) fn next_stamp(&mut self) -> Stamp {
        self.rows.stamp.0 += 1;
        self.rows.stamp
    }

    /// When a pipeline was last removed.
    pub fn last_removal(&self) -> Stamp {
        self.rows.last_removal
    }

    /// The pipelines that have changed after `stamp`.
    pub fn changed_since(
        &self,
        stamp: Stamp,
    ) -> impl Iterator<Item = (&Arc<str>, &Arc<DeployedPipeline>)> {
        let newest_first = self.index.by_change.iter().rev();
        newest_first
            .take_while(move |(changed, _)| *changed > stamp)
            .filter_map(|(_, name)| self.rows.pipelines.get_key_value(name))
    }

    pub fn pipeline_count(&self) -> usize {
        self.rows.pipelines.len()
    }

    pub fn backfills(&self) -> &Backfills {
        &self.rows.backfills
    }

    /// The templates of all kept versions.
    pub fn templates(&self) -> SortedSet<Digest> {
        let versions = self
            .iter()
            .flat_map(|(_, pipeline)| pipeline.versions.values());
        versions.map(|version| version.template).collect()
    }

    /// The other pipelines that depend on `upstream`.
    pub fn downstream<'a>(&'a self, upstream: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        let edges = self
            .index
            .edges
            .range((Arc::from(upstream), Arc::from(""))..);
        edges
            .take_while(move |(from, _)| **from == *upstream)
            .map(|(_, to)| to)
    }

    /// The pipelines with a partition that was built from `source`, even if they no longer use it.
    pub(super) fn built_from<'a>(
        &'a self,
        source: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<DeployedPipeline>)> {
        self.index
            .built_from
            .range((Arc::from(source), Arc::from(""))..)
            .take_while(move |(from, _)| **from == *source)
            .filter_map(|(_, name)| self.rows.pipelines.get_key_value(name))
    }

    /// The pipelines in which a success of `upstream` can make a run due.
    pub fn triggered_by<'a>(&'a self, upstream: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        self.downstream(upstream)
            .filter(move |name| self.triggers(upstream, name))
    }

    /// The pipelines that the leader polls for new objects.
    pub fn object_triggers(&self) -> Vec<(Arc<str>, ObjectTrigger)> {
        let trigger = |name: &Arc<str>| {
            Some((
                name.clone(),
                self.get(name)?.settings.triggers.objects.clone()?,
            ))
        };
        self.index.watching.iter().filter_map(trigger).collect()
    }

    pub(super) fn scheduled_until(&self, now: WallTime) -> impl Iterator<Item = &Arc<str>> {
        let due = self
            .index
            .by_next_time
            .iter()
            .take_while(move |(time, _)| *time <= now);
        due.map(|(_, name)| name)
    }

    pub(super) fn with_work(&self) -> impl Iterator<Item = &Arc<str>> {
        self.index.with_work.iter()
    }

    /// The pipelines with active or queued runs.
    pub(super) fn with_runs(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<DeployedPipeline>)> {
        let names = self.index.with_runs.iter();
        names.filter_map(|name| self.rows.pipelines.get_key_value(name))
    }

    /// The runs that wait for the `max_runs` of their pipelines.
    pub(crate) fn queued_runs(&self) -> usize {
        self.index.queued
    }

    /// How many partitions of all pipelines have a record, or are adopted.
    pub(crate) fn partition_rows(&self) -> usize {
        self.index.partition_rows
    }

    pub(crate) fn footprint(&self) -> u64 {
        self.index.footprint
    }

    /// How many more runs schedules and objects may make due. They may fill only half of
    /// the limit, because their events can be picked up later. The other half is kept for upstream
    /// successes, which must be recorded when they happen.
    pub(crate) fn shared_room(&self, ruleset: &Ruleset) -> usize {
        (ruleset.due_runs as usize / 2).saturating_sub(self.index.due)
    }

    /// The scheduled times or objects that a pipeline accepts now. It can always have one due run, so
    /// the backlog of one pipeline does not stop the others.
    pub(crate) fn trigger_room(&self, name: &str, ruleset: &Ruleset) -> usize {
        let room = self.shared_room(ruleset);
        if self.has_trigger_backlog(name) {
            room
        } else {
            room.max(1)
        }
    }

    /// Whether one more run of `name` may start, given that its success can make a run due in each
    /// pipeline downstream. If the run itself `is_due`, starting it frees one place.
    ///
    /// Even at the limit, a pipeline may have a single run once those downstream have no backlog.
    /// Triggers have no cycles, so every backlog drains unless a pipeline is paused.
    pub(crate) fn has_room_for_success(&self, name: &str, is_due: bool, ruleset: &Ruleset) -> bool {
        let has_caught_up = self
            .triggered_by(name)
            .all(|other| !self.has_trigger_backlog(other));
        let downstream_count = self.triggered_by(name).count();
        if downstream_count == 0 || (has_caught_up && self.run_count(name) == 0) {
            return true;
        }
        self.has_room_for(downstream_count - usize::from(is_due), ruleset)
    }

    /// How many more runs of `name` may become due under new settings: one for each run in progress
    /// of a pipeline that does not trigger it yet.
    pub(crate) fn added_successes(&self, name: &str, settings: &PipelineSettings) -> usize {
        let upstream: SortedSet<&str> = settings
            .dependencies()
            .map(|dependency| dependency.pipeline.as_str())
            .collect();
        upstream
            .into_iter()
            .filter(|other| is_triggered_by(settings, other) && !self.triggers(other, name))
            .map(|other| self.run_count(other))
            .sum()
    }

    /// A withdrawn pipeline collects no due runs, because its backlog would never drain.
    fn triggers(&self, upstream: &str, name: &str) -> bool {
        self.get(name).is_some_and(|pipeline| {
            !pipeline.rollout.is_withdrawn() && is_triggered_by(&pipeline.settings, upstream)
        })
    }

    /// Whether more due runs fit beside those that exist, and those that runs in progress may trigger.
    pub(crate) fn has_room_for(&self, added: usize, ruleset: &Ruleset) -> bool {
        let expected: usize = self
            .index
            .with_runs
            .iter()
            .map(|name| self.run_count(name) * self.triggered_by(name).count())
            .sum();
        self.index.due + expected + added <= ruleset.due_runs as usize
    }

    fn run_count(&self, name: &str) -> usize {
        self.get(name).map_or(0, |pipeline| pipeline.run_count())
    }

    /// Whether events under a pipeline's `on` still wait for their runs.
    fn has_trigger_backlog(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|pipeline| !pipeline.due.is_empty())
    }

    /// Lets `change` modify a pipeline and the counter of due runs. None if there is no such
    /// pipeline. The stamp of the change is already in `DeployedPipeline::changed` when `change` is
    /// called.
    pub(crate) fn change<T>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut DeployedPipeline, &mut u64) -> T,
    ) -> Option<T> {
        let name = self.rows.pipelines.get_key_value(name)?.0.clone();
        let stamp = self.next_stamp();
        let pipeline = Arc::make_mut(self.rows.pipelines.get_mut(&name)?);
        self.index.remove(&name, pipeline);
        pipeline.changed = stamp;
        let result = change(pipeline, &mut self.rows.last_ticket);
        self.index.add(&name, pipeline);
        self.rows.unsettled.insert(name);
        Some(result)
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Arc<DeployedPipeline>> {
        let (name, pipeline) = self.rows.pipelines.remove_entry(name)?;
        self.index.remove(&name, &pipeline);
        self.rows.releases.forget_pipeline(&name);
        self.rows.last_removal = self.next_stamp();
        Some(pipeline)
    }

    pub(crate) fn from_rows(rows: DeploymentRows) -> Self {
        let mut index = DeploymentIndex::default();
        for (name, pipeline) in rows.pipelines.iter() {
            index.add(name, pipeline);
        }
        Deployments { rows, index }
    }

    pub(crate) fn is_index_consistent(&self) -> bool {
        self.index == Deployments::from_rows(self.rows.clone()).index
    }

    /// A copy without the indexes, for a snapshot.
    pub(crate) fn freeze(&self) -> Self {
        Deployments {
            rows: self.rows.clone(),
            index: DeploymentIndex::default(),
        }
    }
}
