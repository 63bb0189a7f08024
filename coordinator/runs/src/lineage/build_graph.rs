//! The graph of dependencies between live, archived and removed runs. An invalidation finds in it
//! what is stale, and `run_links` what to show.
//!
//! Each node is one generation of a run. Its edges lead to its sources, whose results it has used.
//! Live and removed runs are loaded up front. An archived run is loaded when a search reaches it,
//! and the index leads from a run to its users.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use dagmar_history::store::RunHistory;
use dagmar_history::store::lineage_index::{LineageIndex, Link, Links, Part, Relation};
use dagmar_results::Invalidation;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use super::provenance::{Provenance, Source, SourceKind};
use super::{is_unreadable, removed_builds};
use crate::RunBackend;

/// How much one step of a search may read.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) archived_runs: u32,
    pub(crate) removed_builds: usize,
}

impl Limits {
    pub const NONE: Limits = Limits {
        archived_runs: u32::MAX,
        removed_builds: usize::MAX,
    };
}

pub(crate) struct BuildGraph {
    history: Arc<dyn RunHistory>,
    /// Set by [`Self::load_since`].
    index: Option<LineageIndex>,
    limits: Limits,
    pub(crate) builds: Vec<Node>,
    /// Positions in `builds`. A removed run and a later one can have the same id.
    by_run: HashMap<RunId, Vec<usize>>,
    by_link: HashMap<Link, SortedSet<usize>>,
    loaded_runs: HashSet<RunId>,
    loaded_files: HashSet<String>,
    /// The errors of the runs and files that could not be read, by their names.
    pub(crate) unreadable: SortedMap<String, Error>,
    /// Whether runs were left out because of the limits.
    pub(super) is_truncated: bool,
}

pub(crate) struct Node {
    pub(crate) provenance: Provenance,
    pub(crate) is_removed: bool,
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
pub(crate) struct Use {
    pub(crate) user: usize,
    pub(crate) source: Source,
}

impl BuildGraph {
    pub fn new(backend: &impl RunBackend, limits: Limits) -> Result<Self, Error> {
        Ok(BuildGraph {
            history: backend.history()?,
            index: None,
            limits,
            builds: Vec::new(),
            by_run: HashMap::new(),
            by_link: HashMap::new(),
            loaded_runs: HashSet::new(),
            loaded_files: HashSet::new(),
            unreadable: SortedMap::new(),
            is_truncated: false,
        })
    }

    /// Prepares a search for users among the live runs, and the runs that have ended since a time.
    pub fn load_since(&mut self, backend: &impl RunBackend, since: WallTime) -> Result<(), Error> {
        // Read live, then archived, then removed runs. A run passes through these states in the
        // same order, so one that changes its state meanwhile is found twice instead of missed.
        for live in backend.live_outlines()? {
            let run = &live.run_id;
            let read = backend.with_run(run, |access| Provenance::read(access.run_log(run)?));
            self.add_all(run.as_str(), read.map(|build| vec![build]), Node::existing)?;
        }
        self.history = backend.history()?;
        self.update_index(since)?;
        self.load_removed(backend, since)
    }

    fn update_index(&mut self, since: WallTime) -> Result<(), Error> {
        let indexed = self.history.indexed()?;
        for archive in indexed.unreadable {
            let name = archive
                .run
                .map_or_else(|| "some runs".to_owned(), |run| run.to_string());
            self.unreadable
                .insert(name, Error::new(Code::Damaged, archive.message));
        }

        let index = LineageIndex::new(indexed.index, since)?;
        let missing = index.missing(Part::Runs, self.limits.archived_runs)?;
        self.is_truncated |= missing.len() == self.limits.archived_runs as usize;
        let left_out = index.add(Part::Runs, missing, &mut |run| {
            // `load_archived` deals with an error, when it meets it again.
            let Ok(builds) = removed_builds::read_builds(&*self.history, run) else {
                return Ok(None);
            };
            let mut links = Links::default();
            for link in builds.iter().flat_map(Provenance::links) {
                links.add(link);
            }
            Ok(Some(links))
        })?;
        self.index = Some(index);

        // The runs that were loaded earlier may have new generations.
        self.loaded_runs.clear();
        for run in left_out {
            self.load_archived(&run.run_id)?;
        }
        Ok(())
    }

    pub fn load_archived(&mut self, run: &RunId) -> Result<(), Error> {
        if !self.loaded_runs.insert(run.clone()) {
            return Ok(());
        }
        let builds = removed_builds::read_builds(&*self.history, run);
        self.add_all(run.as_str(), builds, Node::existing)
    }

    /// Adds removed runs, newest first.
    pub fn load_removed(
        &mut self,
        backend: &impl RunBackend,
        since: WallTime,
    ) -> Result<(), Error> {
        let files = backend.lineage_files();
        let count_before = self.builds.len();
        for name in removed_builds::names_since(files, since)? {
            if self.builds.len() - count_before >= self.limits.removed_builds {
                self.is_truncated = true;
                break;
            }
            if self.loaded_files.insert(name.clone()) {
                let builds = removed_builds::read(files, &name);
                self.add_all("some removed runs", builds, Node::removed)?;
            }
        }
        Ok(())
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
            Err(error) if is_unreadable(&error) => {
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
        let position = match same {
            // A removal that has failed leaves both the archive and the entry in a file.
            Some(_) if node.is_removed => return,
            Some(&position) => {
                self.builds[position] = node;
                position
            }
            None => {
                positions.push(self.builds.len());
                self.builds.push(node);
                self.builds.len() - 1
            }
        };
        for link in self.builds[position].provenance.links() {
            self.by_link.entry(link).or_default().insert(position);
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

    /// The positions of the builds that have a link.
    fn users(&mut self, link: Link) -> Result<SortedSet<usize>, Error> {
        let index = self.index.as_ref().expect("`load_since` comes first");
        let runs = index.runs_with(link, self.limits.archived_runs)?;
        self.is_truncated |= runs.len() == self.limits.archived_runs as usize;
        for run in runs.iter().rev() {
            self.load_archived(&run.run_id)?;
        }
        Ok(self.by_link.get(&link).cloned().unwrap_or_default())
    }

    /// The uses of any run with this id that its users have listed.
    pub fn uses_of_run(&mut self, run: &RunId, relation: Relation) -> Result<Vec<Use>, Error> {
        // `resolve` needs all generations of the source.
        self.load_archived(run)?;
        let mut uses = Vec::new();
        for user in self.users(Link::to_name(relation, run.as_str()))? {
            for source in &self.builds[user].provenance.sources {
                if source.run == *run && source.relation() == relation {
                    let source = source.clone();
                    uses.push(Use { user, source });
                }
            }
        }
        Ok(uses)
    }

    /// The uses of a build. Steps that were merely taken over are left out.
    pub fn uses_of(&mut self, position: usize) -> Result<Vec<Use>, Error> {
        let build = self.builds[position].provenance.build.clone();
        let mut uses = self.uses_of_run(&build.id.run, Relation::UsedRun)?;
        uses.retain(|used| self.resolve(&used.source) == Some(position));
        if build.partitions.is_some() {
            for user in self.users(Link::to_name(Relation::UsedPipeline, &build.pipeline))? {
                let used = &self.builds[position].provenance;
                let source = self.builds[user].provenance.unlisted_use_of(used);
                uses.extend(source.map(|source| Use { user, source }));
            }
        }
        Ok(uses)
    }

    /// Continues from some uses to the uses of their users, and so on. Returns up to `limit` of
    /// them all, nearest first.
    pub fn follow(&mut self, first: Vec<Use>, limit: usize) -> Result<Vec<Use>, Error> {
        let mut pending = VecDeque::from(first);
        let mut followed = Vec::new();
        // For each user, the time at which it first got something from `first`.
        let mut reached_at = HashMap::<usize, WallTime>::new();
        while followed.len() < limit
            && let Some(used) = pending.pop_front()
        {
            let since = used.source.used_at;
            if reached_at
                .get(&used.user)
                .is_none_or(|known| since < *known)
            {
                reached_at.insert(used.user, since);
                // A parent that was reached through one child cannot have passed anything of it on
                // to the children that it had started before.
                let is_affected = |next: &Use| {
                    next.source.kind != SourceKind::Parent || next.source.used_at >= since
                };
                pending.extend(self.uses_of(used.user)?.into_iter().filter(is_affected));
            }
            followed.push(used);
        }
        Ok(followed)
    }

    /// The positions of everything that was built from an invalidated run, directly or not, oldest
    /// first.
    pub fn built_from(&mut self, invalidation: &Invalidation) -> Result<Vec<usize>, Error> {
        let run = &invalidation.build.id.run;
        let mut first = self.uses_of_run(run, Relation::ReusedRun)?;
        // A removed run may have no build in the graph.
        first.extend(self.uses_of_run(run, Relation::UsedRun)?);
        for position in self.by_run.get(run).cloned().unwrap_or_default() {
            first.extend(self.uses_of(position)?);
        }
        first.retain(|used| self.is_invalidated_source(&used.source, invalidation));

        let uses = self.follow(first, usize::MAX)?;
        let users = SortedSet::from_iter(uses.iter().map(|used| used.user));
        let mut stale = Vec::from_iter(users);
        stale.retain(|position| !self.is_invalidated_build(*position, invalidation));
        stale.sort_by_key(|position| {
            let provenance = &self.builds[*position].provenance;
            (provenance.submitted_at, &provenance.build.id)
        });
        Ok(stale)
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
