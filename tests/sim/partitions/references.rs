//! Resolves the references of runs as the daemon does, and moves aliases.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{Build, BuildSource, DeployedPipeline, Input};
use dagmar_results::{AliasTarget, AliasVersion, BuildId, RegistryChange};
use dagmar_scheduler::command::ResolvedReferences;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::Payload;
use dagmar_types::context::{ReferenceTarget, RunContext, RunReference};
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::PartitionId;
use dagmar_types::{encoding, reference};

use super::calendar::Time;
use super::definition::{Definition, Name, Reference};
use super::requests::Requests;
use super::translation::wall_time;

/// What one parameter refers to.
#[derive(Clone, Copy)]
enum Source {
    Upstream(Name),
    Result(Reference),
}

/// The result of one run, and what its reader inherits from it.
struct Target {
    build: BuildId,
    uid: String,
    inherited: Vec<BuildSource>,
}

impl Source {
    fn text(self) -> String {
        match self {
            Source::Upstream(name) | Source::Result(Reference::Alias(name)) => name.to_owned(),
            Source::Result(Reference::Latest(name)) => format!("{name}@latest"),
        }
    }
}

fn sources(definition: &Definition) -> Vec<Source> {
    let mut sources = Vec::from_iter(definition.reference.map(Source::Result));
    if definition.reads_upstream_results {
        let upstream = definition.upstream.iter();
        sources.extend(upstream.map(|entry| Source::Upstream(entry.pipeline)));
    }
    sources
}

/// Lists the references in the context of a new run.
pub fn declare(definition: &Definition, context: &mut RunContext) {
    for (index, source) in sources(definition).into_iter().enumerate() {
        context.references.push(RunReference {
            parameter: format!("reference{index}"),
            definition: reference::value_for(&source.text()).raw_json().to_owned(),
            targets: Vec::new(),
        });
        context.awaits_references = true;
    }
}

/// The leader's answer to a run that waits for its references.
pub fn resolve(requests: &Requests, state: &State, run: RunNo) -> Command {
    let outcome = resolved(requests, state, run).map(|context| {
        let values = Vec::new();
        let mut bytes = Vec::new();
        encoding::encode_into(&ResolvedReferences { values, context }, &mut bytes);
        Payload::Inline(bytes)
    });
    Command::SupplyReferences {
        run,
        outcome: outcome.ok_or_else(|| "a result cannot be read".to_owned()),
    }
}

/// None if a result is missing, failed, invalidated or removed.
fn resolved(requests: &Requests, state: &State, run: RunNo) -> Option<RunContext> {
    let run = state.run(run)?;
    let definition = &requests.runs[run.run_id()].deploy.definition;
    let registry = state.within_default().results();

    let mut context = RunContext {
        references: run.context().references.clone(),
        ..RunContext::default()
    };
    for (reference, source) in context.references.iter_mut().zip(sources(definition)) {
        for Target {
            build,
            uid,
            inherited,
        } in targets(state, run.context(), source)?
        {
            if requests.removed.contains(&build.run)
                || requests.runs[&build.run].data.len() > 1
                || registry
                    .invalidation(&build.run, build.generation)
                    .is_some()
            {
                return None;
            }
            reference.targets.push(ReferenceTarget {
                run_id: build.run.to_string(),
                uid,
                generation: build.generation,
                ..ReferenceTarget::default()
            });
            for own in inherited {
                let message = own.inherited_through(&source.text()).to_message();
                context.inherited_sources.push(message);
            }
        }
    }
    Some(context)
}

fn targets(state: &State, context: &RunContext, source: Source) -> Option<Vec<Target>> {
    let mut targets = Vec::new();
    match source {
        Source::Result(Reference::Alias(name)) => targets.extend(alias_target(state, name)),
        Source::Result(Reference::Latest(name)) => targets.extend(latest_target(state, name)),
        Source::Upstream(name) => {
            let inputs = context.build()?.inputs.iter().map(Input::from_message);
            for input in inputs.filter(|input| *input.pipeline == *name) {
                let Some(partitions) = &input.partitions else {
                    targets.push(latest_target(state, name)?);
                    continue;
                };
                let upstream = state.within_default().deployments().get(name)?;
                for id in upstream.partitions_in(partitions) {
                    let build = upstream.partitions.build(&id);
                    // These partitions are among the inputs of the reader anyway.
                    targets.push(target_of(
                        build.filter(|build| build.has_succeeded())?,
                        Vec::new(),
                    ));
                }
            }
        }
    }
    Some(targets)
}

fn alias_target(state: &State, alias: Name) -> Option<Target> {
    let view = state.within_default();
    let version = view.results().alias_history(alias).last()?;
    let AliasTarget { build: id, uid, .. } = version.target.clone()?;
    let mut inherited = BuildSource::from_messages(&version.sources);
    // The record of a pipeline is newer than the copy in the alias.
    for (name, pipeline) in view.deployments().iter() {
        for (partition, build) in successes(pipeline) {
            if build.run == id.run && build.generation == id.generation {
                inherited = build.sources(name, partition.as_ref());
            }
        }
    }
    Some(Target {
        build: id,
        uid,
        inherited,
    })
}

fn latest_target(state: &State, name: Name) -> Option<Target> {
    let pipeline = state.within_default().deployments().get(name)?;
    let (partition, build) = pipeline.latest_result()?;
    Some(target_of(
        build,
        build.sources(&name.into(), partition.as_ref()),
    ))
}

fn target_of(build: &Build, inherited: Vec<BuildSource>) -> Target {
    Target {
        build: BuildId::new(&build.run, build.generation),
        uid: build.uid.to_string(),
        inherited,
    }
}

/// The latest builds of a pipeline that have succeeded, each with its partition.
pub fn successes(pipeline: &DeployedPipeline) -> Vec<(Option<PartitionId>, &Build)> {
    let mut builds = Vec::from_iter(pipeline.last_success.iter().map(|build| (None, build)));
    for (id, row) in pipeline.partitions.iter() {
        builds.extend(row.build.as_ref().map(|build| (Some(id), build)));
    }
    builds.retain(|(_, build)| build.has_succeeded());
    builds
}

pub fn set_alias(
    name: Name,
    pipeline: Name,
    partition: Option<&PartitionId>,
    build: &Build,
    now: Time,
) -> Command {
    let sources = build.sources(&pipeline.into(), partition);
    let target = AliasTarget {
        build: BuildId::new(&build.run, build.generation),
        uid: build.uid.to_string(),
        step: None,
        output: None,
    };
    registry_change(RegistryChange::SetAlias {
        name: name.to_owned(),
        version: AliasVersion {
            target: Some(target),
            user: "anna".into(),
            comment: String::new(),
            at: wall_time(now),
            sources: sources.iter().map(BuildSource::to_message).collect(),
        },
    })
}

pub fn registry_change(change: RegistryChange) -> Command {
    Command::Automation(AutomationCommand::Results {
        namespace: Namespace::DEFAULT,
        change: Box::new(change),
    })
}
