//! Converts between the record of a build in the state and its copy in the context of its run.
//!
//! The context is archived with the run. A restore can therefore recreate the records of the builds
//! that have ended after its backup was taken.
//!
//! The functions at the end define which parameters must equal the deployed ones for a run to count
//! as a build.

use std::sync::Arc;

use dagmar_common::collections::SortedMap;
use dagmar_common::context::{BuildInput, BuildPlan, ChildPartition};
use dagmar_common::encoding;
use dagmar_common::graph::{Graph, OBJECT_PARAMETER, PipelineSettings};
use dagmar_common::ids::Digest;
use dagmar_common::parameter;
use dagmar_common::partition::{PartitionId, PartitionKey, PartitionNo};
use dagmar_common::value::Value;
use dagmar_record::RunRecord;

use super::build::{
    Build, ChildBuild, Input, InputFlaw, InputKeys, InputPartitions, InputPlan, Moment, Stamp,
};

impl Build {
    /// None unless this generation of the run has left the queue, and counts.
    pub fn from_record(record: &RunRecord) -> Option<Build> {
        let deployment = record.context.deployment.as_ref()?;
        let build = deployment.build.as_ref().filter(|build| build.counts)?;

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
        let flaw = unready_input.map(|input| InputFlaw::NotReady {
            partition: input
                .partitions
                .as_ref()
                .and_then(InputPartitions::to_single),
            pipeline: input.pipeline,
        });

        let children = deployment.used_child_partitions();
        Some(Build {
            run: record.run_id.clone(),
            uid: record.uid().into(),
            generation: record.generation,
            version: deployment.version,
            kept_versions: deployment.kept_versions.as_slice().into(),
            status: record.status,
            started,
            ended,
            invalidated: None,
            inputs: build.inputs.iter().map(Input::from_message).collect(),
            flaw: flaw.map(Box::new),
            revision: build.revision_stamp.map_or(started.stamp, Stamp),
            children: children.map(ChildBuild::from_message).collect(),
        })
    }
}

impl Input {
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
        InputPlan {
            seen: Stamp(message.seen_stamp),
            inputs: message.inputs.iter().map(Input::from_message).collect(),
        }
    }

    pub fn to_message(&self) -> BuildPlan {
        BuildPlan {
            seen_stamp: self.seen.0,
            inputs: self.inputs.iter().map(Input::to_message).collect(),
        }
    }
}

/// Hashes the parameters in which a run must equal the deployed version in order to count.
pub fn parameters_digest(settings: &PipelineSettings, parameters: &[(Arc<str>, Value)]) -> Digest {
    let compared: SortedMap<&str, &str> = parameters
        .iter()
        .filter(|(name, _)| is_compared_parameter(settings, name))
        .map(|(name, value)| (&**name, value.raw_json()))
        .collect();
    let mut bytes = Vec::new();
    encoding::encode_into(&compared, &mut bytes);
    Digest::of(&bytes)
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
