//! What users have said about the results of ended runs: their aliases, and which of them are bad.
//!
//! An archive never changes, so these facts are kept beside the archives, in a [`ResultRegistry`].
//! A cluster has one for each namespace in its replicated state, and a project has one in a file.
//! Both change it only through [`ResultRegistry::apply`].
//!
//! When a user invalidates a generation of a run, a search of the history finds those that used its
//! results, and marks them stale. Both kinds of run are called marked.

mod alias;
mod invalidation;
#[cfg(test)]
mod tests;

use bincode::{Decode, Encode};

pub use self::alias::{AliasTarget, AliasVersion, check_alias_name};
pub use self::invalidation::{BuildId, BuildSummary, Invalidation, StaleBuild};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::InheritedSource;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;

// The state machine applies these limits, so a change to any of them needs a new rule level.
/// The versions that one alias keeps. Older ones remain in the audit log.
pub const VERSIONS_PER_ALIAS_MAX: usize = 100;
/// The aliases of a namespace or project that point to a run.
pub const ALIASES_MAX: usize = 2_000;
/// The versions of all aliases together. Beyond this, the oldest that is not in use is dropped.
pub const ALIAS_VERSIONS_MAX: usize = 10_000;
/// The sources of the targets of all aliases together. Most aliases need a few hundred bytes.
const ALIAS_SOURCES_BYTES_MAX: usize = 16 << 20;
pub const INVALIDATIONS_MAX: usize = 10_000;
pub const STALE_BUILDS_MAX: usize = 100_000;

const FORMAT_VERSION: u16 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResultRegistry {
    /// Counts the changes to aliases and invalidations, and the finished searches, so that a restore
    /// can tell which of two registries is newer.
    revision: u64,
    /// The versions of each alias, oldest first. No list is empty.
    aliases: SortedMap<String, Vec<AliasVersion>>,
    /// The encoded size of the sources in all of those versions.
    alias_sources_bytes: usize,
    invalidations: SortedMap<BuildId, Invalidation>,
    /// The invalidations for which the history may have stale builds that are not marked yet.
    pending_searches: SortedSet<BuildId>,
    stale: SortedMap<BuildId, StaleBuild>,
}

/// An idempotent change to the registry. Variants are stored by their position, so new ones go at
/// the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RegistryChange {
    SetAlias {
        name: String,
        version: AliasVersion,
    },
    Invalidate(Invalidation),
    MarkStale {
        /// The invalidated build from which the others were built.
        cause: BuildId,
        builds: Vec<BuildSummary>,
    },
    /// Everything that was built from this invalidated build has been marked.
    FinishSearch(BuildId),
    /// These runs have been removed, so their ids may be used again.
    Forget(Vec<RunId>),
}

/// Why a change was not applied. Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RegistryRefusal {
    TooManyAliases,
    TooManyInvalidations,
    TooManyStaleBuilds,
    /// An alias cannot be moved to a run that is invalidated.
    Invalidated(Box<Invalidation>),
    TooManyAliasSources,
}

impl ResultRegistry {
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// What an alias points to now.
    pub fn alias(&self, name: &str) -> Option<&AliasTarget> {
        self.alias_history(name).last()?.target.as_ref()
    }

    /// The versions of an alias, oldest first.
    pub fn alias_history(&self, name: &str) -> &[AliasVersion] {
        self.aliases.get(name).map_or(&[], Vec::as_slice)
    }

    /// The aliases that point to a run, in the order of their names.
    pub fn aliases(&self) -> impl Iterator<Item = (&str, &AliasTarget)> {
        self.aliases
            .iter()
            .filter_map(|(name, versions)| Some((name.as_str(), versions.last()?.target.as_ref()?)))
    }

    /// The current versions of the aliases that point to a run, in the order of their names.
    pub fn current_versions(&self) -> impl Iterator<Item = (&str, &AliasVersion)> {
        self.aliases
            .iter()
            .filter_map(|(name, versions)| Some((name.as_str(), versions.last()?)))
            .filter(|(_, version)| version.target.is_some())
    }

    /// Replaces the sources of the current version of an alias.
    pub fn replace_sources(&mut self, name: &str, sources: Vec<InheritedSource>) {
        let versions = self.aliases.get_mut(name);
        if let Some(current) = versions.and_then(|versions| versions.last_mut()) {
            self.alias_sources_bytes -= size_of_sources(&current.sources);
            self.alias_sources_bytes += size_of_sources(&sources);
            current.sources = sources;
            self.revision += 1;
        }
    }

    /// Whether any run is invalidated or stale.
    pub fn has_marks(&self) -> bool {
        !self.invalidations.is_empty() || !self.stale.is_empty()
    }

    /// The invalidation that covers a generation. It may be that of a later generation, because a
    /// retry keeps the results of the generations before it.
    pub fn invalidation(&self, run: &RunId, generation: u32) -> Option<&Invalidation> {
        self.invalidations_of(run)
            .find(|invalidation| invalidation.build.id.generation >= generation)
    }

    /// The invalidations of one run, oldest first.
    pub fn invalidations_of<'a>(
        &'a self,
        run: &RunId,
    ) -> impl Iterator<Item = &'a Invalidation> + use<'a> {
        let found = self.invalidations.range(BuildId::all_of(run));
        found.map(|(_, invalidation)| invalidation)
    }

    pub fn invalidations(&self) -> impl Iterator<Item = &Invalidation> {
        self.invalidations.values()
    }

    pub fn pending_searches(&self) -> impl Iterator<Item = &Invalidation> {
        self.pending_searches
            .iter()
            .filter_map(|build| self.invalidations.get(build))
    }

    pub fn stale_builds(&self) -> impl Iterator<Item = &StaleBuild> {
        self.stale.values()
    }

    /// The invalidated build that makes this one bad: the build itself, or one that it was built
    /// from. None if its results are good.
    pub fn cause_of(&self, build: &BuildId) -> Option<&BuildId> {
        match self.invalidation(&build.run, build.generation) {
            Some(invalidation) => Some(&invalidation.build.id),
            None => Some(&self.stale.get(build)?.cause),
        }
    }

    /// The generations of a run that are invalidated or stale.
    pub fn marked_builds<'a>(
        &'a self,
        run: &RunId,
    ) -> impl Iterator<Item = &'a BuildSummary> + use<'a> {
        let stale = self.stale.range(BuildId::all_of(run));
        self.invalidations_of(run)
            .map(|invalidation| &invalidation.build)
            .chain(stale.map(|(_, stale)| &stale.build))
    }

    /// A change that is refused leaves the registry as it was.
    pub fn apply(&mut self, change: RegistryChange) -> Result<(), RegistryRefusal> {
        match change {
            RegistryChange::SetAlias { name, version } => self.set_alias(name, version)?,
            RegistryChange::Invalidate(invalidation) => self.invalidate(invalidation)?,
            RegistryChange::MarkStale { cause, builds } => self.mark_stale(&cause, builds)?,
            RegistryChange::FinishSearch(build) => {
                if self.pending_searches.remove(&build) {
                    self.revision += 1;
                }
            }
            RegistryChange::Forget(runs) => {
                for run in &runs {
                    self.forget(run);
                }
            }
        }
        Ok(())
    }

    fn set_alias(&mut self, name: String, version: AliasVersion) -> Result<(), RegistryRefusal> {
        if let Some(AliasTarget { build, .. }) = &version.target
            && let Some(invalidation) = self.invalidation(&build.run, build.generation)
        {
            return Err(RegistryRefusal::Invalidated(Box::new(invalidation.clone())));
        }
        let current = self.alias(&name);
        if current == version.target.as_ref() {
            return Ok(());
        }
        if current.is_none() && self.aliases().count() >= ALIASES_MAX {
            return Err(RegistryRefusal::TooManyAliases);
        }
        let added_bytes = size_of_sources(&version.sources);
        if added_bytes > 0 && self.alias_sources_bytes + added_bytes > ALIAS_SOURCES_BYTES_MAX {
            return Err(RegistryRefusal::TooManyAliasSources);
        }

        self.revision += 1;
        self.alias_sources_bytes += added_bytes;
        let versions = self.aliases.entry(name).or_default();
        if let Some(previous) = versions.last_mut() {
            self.alias_sources_bytes -= size_of_sources(&std::mem::take(&mut previous.sources));
        }
        versions.push(version);
        if versions.len() > VERSIONS_PER_ALIAS_MAX {
            versions.remove(0);
        }
        if self.aliases.values().map(Vec::len).sum::<usize>() > ALIAS_VERSIONS_MAX {
            self.drop_oldest_version();
        }
        Ok(())
    }

    /// Drops the oldest version of any alias, except those that say where an alias points now.
    fn drop_oldest_version(&mut self) {
        let oldest = self
            .aliases
            .values_mut()
            .filter(|versions| versions.len() > 1 || versions[0].target.is_none())
            .min_by_key(|versions| versions[0].at);
        if let Some(versions) = oldest {
            versions.remove(0);
        }
        self.aliases.retain(|_, versions| !versions.is_empty());
    }

    fn invalidate(&mut self, invalidation: Invalidation) -> Result<(), RegistryRefusal> {
        let build = invalidation.build.id.clone();
        if self.invalidation(&build.run, build.generation).is_some() {
            return Ok(());
        }
        if self.invalidations.len() >= INVALIDATIONS_MAX {
            return Err(RegistryRefusal::TooManyInvalidations);
        }
        self.revision += 1;
        self.pending_searches.insert(build.clone());
        self.invalidations.insert(build, invalidation);
        Ok(())
    }

    fn mark_stale(
        &mut self,
        cause: &BuildId,
        mut builds: Vec<BuildSummary>,
    ) -> Result<(), RegistryRefusal> {
        builds.retain(|build| !self.stale.contains_key(&build.id));
        if self.stale.len() + builds.len() > STALE_BUILDS_MAX {
            return Err(RegistryRefusal::TooManyStaleBuilds);
        }
        for build in builds {
            let cause = cause.clone();
            self.stale
                .insert(build.id.clone(), StaleBuild { build, cause });
        }
        Ok(())
    }

    fn forget(&mut self, run: &RunId) {
        let builds = Vec::from_iter(self.marked_builds(run).map(|build| build.id.clone()));
        for build in builds {
            self.stale.remove(&build);
            // Without its invalidation, an interrupted search would never be finished.
            if self.pending_searches.contains(&build) {
                continue;
            }
            if self.invalidations.remove(&build).is_some() {
                self.revision += 1;
            }
        }
    }

    /// Brings a registry from a backup up to date with the latest copy that the store has.
    pub fn restore(&mut self, copy: Option<ResultRegistry>) {
        if let Some(copy) = copy.filter(|copy| copy.revision > self.revision) {
            *self = copy;
        }
        // The old cluster may have built more from bad results than either registry knows.
        self.pending_searches = self.invalidations.keys().cloned().collect();
    }

    /// The content of the file in a project, and of the copy in a cluster's store.
    pub fn to_bytes(&self) -> Vec<u8> {
        envelope::seal_encoded(EnvelopeKind::ResultRegistry, FORMAT_VERSION, self)
    }

    /// `file` names the origin of the bytes in errors.
    pub fn from_bytes(bytes: &[u8], file: &str) -> Result<ResultRegistry, Error> {
        let damaged = |cause: String| {
            let message = format!("{file}, which has the aliases and invalidations, is corrupt");
            Error::new(Code::Damaged, message).with_detail(cause)
        };
        match envelope::open(EnvelopeKind::ResultRegistry, FORMAT_VERSION, bytes) {
            Ok(body) => encoding::decode(body).map_err(|error| damaged(error.to_string())),
            Err(EnvelopeError::UnsupportedVersion(mismatch)) => Err(mismatch.to_error(file)),
            Err(error) => Err(damaged(error.to_string())),
        }
    }
}

fn size_of_sources(sources: &[InheritedSource]) -> usize {
    let mut bytes = Vec::new();
    for source in sources {
        encoding::encode_into(source, &mut bytes);
    }
    bytes.len()
}

impl From<RegistryRefusal> for Error {
    fn from(refusal: RegistryRefusal) -> Error {
        let full = |limit: usize, things: &str| {
            let message = format!("the limit of {limit} {things} is reached");
            Error::new(Code::NamespaceFull, message)
        };
        let remove_runs = "dagmar rm RUN…    removes such runs, which then no longer count";
        match refusal {
            RegistryRefusal::TooManyAliases => {
                full(ALIASES_MAX, "aliases").with_help("dagmar catalog alias NAME --delete")
            }
            RegistryRefusal::TooManyAliasSources => full(
                ALIAS_SOURCES_BYTES_MAX,
                "bytes for what the targets of aliases were built from",
            )
            .with_help("dagmar catalog alias NAME --delete"),
            RegistryRefusal::TooManyInvalidations => {
                full(INVALIDATIONS_MAX, "invalidated runs").with_help(remove_runs)
            }
            RegistryRefusal::TooManyStaleBuilds => full(
                STALE_BUILDS_MAX,
                "runs that were built from invalidated ones",
            )
            .with_help(remove_runs),
            RegistryRefusal::Invalidated(invalidation) => invalidation.error(),
        }
    }
}
