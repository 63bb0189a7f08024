//! All deployed pipelines, with the indexes that keep idle ones from costing anything.
//!
//! The table also enforces the namespace's limit on *due runs*, which have been triggered but not
//! yet submitted. `Deployments::change` keeps the indexes in step with each modification.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_common::graph::ObjectTrigger;
use dagmar_common::ids::Digest;
use dagmar_common::namespace::Namespace;
use dagmar_common::time::WallTime;

use super::DeployedPipeline;
use crate::ruleset::Ruleset;

/// The blobs from which the runs of deployed pipelines start, in each namespace.
pub type Templates = BTreeMap<Namespace, BTreeSet<Digest>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deployments {
    pub(crate) rows: DeploymentRows,
    index: DeploymentIndex,
}

/// The part of the table that snapshots store. Each pipeline is in an `Arc`, so that
/// [`Deployments::freeze`] need not copy it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DeploymentRows {
    pub pipelines: BTreeMap<Arc<str>, Arc<DeployedPipeline>>,
    pub last_ticket: u64,
    pub last_backfill: u64,
    /// Pipelines that have changed since their runs were last admitted.
    pub unsettled: BTreeSet<Arc<str>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DeploymentIndex {
    /// The schedules that are not paused.
    by_next_time: BTreeSet<(WallTime, Arc<str>)>,
    /// Pipelines with due runs or unassigned successes.
    with_work: BTreeSet<Arc<str>>,
    /// Pipelines with `on.objects` that are not paused.
    watching: BTreeSet<Arc<str>>,
    /// Pairs of an upstream pipeline, which need not be deployed, and one that it triggers.
    edges: BTreeSet<(Arc<str>, Arc<str>)>,
    /// Pipelines with active or queued runs.
    with_runs: BTreeSet<Arc<str>>,
    /// The sum of [`DeployedPipeline::due_count`].
    due: usize,
    queued: usize,
}

impl DeploymentIndex {
    fn add(&mut self, name: &Arc<str>, pipeline: &DeployedPipeline) {
        if let Some(time) = pipeline.next_time
            && pipeline.paused_by.is_none()
        {
            self.by_next_time.insert((time, name.clone()));
        }
        if !pipeline.due.is_empty() || !pipeline.unassigned.is_empty() {
            self.with_work.insert(name.clone());
        }
        if pipeline.objects.is_some() && pipeline.paused_by.is_none() {
            self.watching.insert(name.clone());
        }
        if pipeline.run_count() > 0 {
            self.with_runs.insert(name.clone());
        }

        self.due += pipeline.due_count();
        self.queued += pipeline.queued.len();
        let upstream = pipeline.settings.triggers.success.iter();
        self.edges
            .extend(upstream.map(|upstream| (upstream.as_str().into(), name.clone())));
    }

    fn remove(&mut self, name: &Arc<str>, pipeline: &DeployedPipeline) {
        if let Some(time) = pipeline.next_time {
            self.by_next_time.remove(&(time, name.clone()));
        }
        self.with_work.remove(name);
        self.watching.remove(name);
        self.with_runs.remove(name);
        self.due -= pipeline.due_count();
        self.queued -= pipeline.queued.len();
        for upstream in &pipeline.settings.triggers.success {
            self.edges.remove(&(upstream.as_str().into(), name.clone()));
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

    /// The templates of all kept versions.
    pub fn templates(&self) -> BTreeSet<Digest> {
        let versions = self
            .iter()
            .flat_map(|(_, pipeline)| pipeline.versions.values());
        versions.map(|version| version.template).collect()
    }

    /// The pipelines that have `upstream` under `on.success`.
    pub fn downstream<'a>(&'a self, upstream: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        let edges = self
            .index
            .edges
            .range((Arc::from(upstream), Arc::from(""))..);
        edges
            .take_while(move |(from, _)| **from == *upstream)
            .map(|(_, to)| to)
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

    /// The runs that wait for a slot in their pipelines.
    pub(crate) fn queued_runs(&self) -> usize {
        self.index.queued
    }

    /// How many more runs schedules, objects and backfills may make due. They may fill only half of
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
            .downstream(name)
            .all(|other| !self.has_trigger_backlog(other));
        let downstream_count = self.downstream(name).count();
        if downstream_count == 0 || (has_caught_up && self.run_count(name) == 0) {
            return true;
        }
        self.has_room_for(downstream_count - usize::from(is_due), ruleset)
    }

    /// Whether a new version of `name` may have these upstream pipelines. Each run in progress of a
    /// newly added one can make a run of `name` due.
    pub(crate) fn has_room_for_triggers(
        &self,
        name: &str,
        upstream: &[String],
        ruleset: &Ruleset,
    ) -> bool {
        let known = self
            .get(name)
            .map_or(&[][..], |pipeline| &pipeline.settings.triggers.success);
        let added = upstream.iter().filter(|other| !known.contains(other));
        let successes = added.map(|other| self.run_count(other)).sum();
        successes == 0 || self.has_room_for(successes, ruleset)
    }

    /// Whether more due runs fit beside those that exist, and those that runs in progress may trigger.
    pub(crate) fn has_room_for(&self, added: usize, ruleset: &Ruleset) -> bool {
        let expected: usize = self
            .index
            .with_runs
            .iter()
            .map(|name| self.run_count(name) * self.downstream(name).count())
            .sum();
        self.index.due + expected + added <= ruleset.due_runs as usize
    }

    fn run_count(&self, name: &str) -> usize {
        self.get(name).map_or(0, |pipeline| pipeline.run_count())
    }

    /// Whether events under a pipeline's `on` still wait for their runs. Backfills do not count.
    fn has_trigger_backlog(&self, name: &str) -> bool {
        self.get(name).is_some_and(|pipeline| {
            !pipeline.unassigned.is_empty() || pipeline.due.iter().any(|due| due.backfill.is_none())
        })
    }

    /// Lets `change` modify a pipeline and the counter of tickets. None if there is no such pipeline.
    pub(crate) fn change<T>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut DeployedPipeline, &mut u64) -> T,
    ) -> Option<T> {
        let name = self.rows.pipelines.get_key_value(name)?.0.clone();
        let pipeline = Arc::make_mut(self.rows.pipelines.get_mut(&name)?);
        self.index.remove(&name, pipeline);
        let result = change(pipeline, &mut self.rows.last_ticket);
        self.index.add(&name, pipeline);
        self.rows.unsettled.insert(name);
        Some(result)
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Arc<DeployedPipeline>> {
        let (name, pipeline) = self.rows.pipelines.remove_entry(name)?;
        self.index.remove(&name, &pipeline);
        Some(pipeline)
    }

    /// The cycle that a new version of `name` would close with these upstream pipelines and
    /// children, such as `[name, a, b, name]`. A pipeline starts its children, and the pipelines
    /// that its success triggers. This searches along both kinds of edge for a way back to `name`.
    pub(crate) fn find_cycle(
        &self,
        name: &str,
        upstream: &[String],
        children: &[String],
    ) -> Option<Vec<String>> {
        // Each pipeline that was reached, with the one that starts it.
        let mut started_by: BTreeMap<&str, &str> = BTreeMap::new();
        let mut open = vec![name];
        while let Some(from) = open.pop() {
            // For `name` itself, use the edges of the new version instead of the stored ones.
            let stored = self
                .get(from)
                .map_or(&[][..], |pipeline| &pipeline.children);
            let children = if from == name { children } else { stored };
            let triggered = self
                .downstream(from)
                .map(|to| &**to)
                .filter(|to| *to != name);
            let closing = upstream.iter().any(|other| other == from).then_some(name);
            let started = children
                .iter()
                .map(String::as_str)
                .chain(triggered)
                .chain(closing);
            for to in started {
                if to == name {
                    return Some(trace_cycle(name, from, &started_by));
                }
                if !started_by.contains_key(to) {
                    started_by.insert(to, from);
                    open.push(to);
                }
            }
        }
        None
    }

    pub(crate) fn from_rows(rows: DeploymentRows) -> Self {
        let mut index = DeploymentIndex::default();
        for (name, pipeline) in rows.pipelines.iter() {
            index.add(name, pipeline);
        }
        Deployments { rows, index }
    }

    #[cfg(any(test, debug_assertions))]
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

/// The cycle `[first, …, last, first]`. `started_by` leads back from `last` to `first`, for which it
/// has no entry.
fn trace_cycle(first: &str, last: &str, started_by: &BTreeMap<&str, &str>) -> Vec<String> {
    let mut cycle = vec![first.to_owned()];
    let mut current = Some(last);
    while let Some(name) = current {
        cycle.push(name.to_owned());
        current = started_by.get(name).copied();
    }
    cycle.reverse();
    cycle
}
