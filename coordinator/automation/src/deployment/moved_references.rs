//! Whether an alias or `@latest` still means the result that a build has read.
//!
//! A reference that has moved makes nothing stale: last week's scores are not wrong because there is
//! a newer model. But a child run that would read another result is no repetition of the last one.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_results::{BuildId, ResultRegistry};
use dagmar_types::context::RunContext;
use dagmar_types::ids::RunId;
use dagmar_types::reference::{LATEST_SUFFIX, ReferenceSource, ResultReference};

use super::build::Moment;
use super::sources::{BuildSource, SourcePart};
use super::table::PipelinesByName;

/// An alias or `PIPELINE@latest` that a build has used.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UsedReference {
    pub(crate) name: Arc<str>,
    /// None if the build has used the default.
    target: Option<BuildId>,
}

impl UsedReference {
    pub(crate) fn all_of(context: &RunContext) -> Box<[UsedReference]> {
        let mut used = Vec::new();
        for reference in &context.references {
            let given = reference.given_value();
            let parsed = given.and_then(|value| ResultReference::from_value(&value).ok());
            let name = match parsed.map(|parsed| parsed.source) {
                Some(ReferenceSource::Alias(name)) => name,
                Some(ReferenceSource::LatestSuccess(name)) => {
                    format!("{name}{LATEST_SUFFIX}")
                }
                _ => continue,
            };
            let target = reference.targets.first();
            let reference = UsedReference {
                name: name.into(),
                target: target.map(|read| BuildId::new(&RunId::new(&read.run_id), read.generation)),
            };
            if !used.contains(&reference) {
                used.push(reference);
            }
        }
        used.into()
    }

    /// None for an alias.
    pub fn pipeline(&self) -> Option<&str> {
        self.name.strip_suffix(LATEST_SUFFIX)
    }

    /// The result that it means now, if that is another one.
    pub(super) fn moved_to(
        &self,
        pipelines: &PipelinesByName,
        registry: &ResultRegistry,
    ) -> Option<BuildId> {
        let current = match self.pipeline() {
            Some(name) => {
                let latest = pipelines.get(name)?.latest_success()?;
                BuildId::new(&latest.run, latest.generation)
            }
            None => registry.alias(&self.name)?.build.clone(),
        };
        (self.target.as_ref() != Some(&current)).then_some(current)
    }

    /// Whether another run, which has read the same name at some time after `start`, may have got
    /// another result than it means now.
    pub(crate) fn may_have_moved_since(
        &self,
        start: Moment,
        pipelines: &PipelinesByName,
        registry: &ResultRegistry,
    ) -> bool {
        if self.moved_to(pipelines, registry).is_some() {
            return true;
        }
        let Some(name) = self.pipeline() else {
            // The versions of an alias have no stamps.
            let current = registry.alias_history(&self.name).last();
            return current.is_some_and(|version| version.at >= start.time);
        };
        let latest = pipelines.get(name).and_then(|own| own.latest_success());
        latest.is_some_and(|build| build.last_change() > start.stamp)
    }

    /// The flaws that are recorded now for the result that it has read.
    pub(crate) fn current_flaws(
        &self,
        pipelines: &PipelinesByName,
        registry: &ResultRegistry,
    ) -> Vec<BuildSource> {
        if self.moved_to(pipelines, registry).is_some() {
            return Vec::new();
        }
        let sources = self.current_sources(pipelines, registry).into_iter();
        sources
            .filter(|source| matches!(source.part, SourcePart::Flaw(_)))
            .map(|source| source.inherited_through(&self.name))
            .collect()
    }

    /// The sources of the result that it means now.
    pub fn current_sources(
        &self,
        pipelines: &PipelinesByName,
        registry: &ResultRegistry,
    ) -> Vec<BuildSource> {
        let Some(name) = self.pipeline() else {
            let current = registry.alias_history(&self.name).last();
            let sources = current.map(|version| BuildSource::from_messages(&version.sources));
            return sources.unwrap_or_default();
        };
        let latest = pipelines
            .get(name)
            .and_then(|pipeline| pipeline.latest_result());
        let sources = latest.map(|(id, build)| build.sources(&name.into(), id.as_ref()));
        sources.unwrap_or_default()
    }
}
