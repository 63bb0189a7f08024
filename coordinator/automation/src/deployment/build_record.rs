//! Converts between the record of a build in the state and its copy in the context of its run.
//!
//! The context is archived with the run. A restore can therefore recreate the records of the builds
//! that have ended after its backup was taken.
//!
//! The functions at the end define which parameters must equal the deployed ones for a run to count
//! as a build.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_results::BuildSummary;
use dagmar_run_log::RunRecord;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{
    BuildInput, BuildPlan, ChildPartition, InheritedSource, InheritedSourceKind, Partition,
    PeriodInputs, RunBuild, RunContext, TriggerKind,
};
use dagmar_types::graph::{Graph, OBJECT_PARAMETER, PipelineSettings};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::parameter;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo, PartitionRange};
use dagmar_types::value::Value;

use super::build::{
    Build, ChildBuild, Input, InputFlaw, InputKeys, InputPartitions, InputPlan, Moment, Stamp,
};
use super::moved_references::UsedReference;
use super::pipeline::DeployedPipeline;
use super::sources::{BuildSource, PartitionUse, SourcePart};

impl Build {
    /// None unless this generation of the run has left the queue, and counts.
    pub fn from_record(record: &RunRecord) -> Option<Build> {
        if !record.context.counts() {
            return None;
        }
        Build::from_started_run(record)
    }

    /// What each partition records of this build, whose run has the record `recorded`.
    pub(crate) fn split(
        &self,
        partitions: &PartitionRange,
        recorded: &RunBuild,
    ) -> impl Iterator<Item = (PartitionId, Build)> {
        partitions.ids().enumerate().map(|(index, id)| {
            let mut build = self.clone();
            if let Some(own) = recorded.period_inputs.get(index) {
                build.inputs = Input::from_messages(&own.inputs).into();
                let unready = own.unready_input.as_ref().map(Input::from_message);
                build.flaw = unready.map(InputFlaw::not_ready).map(Box::new);
            }
            (id, build)
        })
    }

    fn from_started_run(record: &RunRecord) -> Option<Build> {
        let deployment = record.context.deployment.as_ref()?;
        let build = deployment.build.as_ref()?;

        // A retry without a partition keeps steps however old they are, so its data is only as
        // recent as its first generation.
        let start_time = if record.context.partition.is_none() && record.generation > 0 {
            record.first_submitted_at()
        } else {
            build.start_time?
        };
        let started = Moment {
            stamp: Stamp(build.start_stamp),
            time: start_time,
        };
        let ended = build.end_stamp.map(|stamp| Moment {
            stamp: Stamp(stamp),
            // A restore ends a run without knowing when it really ended.
            time: record.ended_at.unwrap_or(start_time),
        });
        let unready_input = build.unready_input.as_ref().map(Input::from_message);
        let flaw = unready_input.map(InputFlaw::not_ready);

        let children = deployment.used_child_partitions();
        Some(Build {
            run: record.run_id.clone(),
            uid: record.uid().into(),
            generation: record.generation,
            version: deployment.version,
            kept_versions: deployment.kept_versions.as_slice().into(),
            status: record.status,
            started,
            first_started: deployment.write_stamp.map_or(started.stamp, Stamp),
            ended,
            invalidated: None,
            is_removed: false,
            inputs: Input::from_messages(&build.inputs).into(),
            flaw: flaw.map(Box::new),
            revision: build.revision_stamp.map_or(started.stamp, Stamp),
            result: build.result_digest,
            children: children.map(ChildBuild::from_message).collect(),
            inherited: BuildSource::from_messages(&record.context.inherited_sources).into(),
            references: UsedReference::all_of(&record.context),
        })
    }
}

impl InputFlaw {
    fn not_ready(input: Input) -> InputFlaw {
        InputFlaw::NotReady {
            partition: input
                .partitions
                .as_ref()
                .and_then(InputPartitions::to_single),
            pipeline: input.pipeline,
        }
    }
}

/// What a generation of a run was made from, as its record says. It is all that is needed of a run
/// to tell whether it is stale, so the index of finished runs has it too.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RecordedSources {
    pub build: BuildSummary,
    pub uid: String,
    pub sources: Vec<BuildSource>,
}

impl RecordedSources {
    /// None if no change of a deployed pipeline can make the run stale.
    pub fn of(record: &RunRecord) -> Option<RecordedSources> {
        let sources = BuildSource::of_record(record);
        (!sources.is_empty()).then(|| RecordedSources {
            build: BuildSummary::new(&record.run_id, record.generation, &record.context),
            uid: record.uid(),
            sources,
        })
    }
}

impl BuildSource {
    /// The sources of any run. One that is not of a deployed pipeline has only inherited ones.
    pub fn of_record(record: &RunRecord) -> Vec<BuildSource> {
        let context = &record.context;
        let Some(build) = Build::from_started_run(record) else {
            return BuildSource::from_messages(&context.inherited_sources);
        };
        let partitions = context.partition.as_ref().map(Partition::range);
        build.sources_of_range(&context.pipeline().into(), partitions)
    }

    /// The sources that a retry of a run inherits if it keeps any of its steps. With a partition, it
    /// keeps steps only if its inputs are unchanged.
    pub fn of_kept_steps(record: &RunRecord) -> Vec<BuildSource> {
        let context = &record.context;
        let mut sources = BuildSource::from_messages(&context.inherited_sources);
        if let (None, Some(build)) = (&context.partition, Build::from_started_run(record)) {
            for input in &build.inputs {
                let source = input.to_source(build.started.stamp);
                sources.extend(source.map(|own| own.inherited_through(context.pipeline())));
            }
        }
        sources
    }

    pub fn from_messages(messages: &[InheritedSource]) -> Vec<BuildSource> {
        messages.iter().filter_map(Self::from_message).collect()
    }

    fn from_message(message: &InheritedSource) -> Option<BuildSource> {
        let input = Input::from_message(message.input.as_ref()?);
        let pipeline = input.pipeline.clone();
        let partitions = |usage| Some(SourcePart::Partitions(usage, input.partitions.clone()?));
        let part = match message.kind() {
            InheritedSourceKind::Unspecified => return None,
            InheritedSourceKind::Version => SourcePart::Version(message.version),
            InheritedSourceKind::Input => partitions(PartitionUse::Input)?,
            InheritedSourceKind::Child => partitions(PartitionUse::Child)?,
            InheritedSourceKind::Objects => partitions(PartitionUse::Objects)?,
            InheritedSourceKind::UnreadyInput => SourcePart::Flaw(InputFlaw::not_ready(input)),
            InheritedSourceKind::Forgotten => SourcePart::Flaw(InputFlaw::Forgotten {
                pipeline: pipeline.clone(),
            }),
            InheritedSourceKind::InvalidatedRun => SourcePart::Flaw(InputFlaw::Invalidated {
                run: RunId::new(&message.run_id),
            }),
            InheritedSourceKind::Overwritten => SourcePart::Flaw(InputFlaw::Overwritten {
                run: RunId::new(&message.run_id),
            }),
        };
        Some(BuildSource {
            through: message.through.as_deref().map(Arc::from),
            pipeline,
            part,
            seen: Stamp(message.seen_stamp),
        })
    }

    pub fn to_message(&self) -> InheritedSource {
        let mut message = InheritedSource {
            seen_stamp: self.seen.0,
            through: self.through.as_deref().map(str::to_owned),
            ..InheritedSource::default()
        };
        let mut input = Input {
            pipeline: self.pipeline.clone(),
            partitions: None,
        };
        let kind = match &self.part {
            SourcePart::Version(version) => {
                message.version = *version;
                InheritedSourceKind::Version
            }
            SourcePart::Partitions(usage, partitions) => {
                input.partitions = Some(partitions.clone());
                match usage {
                    PartitionUse::Input | PartitionUse::AddedInput | PartitionUse::AssumedInput => {
                        InheritedSourceKind::Input
                    }
                    PartitionUse::Child => InheritedSourceKind::Child,
                    PartitionUse::Objects => InheritedSourceKind::Objects,
                }
            }
            SourcePart::Flaw(InputFlaw::NotReady { partition, .. }) => {
                input.partitions = partition.clone().map(InputPartitions::single);
                InheritedSourceKind::UnreadyInput
            }
            SourcePart::Flaw(InputFlaw::Forgotten { .. }) => InheritedSourceKind::Forgotten,
            SourcePart::Flaw(InputFlaw::Invalidated { run }) => {
                message.run_id = run.to_string();
                InheritedSourceKind::InvalidatedRun
            }
            SourcePart::Flaw(InputFlaw::Overwritten { run }) => {
                message.run_id = run.to_string();
                InheritedSourceKind::Overwritten
            }
        };
        message.set_kind(kind);
        message.input = Some(input.to_message());
        message
    }
}

impl Input {
    pub fn from_messages(messages: &[BuildInput]) -> Vec<Input> {
        messages.iter().map(Input::from_message).collect()
    }

    pub fn from_message(message: &BuildInput) -> Input {
        let periods = message.first.zip(message.last);
        let keys = if message.has_all_keys {
            InputKeys::All
        } else {
            InputKeys::One(PartitionKey::new(&message.key))
        };
        Input {
            pipeline: message.pipeline.as_str().into(),
            partitions: periods.map(|(first, last)| InputPartitions {
                first: PartitionNo(first),
                last: PartitionNo(last),
                keys,
            }),
        }
    }

    pub fn to_message(&self) -> BuildInput {
        let mut message = BuildInput {
            pipeline: self.pipeline.to_string(),
            ..BuildInput::default()
        };
        if let Some(partitions) = &self.partitions {
            message.first = Some(partitions.first.0);
            message.last = Some(partitions.last.0);
            match &partitions.keys {
                InputKeys::One(None) => {}
                InputKeys::One(Some(key)) => message.key = key.to_string(),
                InputKeys::All => message.has_all_keys = true,
            }
        }
        message
    }
}

impl ChildBuild {
    pub fn from_message(message: &ChildPartition) -> ChildBuild {
        ChildBuild {
            pipeline: message.pipeline.as_str().into(),
            partition: PartitionId {
                number: PartitionNo(message.period),
                key: PartitionKey::new(&message.key),
            },
            revision: Stamp(message.revision_stamp),
        }
    }

    pub fn to_message(&self, step: String) -> ChildPartition {
        let key = self.partition.key.as_ref();
        ChildPartition {
            step,
            pipeline: self.pipeline.to_string(),
            period: self.partition.number.0,
            key: key.map(ToString::to_string).unwrap_or_default(),
            revision_stamp: self.revision.0,
            is_discarded: false,
        }
    }
}

impl InputPlan {
    pub fn from_message(message: &BuildPlan) -> InputPlan {
        let periods = message.period_inputs.iter();
        InputPlan {
            seen: Stamp(message.seen_stamp),
            inputs: Input::from_messages(&message.inputs),
            period_inputs: Vec::from_iter(periods.map(|own| Input::from_messages(&own.inputs))),
        }
    }

    pub fn to_message(&self) -> BuildPlan {
        let period_inputs = self.period_inputs.iter().map(|inputs| PeriodInputs {
            inputs: inputs.iter().map(Input::to_message).collect(),
            unready_input: None,
        });
        BuildPlan {
            seen_stamp: self.seen.0,
            inputs: self.inputs.iter().map(Input::to_message).collect(),
            period_inputs: period_inputs.collect(),
        }
    }
}

impl DeployedPipeline {
    /// Whether a run with this context, and with the `settings` of its version, has the parameters
    /// that are deployed now.
    pub fn has_parameters_of(
        &self,
        context: &RunContext,
        settings: &PipelineSettings,
        parameters: &dyn Fn() -> Vec<(Arc<str>, Value)>,
    ) -> bool {
        let Some(deployment) = &context.deployment else {
            return false;
        };
        let version = self.current_version();
        let is_open = |name: &str| version.open_parameters.iter().any(|open| open == name);

        // Most runs need no digest: they have taken their values from the current version, and have no
        // arguments that change one.
        let has_no_overrides = deployment.matching_version == Some(version.number)
            || (deployment.arguments.is_empty() && deployment.trigger() != TriggerKind::Manual);
        if deployment.version == version.number && has_no_overrides {
            return true;
        }

        let mut parameters = context.with_references(&parameters());
        parameters.retain(|(name, _)| !is_open(name));
        version.parameters == parameters_digest(settings, &parameters)
    }
}

/// Hashes the parameters in which a run must equal the deployed version in order to count.
pub fn parameters_digest(settings: &PipelineSettings, parameters: &[(Arc<str>, Value)]) -> Digest {
    let compared: SortedMap<&str, &str> = parameters
        .iter()
        .filter(|(name, _)| is_compared_parameter(settings, name))
        .map(|(name, value)| (&**name, value.raw_json()))
        .collect();
    Digest::of_encoded(&compared)
}

/// The parameters that a version declares, but for which it was deployed without a value.
pub fn open_parameters(graph: &Graph, deployed: &[(Arc<str>, Value)]) -> Vec<String> {
    let declared = graph.parameters.iter().map(|parameter| &parameter.name);
    declared
        .filter(|name| is_compared_parameter(&graph.settings, name))
        .filter(|name| deployed.iter().all(|(other, _)| **other != ***name))
        .cloned()
        .collect()
}

/// False for the parameters that say what a run is for, and for hidden ones, which hold the
/// constants of a Python program and so belong to its code.
pub fn is_compared_parameter(settings: &PipelineSettings, name: &str) -> bool {
    let names_data = match &settings.partition {
        Some(partitioning) => partitioning.determines(name),
        None => settings.triggers.objects.is_some() && name == OBJECT_PARAMETER,
    };
    !names_data && !settings.binds(name) && !parameter::is_hidden(name)
}
