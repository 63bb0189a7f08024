//! Checks whether new versions of pipelines fit each other, and the pipelines that stay.
//!
//! The checks see only the result of the whole change. So a release can do what no single deploy
//! could, such as reverse a dependency. The leader runs them for a dry run, and `apply` repeats them.

use std::sync::Arc;

use dagmar_state_types::reply::PipelineRefusal;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::partition::{Dependency, PartitionKey, Partitioning};

use super::change::{Activation, NewVersion, ReleaseAction, ReleaseChange};
use super::pipeline::DeployedPipeline;
use super::release::{Membership, Releases, RolloutState};
use super::size_limits::check_size;
use super::table::Deployments;

impl DeployedPipeline {
    pub fn rollout_state(&self) -> RolloutState {
        RolloutState {
            version: self.current,
            membership: self.rollout.membership,
        }
    }

    /// The number that the next deployed version gets. A rollback frees none.
    pub fn next_version(&self) -> u32 {
        self.versions.keys().next_back().map_or(1, |last| last + 1)
    }
}

impl Deployments {
    pub fn releases(&self) -> &Releases {
        &self.rows.releases
    }

    /// Checks whether a version can become current by itself.
    pub fn check_activation(&self, name: &str, new: &Activation) -> Result<(), PipelineRefusal> {
        let mut proposed = ProposedPipelines::new(self, SortedMap::from([(name, new)]));
        proposed.memberships.insert(name, Membership::Independent);
        proposed.check()
    }

    /// Checks whether a release can be deployed or rolled back.
    pub fn check_release(&self, change: &ReleaseChange) -> Result<(), PipelineRefusal> {
        if !self.is_as_seen_by(change) {
            return Err(PipelineRefusal::ConcurrentChange);
        }
        let mut proposed = ProposedPipelines::new(self, change.activations());
        for (name, update) in &change.updates {
            proposed.memberships.insert(name, update.membership);
        }
        proposed.check()?;
        match change.action {
            ReleaseAction::Deploy(_) => proposed.check_completeness(),
            // What was active before may have been incomplete, and must still be able to return.
            ReleaseAction::RollBack { .. } => Ok(()),
        }
    }

    /// Returns false if another deploy or rollback has happened since `change` was prepared.
    fn is_as_seen_by(&self, change: &ReleaseChange) -> bool {
        let releases = self.releases();
        if let ReleaseAction::RollBack { number } = change.action
            && releases.in_effect().all(|release| release.number != number)
        {
            return false;
        }
        change.next_number == releases.next_number()
            && change.updates.iter().all(|(name, update)| {
                self.get(name).map(|pipeline| pipeline.rollout_state()) == update.before
            })
    }
}

/// The pipelines of a namespace as they would be with some new versions.
struct ProposedPipelines<'a> {
    deployed: &'a Deployments,
    new: SortedMap<&'a str, &'a Activation>,
    /// Has all pipelines of the change, with and without a new version.
    memberships: SortedMap<&'a str, Membership>,
    /// For each pipeline, those whose new versions depend on it.
    new_dependants: SortedMap<&'a str, SortedSet<&'a str>>,
}

/// A pipeline on the path of the search for a cycle.
struct Visit<'a> {
    name: &'a str,
    /// The pipelines that it starts, and that the search has yet to follow.
    remaining: Vec<&'a str>,
}

impl<'a> ProposedPipelines<'a> {
    fn new(deployed: &'a Deployments, new: SortedMap<&'a str, &'a Activation>) -> Self {
        let mut new_dependants: SortedMap<&str, SortedSet<&str>> = SortedMap::new();
        for (&name, &activation) in &new {
            for dependency in activation.settings.dependencies() {
                let dependants = new_dependants.entry(&dependency.pipeline).or_default();
                dependants.insert(name);
            }
        }
        ProposedPipelines {
            deployed,
            new,
            memberships: SortedMap::new(),
            new_dependants,
        }
    }

    fn check(&self) -> Result<(), PipelineRefusal> {
        let mut affected: SortedSet<&str> = self.memberships.keys().copied().collect();
        for (&name, activation) in &self.new {
            check_replacement(name, self.deployed.get(name).map(Arc::as_ref), activation)?;
            affected.extend(self.dependants(name));
        }
        if let Some(cycle) = self.find_cycle() {
            return Err(PipelineRefusal::Cycle(cycle));
        }
        // This includes withdrawn pipelines, because the leader still derives their status.
        for name in &affected {
            self.check_size(name)?;
        }
        // A withdrawn pipeline may need what a rollback takes away, but it does not run.
        affected.retain(|name| self.is_active(name));
        for name in affected {
            self.check_dependencies(name)?;
        }
        Ok(())
    }

    fn check_size(&self, name: &str) -> Result<(), PipelineRefusal> {
        let Some(settings) = self.settings(name) else {
            return Ok(());
        };
        let pipeline = name.to_owned();
        check_size(settings, |upstream| self.settings(upstream))
            .map_err(|size| PipelineRefusal::TooLarge { pipeline, size })
    }

    fn check_dependencies(&self, name: &str) -> Result<(), PipelineRefusal> {
        let Some(settings) = self.settings(name) else {
            return Ok(());
        };
        for dependency in settings.dependencies() {
            // An upstream pipeline that does not exist yet is checked when it is deployed.
            if let Some(upstream) = self.settings(&dependency.pipeline) {
                check_dependency(name, settings, dependency, upstream)?;
            }
        }
        Ok(())
    }

    /// Checks that every pipeline which the release waits for or starts will be there.
    fn check_completeness(&self) -> Result<(), PipelineRefusal> {
        for name in self.memberships.keys().filter(|name| self.is_active(name)) {
            let upstream = self
                .settings(name)
                .into_iter()
                .flat_map(PipelineSettings::dependencies)
                .map(|dependency| &dependency.pipeline);
            let mut needed = upstream.chain(self.children(name));
            if let Some(missing) = needed.find(|other| !self.is_active(other)) {
                return Err(PipelineRefusal::MissingDependency {
                    pipeline: (*name).to_owned(),
                    dependency: missing.clone(),
                });
            }
        }
        Ok(())
    }

    /// Finds pipelines that would start each other forever, such as `[a, b, a]`. The deployed ones
    /// have no cycle, so it is enough to search from the new versions.
    fn find_cycle(&self) -> Option<Vec<String>> {
        let mut entered = SortedSet::new();
        let mut finished = SortedSet::new();
        for &start in self.new.keys() {
            if !entered.insert(start) {
                continue;
            }
            // A chain of pipelines can be too long for recursion.
            let mut path = vec![self.visit(start)];
            while let Some(last) = path.last_mut() {
                let Some(next) = last.remaining.pop() else {
                    finished.insert(last.name);
                    path.pop();
                    continue;
                };
                if entered.insert(next) {
                    path.push(self.visit(next));
                } else if !finished.contains(next) {
                    let names = path.iter().map(|visit| visit.name);
                    let cycle = names.skip_while(|name| *name != next).chain([next]);
                    return Some(cycle.map(str::to_owned).collect());
                }
            }
        }
        None
    }

    /// A pipeline starts its children, and the pipelines that wait for its success.
    fn visit(&self, name: &'a str) -> Visit<'a> {
        let mut remaining = self.dependants(name);
        remaining.extend(self.children(name).iter().map(String::as_str));
        Visit { name, remaining }
    }

    /// The other pipelines that depend on this one.
    fn dependants(&self, name: &'a str) -> Vec<&'a str> {
        let unchanged = self
            .deployed
            .downstream(name)
            .map(|other| &**other)
            .filter(|other| !self.new.contains_key(other));
        let new = self.new_dependants.get(name).into_iter().flatten().copied();
        unchanged
            .chain(new)
            .filter(|other| *other != name)
            .collect()
    }

    /// Whether a pipeline would be deployed, and not withdrawn.
    fn is_active(&self, name: &str) -> bool {
        let membership = match self.memberships.get(name) {
            Some(membership) => Some(*membership),
            None => self.deployed.get(name).map(|old| old.rollout.membership),
        };
        membership.is_some_and(|membership| membership != Membership::Withdrawn)
    }

    fn settings(&self, name: &str) -> Option<&'a PipelineSettings> {
        match self.new.get(name).copied() {
            Some(activation) => Some(&activation.settings),
            None => Some(&self.deployed.get(name)?.settings),
        }
    }

    fn children(&self, name: &str) -> &'a [String] {
        match self.new.get(name).copied() {
            Some(activation) => &activation.children,
            None => self.deployed.get(name).map_or(&[][..], |old| &old.children),
        }
    }
}

/// Checks a new version against the one that it replaces.
fn check_replacement(
    name: &str,
    old: Option<&DeployedPipeline>,
    new: &Activation,
) -> Result<(), PipelineRefusal> {
    if old.map(|pipeline| pipeline.current) != new.replaces {
        return Err(PipelineRefusal::ConcurrentChange);
    }
    if let NewVersion::RolledBack { number } = new.version
        && old.is_none_or(|pipeline| !pipeline.versions.contains_key(&number))
    {
        return Err(PipelineRefusal::NoSuchVersion(number));
    }

    let Some(old) = old else {
        return Ok(());
    };
    let needs_reset = old.needs_reset(&new.settings);
    if needs_reset && !new.reset {
        return Err(PipelineRefusal::NeedsReset(name.to_owned()));
    }
    // Runs hold the numbers of their partitions, which would come to mean other times.
    let changes_numbering = needs_reset || old.settings.period() != new.settings.period();
    if changes_numbering && old.is_busy() {
        return Err(PipelineRefusal::ResetWhileBusy(name.to_owned()));
    }
    Ok(())
}

/// Refuses a dependency of the pipeline `name` that could never be satisfied.
fn check_dependency(
    name: &str,
    settings: &PipelineSettings,
    dependency: &Dependency,
    upstream: &PipelineSettings,
) -> Result<(), PipelineRefusal> {
    if dependency.pipeline == name && !dependency.mapping.is_in_past() {
        return Err(PipelineRefusal::Cycle(vec![name.to_owned(); 2]));
    }
    let has_ranges = upstream
        .partition
        .as_ref()
        .is_some_and(Partitioning::has_ranges);
    if has_ranges && (dependency.pipeline == name || settings.referenced.contains(dependency)) {
        return Err(PipelineRefusal::UpstreamWithRanges {
            pipeline: name.to_owned(),
            upstream: dependency.pipeline.clone(),
        });
    }
    if upstream.partition.is_none() && !dependency.mapping.is_default() {
        return Err(PipelineRefusal::UnpartitionedUpstream {
            pipeline: name.to_owned(),
            upstream: dependency.pipeline.clone(),
        });
    }

    if let Some(needed) = listed_keys(settings)
        && let Some(available) = listed_keys(upstream)
        && let Some(key) = needed.difference(&available).next()
    {
        return Err(PipelineRefusal::MissingKey {
            pipeline: name.to_owned(),
            upstream: dependency.pipeline.clone(),
            key: (*key).to_owned(),
        });
    }
    Ok(())
}

/// None unless the partitions have a dimension with keys.
fn listed_keys(settings: &PipelineSettings) -> Option<SortedSet<&str>> {
    let dimension = settings.partition.as_ref()?.dimension.as_ref()?;
    Some(dimension.keys.iter().map(PartitionKey::as_str).collect())
}
