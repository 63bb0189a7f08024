//! The graph of dependencies between live, archived and removed runs. `invalidation` finds in it what
//! an invalidation makes stale, and `run_links` to show lineage.
//!
//! Each node is one generation of a run. Its edges lead to its sources, whose results it has used.
//! Records only name their sources, and there is no reverse index. So the graph is loaded for each
//! search, from the runs that are recent enough to matter.

use std::collections::{HashMap, HashSet};

use dagmar_history::store::RunHistory;
use dagmar_results::Invalidation;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use super::provenance::{Provenance, Source, SourceKind};
use super::removed_builds;
use crate::RunBackend;

#[derive(Default)]
pub(crate) struct BuildGraph {
    pub(crate) builds: Vec<Node>,
    /// Positions in `builds`. A removed run and a later one can have the same id.
    by_run: HashMap<RunId, Vec<usize>>,
    loaded_files: HashSet<String>,
    /// The errors of the runs and files that could not be read, by their names.
    pub(crate) unreadable: SortedMap<String, Error>,
}

pub(crate) struct Node {
    pub provenance: Provenance,
    pub is_removed: bool,
}

impl Node {
    fn existing(provenance: Provenance) -> Self {
        Node {
            provenance,
            is_removed: false,
        }
    }

    fn removed(provenance: Provenance) -> Self {
        Node {
            provenance,
            is_removed: true,
        }
    }
}

/// An edge of the graph: the build at position `user` in `builds` has used `source`.
pub(crate) struct Use<'a> {
    pub(crate) user: usize,
    pub(crate) source: &'a Source,
}

impl BuildGraph {
    /// Adds the live runs, and the runs that have ended since a time. A later call reads only what
    /// may have changed. Returns false if it has left out old runs because of `limit`.
    pub fn load_since(
        &mut self,
        backend: &impl RunBackend,
        since: WallTime,
        limit: u32,
    ) -> Result<bool, Error> {
        // Read live, then archived, then removed runs. A run passes through these states in the
        // same order, so one that changes its state meanwhile is found twice instead of missed.
        for live in backend.live_outlines()? {
            let run = &live.run_id;
            let read = backend.with_run(run, |access| Provenance::read(access.run_log(run)?));
            self.add_all(run.as_str(), read.map(|build| vec![build]), Node::existing)?;
        }

        let history = backend.history()?;
        let indexed = history.indexed()?;
        for archive in indexed.unreadable {
            let name = archive
                .run
                .map_or_else(|| "some runs".to_owned(), |run| run.to_string());
            self.unreadable
                .insert(name, Error::new(Code::Damaged, archive.message));
        }
        let ended = indexed.index.ended_since(since, limit)?;
        for build in &ended {
            let is_known = self.of_run(&build.run).any(|(_, node)| {
                let known = &node.provenance;
                !node.is_removed && known.build.id == *build && known.ended_at.is_some()
            });
            if !is_known {
                self.load_archived(&*history, &build.run)?;
            }
        }

        let has_all_removed = self.load_removed(backend, since, limit)?;
        self.complete_sources();
        Ok(has_all_removed && ended.len() < limit as usize)
    }

    /// Completes the sources of the builds that have too many inputs to list them. Every run of an
    /// input that was submitted before such a build ended counts, which errs towards stale.
    fn complete_sources(&mut self) {
        for position in 0..self.builds.len() {
            let user = &mut self.builds[position].provenance;
            let used_at = user.submitted_at;
            let ended_at = user.ended_at;
            for input in std::mem::take(&mut user.unlisted_inputs) {
                let mut sources = Vec::new();
                for Node { provenance, .. } in &self.builds {
                    let build = &provenance.build;
                    let partitions = input.partitions.as_ref().zip(build.partitions.as_ref());
                    if build.pipeline == *input.pipeline
                        && partitions
                            .is_some_and(|(read, built)| built.ids().any(|id| read.contains(&id)))
                        && ended_at.is_none_or(|end| provenance.submitted_at <= end)
                    {
                        sources.push(Source {
                            kind: SourceKind::Upstream,
                            run: build.id.run.clone(),
                            generation: Some(build.id.generation),
                            used_at,
                        });
                    }
                }
                self.builds[position].provenance.sources.extend(sources);
            }
        }
    }

    pub fn load_archived(&mut self, history: &dyn RunHistory, run: &RunId) -> Result<(), Error> {
        let builds = removed_builds::read_builds(history, run);
        self.add_all(run.as_str(), builds, Node::existing)
    }

    /// Adds removed runs, newest first. Returns false if it has stopped after `limit` of them.
    pub fn load_removed(
        &mut self,
        backend: &impl RunBackend,
        since: WallTime,
        limit: u32,
    ) -> Result<bool, Error> {
        let files = backend.lineage_files();
        let count_before = self.builds.len();
        for name in removed_builds::names_since(files, since)? {
            if self.builds.len() - count_before >= limit as usize {
                return Ok(false);
            }
            if self.loaded_files.insert(name.clone()) {
                let builds = removed_builds::read(files, &name);
                self.add_all("some removed runs", builds, Node::removed)?;
            }
        }
        Ok(true)
    }

    /// Adds the builds that were read. If they are unreadable, records the error under `name`.
    fn add_all(
        &mut self,
        name: &str,
        read: Result<Vec<Provenance>, Error>,
        to_node: fn(Provenance) -> Node,
    ) -> Result<(), Error> {
        match read {
            Ok(builds) => {
                for provenance in builds {
                    self.add(to_node(provenance));
                }
            }
            // The run has just been removed, so its lineage is in a file by now.
            Err(error) if error.code == Code::NotFound => {}
            // One damaged run must not stop the search. After other errors, a repetition may succeed.
            Err(error)
                if matches!(
                    error.code,
                    Code::Damaged | Code::Newer | Code::Older | Code::Internal
                ) =>
            {
                self.unreadable.insert(name.to_owned(), error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn add(&mut self, node: Node) {
        let new = &node.provenance;
        let positions = self.by_run.entry(new.build.id.run.clone()).or_default();
        let same = positions.iter().find(|position| {
            let known = &self.builds[**position].provenance;
            known.uid == new.uid && known.build.id == new.build.id
        });
        match same {
            // A removal that has failed leaves both the archive and the entry in a file.
            Some(_) if node.is_removed => {}
            Some(position) => self.builds[*position] = node,
            None => {
                positions.push(self.builds.len());
                self.builds.push(node);
            }
        }
    }

    /// The builds with this run id, and their positions.
    pub fn of_run<'a>(&'a self, run: &RunId) -> impl Iterator<Item = (usize, &'a Node)> + use<'a> {
        let positions = self.by_run.get(run).into_iter().flatten();
        positions.map(|position| (*position, &self.builds[*position]))
    }

    /// The position of the build that a source names. None if that build is not loaded.
    pub fn resolve(&self, source: &Source) -> Option<usize> {
        let is_candidate = |build: &Provenance| {
            let generation = build.build.id.generation;
            let has_uid = match &source.kind {
                SourceKind::Reference { uid, .. } => *uid == build.uid,
                _ => true,
            };
            has_uid && source.generation.is_none_or(|named| named == generation)
        };
        // Take the latest build that existed at the time. If the clocks say that none did, take the
        // nearest one.
        let distance = |build: &Provenance| {
            let is_later = build.submitted_at > source.used_at;
            (is_later, build.submitted_at.0.abs_diff(source.used_at.0))
        };
        self.of_run(&source.run)
            .filter(|(_, node)| is_candidate(&node.provenance))
            .min_by_key(|(_, node)| distance(&node.provenance))
            .map(|(position, _)| position)
    }

    pub fn uses(&self) -> impl Iterator<Item = Use<'_>> {
        self.builds.iter().enumerate().flat_map(|(user, node)| {
            node.provenance
                .sources
                .iter()
                .map(move |source| Use { user, source })
        })
    }

    /// The uses of each build, by its position. Steps that were merely taken over are left out.
    pub fn uses_by_source(&self) -> HashMap<usize, Vec<Use<'_>>> {
        let mut uses = HashMap::<usize, Vec<Use<'_>>>::new();
        for used in self.uses() {
            if used.source.kind != SourceKind::Reuse
                && let Some(position) = self.resolve(used.source)
            {
                uses.entry(position).or_default().push(used);
            }
        }
        uses
    }

    /// Everything that was built from an invalidated run, directly or not, oldest first.
    pub fn built_from(&self, invalidation: &Invalidation) -> Vec<&Node> {
        let uses_by_source = self.uses_by_source();
        let mut pending = Vec::from_iter(
            self.uses()
                .filter(|used| self.is_invalidated_source(used.source, invalidation)),
        );
        // For each stale build, the time at which it first got something bad.
        let mut stale_since = HashMap::<usize, WallTime>::new();
        while let Some(Use { user, source }) = pending.pop() {
            let since = source.used_at;
            let is_known = stale_since.get(&user).is_some_and(|known| *known <= since);
            if is_known || self.is_invalidated_build(user, invalidation) {
                continue;
            }
            stale_since.insert(user, since);
            for &Use { user, source } in uses_by_source.get(&user).into_iter().flatten() {
                // A parent that has become stale through one child cannot have passed that on to
                // the children that it had started before.
                if source.kind != SourceKind::Parent || source.used_at >= since {
                    pending.push(Use { user, source });
                }
            }
        }

        let mut stale = Vec::from_iter(stale_since.keys().map(|position| &self.builds[*position]));
        stale.sort_by_key(|node| {
            (
                node.provenance.submitted_at,
                node.provenance.build.id.clone(),
            )
        });
        stale
    }

    /// Whether a source is one of the invalidated generations.
    fn is_invalidated_source(&self, source: &Source, invalidation: &Invalidation) -> bool {
        if source.run != invalidation.build.id.run {
            return false;
        }
        if source.kind == SourceKind::Reuse {
            return source.reuses(invalidation);
        }
        match self.resolve(source) {
            Some(position) => self.is_invalidated_build(position, invalidation),
            // The source was removed, and left no entry. If it was used before the invalidated run
            // was submitted, it was another run with the same id.
            None => source.used_at >= invalidation.first_submitted_at,
        }
    }

    fn is_invalidated_build(&self, position: usize, invalidation: &Invalidation) -> bool {
        let provenance = &self.builds[position].provenance;
        let invalidated = &invalidation.build.id;
        provenance.build.id.run == invalidated.run
            && provenance.build.id.generation <= invalidated.generation
            && provenance.submitted_at >= invalidation.first_submitted_at
    }
}
