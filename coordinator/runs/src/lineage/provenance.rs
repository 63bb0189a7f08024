//! Reads from a run log which other runs a build has used.
//!
//! Each generation of a run has its own `Source`s. `build_graph` joins this provenance into a
//! graph. `removed_builds` stores it on disk, where it is all that remains of a run after its
//! removal.

use bincode::{Decode, Encode};
use dagmar_api::RunLog;
use dagmar_api::steps::for_each_step;
use dagmar_automation::deployment::{Input, SOURCES_MAX};
use dagmar_history::store::lineage_index::{Link, Relation};
use dagmar_results::{BuildId, BuildSummary, Invalidation, ResultRegistry};
use dagmar_run_log::{NodeRecord, NodeStatus, RunRecord, child_run};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Provenance {
    pub(crate) build: BuildSummary,
    /// Distinguishes the run from others that have had the same id.
    pub(crate) uid: String,
    pub(crate) submitted_at: WallTime,
    pub(crate) ended_at: Option<WallTime>,
    pub(crate) sources: Vec<Source>,
    /// The upstream partitions of a build that has read more of them than its record can list.
    pub(crate) unlisted_inputs: Vec<Input>,
}

/// One use of another run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Source {
    pub(crate) kind: SourceKind,
    pub(crate) run: RunId,
    /// None if the record does not say. It is then the latest generation as of `used_at`.
    pub(crate) generation: Option<u32>,
    pub(crate) used_at: WallTime,
}

/// How a source was used. Do not reorder the variants: they are stored by their position.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum SourceKind {
    Reference {
        parameter: String,
        uid: String,
    },
    /// A run of a pipeline that this one depends on, with or without partitions.
    Upstream,
    /// The run that has started this one, and has given it its parameters.
    Parent,
    /// A run that a step has started and waited for.
    Child,
    /// A step has taken over its result, through the cache, `--use-cached` or a retry.
    Reuse,
}

impl Source {
    pub fn relation(&self) -> Relation {
        match self.kind {
            SourceKind::Reuse => Relation::ReusedRun,
            _ => Relation::UsedRun,
        }
    }

    /// Whether this has taken over a step of a run before that run was invalidated.
    ///
    /// To take over a step of a run that is only stale does no harm. The step had the same inputs,
    /// so if those were bad, another source shows it.
    pub fn reuses(&self, invalidation: &Invalidation) -> bool {
        self.kind == SourceKind::Reuse
            && self.run == invalidation.build.id.run
            && (invalidation.first_submitted_at..=invalidation.at).contains(&self.used_at)
    }
}

impl Provenance {
    pub fn read(run_log: RunLog) -> Result<Provenance, Error> {
        let record = &run_log.record;
        let mut sources = sources_in_context(record);
        // A large map can have a cache hit from the same run for each of its items.
        let mut reused = SortedSet::new();
        for_each_step(run_log.entries, |step| {
            if let Some(source) = source_of_step(record, &step)
                && (source.kind != SourceKind::Reuse || reused.insert(source.run.clone()))
            {
                sources.push(source);
            }
            Ok(())
        })?;
        Ok(Provenance {
            build: BuildSummary::new(&record.run_id, record.generation, &record.context),
            uid: record.uid(),
            submitted_at: record.submitted_at,
            ended_at: record.ended_at,
            sources,
            unlisted_inputs: unlisted_inputs(record),
        })
    }

    /// The links by which the build is found from its sources.
    pub fn links(&self) -> impl Iterator<Item = Link> {
        let runs = self
            .sources
            .iter()
            .map(|source| Link::to_name(source.relation(), source.run.as_str()));
        let pipelines = self
            .unlisted_inputs
            .iter()
            .map(|input| Link::to_name(Relation::UsedPipeline, &input.pipeline));
        runs.chain(pipelines)
    }

    /// The use of `other`, if it is among the inputs that are too many to list. Every run of such an
    /// input that was submitted before this build ended counts, which errs towards stale.
    pub fn unlisted_use_of(&self, other: &Provenance) -> Option<Source> {
        let build = &other.build;
        let built = build.partitions.as_ref()?;
        let includes_it = |input: &Input| {
            let read = input.partitions.as_ref();
            build.pipeline == *input.pipeline
                && read.is_some_and(|read| built.ids().any(|id| read.contains(&id)))
        };
        let has_existed = self.ended_at.is_none_or(|end| other.submitted_at <= end);
        (has_existed && self.unlisted_inputs.iter().any(includes_it)).then(|| Source {
            kind: SourceKind::Upstream,
            run: build.id.run.clone(),
            generation: Some(build.id.generation),
            used_at: self.submitted_at,
        })
    }

    /// The invalidated build behind the first source that is marked as invalidated or stale.
    pub fn inherited_cause<'a>(&self, registry: &'a ResultRegistry) -> Option<&'a BuildId> {
        self.sources
            .iter()
            .find_map(|source| match source.generation {
                Some(generation) => registry.cause_of(&BuildId::new(&source.run, generation)),
                None => registry
                    .invalidations_of(&source.run)
                    .find(|invalidation| source.reuses(invalidation))
                    .map(|invalidation| &invalidation.build.id),
            })
    }
}

fn sources_in_context(record: &RunRecord) -> Vec<Source> {
    let mut sources = Vec::new();
    let deployment = record.context.deployment.as_ref();
    let build = deployment.and_then(|deployment| deployment.build.as_ref());
    let started_at = build
        .and_then(|build| build.start_time)
        .unwrap_or(record.submitted_at);
    let mut add = |kind, run: &str, generation, used_at| {
        let run = RunId::new(run);
        sources.push(Source {
            kind,
            run,
            generation,
            used_at,
        });
    };

    // The targets of a run that still waits for its references may change.
    if !record.context.awaits_references {
        for reference in &record.context.references {
            for target in &reference.targets {
                let kind = SourceKind::Reference {
                    parameter: reference.parameter.clone(),
                    uid: target.uid.clone(),
                };
                add(kind, &target.run_id, Some(target.generation), started_at);
            }
        }
    }

    let inputs = build.map_or(&[][..], |build| &build.sources);
    for input in inputs {
        add(
            SourceKind::Upstream,
            &input.run_id,
            Some(input.generation),
            started_at,
        );
    }
    if let Some(deployment) = deployment {
        // A run without a partition names only the runs that triggered it.
        if inputs.is_empty() {
            for run in &deployment.upstream_runs {
                add(SourceKind::Upstream, run, None, started_at);
            }
        }
        if let Some(parent) = &deployment.parent {
            add(
                SourceKind::Parent,
                &parent.run_id,
                None,
                record.first_submitted_at(),
            );
        }
    }

    // A retry may have started just before the previous generation was invalidated.
    if record.generation > 0 {
        add(
            SourceKind::Reuse,
            record.run_id.as_str(),
            None,
            record.submitted_at,
        );
    }
    sources
}

fn unlisted_inputs(record: &RunRecord) -> Vec<Input> {
    let deployment = record.context.deployment.as_ref();
    match deployment.and_then(|deployment| deployment.build.as_ref()) {
        Some(build) if build.sources.len() >= SOURCES_MAX => {
            build.inputs.iter().map(Input::from_message).collect()
        }
        _ => Vec::new(),
    }
}

fn source_of_step(record: &RunRecord, step: &NodeRecord) -> Option<Source> {
    if step.status != NodeStatus::Succeeded {
        return None;
    }
    if let Some(run) = step.metadata.cached_from_run() {
        // A result of `--use-cached` has no attempt.
        let attempt = step.attempts.last();
        return Some(Source {
            kind: SourceKind::Reuse,
            run,
            generation: None,
            used_at: attempt.map_or(record.first_submitted_at(), |attempt| attempt.started_at),
        });
    }
    Some(Source {
        kind: SourceKind::Child,
        run: child_run::named_in(&step.reason)?,
        // A step waits only for the first generation of its child.
        generation: Some(0),
        used_at: step.wait_ended_at.unwrap_or(record.submitted_at),
    })
}
