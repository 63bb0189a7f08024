//! The outcome of a trial: the only durable fact that a worker contributes.
//!
//! A trial is identified by the fence of its lease. The worker keeps the outcome until the leader
//! confirms that it is in the Raft log, so the same outcome can arrive more than once.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::artifact::Artifact;
use crate::encoding::encode;
use crate::ids::{Fence, ShortWorkerId};
use crate::metadata::StepMetadata;
use crate::output::{OutputSource, OutputValue};
use crate::time::{Span, WallTime};
use crate::usage::ResourceUsage;

/// The end of one trial, as its worker reports it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Outcome {
    pub fence: Fence,
    pub status: TrialStatus,
    /// The start by the worker's clock.
    pub started_at: WallTime,
    pub duration: Span,
    /// Sorted by name, without duplicates. Only the outputs of a success become parameters.
    pub outputs: Vec<OutputValue>,
    /// Sorted by key, without duplicates.
    pub artifacts: Vec<Artifact>,
    pub metadata: StepMetadata,
    /// Where the worker keeps stdout and stderr; None if the trial wrote nothing.
    pub log: Option<LogRange>,
    /// The last lines that a failed trial wrote; they are stored in the run log itself.
    pub last_lines: Arc<str>,
    /// None if no process ran, or if it ran where the worker cannot measure it.
    pub usage: Option<ResourceUsage>,
}

impl Outcome {
    /// An upper bound of the outcome's size in a message and in the log.
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 56;
        const FIXED_LOG: usize = 40;
        const FIXED_USAGE: usize = 40;
        const FIXED_OUTPUT: usize = 24;
        let outputs = self
            .outputs
            .iter()
            .map(|output| FIXED_OUTPUT + output.name.len() + output.value.raw_json().len());
        let log = if self.log.is_some() { FIXED_LOG } else { 0 };
        let usage = if self.usage.is_some() { FIXED_USAGE } else { 0 };
        let metadata = self.metadata.bytes(FIXED_OUTPUT);
        let artifacts = self.artifacts.iter().map(Artifact::bytes);
        let results: usize = outputs.chain(artifacts).sum();
        FIXED + log + usage + metadata + self.last_lines.len() + results
    }

    /// Discards the outputs, the artifacts and the metadata.
    pub fn clear_results(&mut self) {
        self.outputs = Vec::new();
        self.artifacts = Vec::new();
        self.metadata = StepMetadata::default();
    }

    pub fn has_results(&self) -> bool {
        !self.outputs.is_empty() || !self.artifacts.is_empty() || !self.metadata.is_empty()
    }

    /// Replaces the results by an error message. A success becomes a failure, since later steps
    /// would miss the outputs.
    pub fn with_invalid_outputs(mut self, reason: &str) -> Outcome {
        if self.status == TrialStatus::Succeeded {
            self.status = TrialStatus::Failed(ExitReason::InvalidOutput);
        }
        self.clear_results();
        self.last_lines = reason.into();
        self
    }

    /// Hashes the outcome, to distinguish it from another one under the same fence. The hash is not
    /// cryptographic: a worker trusted with the trial is trusted with its outcome, too.
    pub fn digest(&self) -> u64 {
        // Each optional part starts with a tag, so that one cannot be mistaken for another.
        const FILE_OUTPUT_TAG: u64 = 1;
        const VARIABLE_OUTPUT_TAG: u64 = 2;
        const LOG_TAG: u64 = 3;
        const USAGE_TAG: u64 = 4;
        const METADATA_TAG: u64 = 5;
        const ARTIFACT_TAG: u64 = 6;

        let Outcome {
            fence,
            status,
            started_at,
            duration,
            outputs,
            artifacts,
            metadata,
            log,
            last_lines,
            usage,
        } = self;

        let mut hasher = WordHasher(fence.hash());
        hasher.write_status(*status);
        hasher.write_words(&[started_at.0 as u64, duration.0]);
        for OutputValue {
            name,
            value,
            source,
        } in outputs
        {
            hasher.write_word(match source {
                OutputSource::File => FILE_OUTPUT_TAG,
                OutputSource::Variable => VARIABLE_OUTPUT_TAG,
            });
            hasher.write_text(name);
            hasher.write_text(value.raw_json());
        }
        for artifact in artifacts {
            hasher.write_word(ARTIFACT_TAG);
            hasher.write_bytes(&encode(artifact));
        }

        if !metadata.is_empty() {
            let encoded = encode(metadata);
            hasher.write_word(METADATA_TAG);
            hasher.write_bytes(&encoded);
        }

        if let Some(LogRange {
            fence,
            segment,
            offset,
            length,
            dropped_bytes,
            ..
        }) = log
        {
            hasher.write_words(&[
                LOG_TAG,
                fence.0,
                u64::from(*segment),
                *offset,
                *length,
                *dropped_bytes,
            ]);
        }

        if let Some(usage) = usage {
            hasher.write_words(&[USAGE_TAG, usage.cpu_time.0, usage.peak_memory]);
            hasher.write_words(&[usage.requested_cpu_millis.into(), usage.requested_memory]);
        }
        hasher.write_text(last_lines);
        // This is not a fence; it only borrows that hash function to mix the bits.
        Fence(hasher.0).hash()
    }
}

/// A hash that takes eight bytes at a time.
struct WordHasher(u64);

impl WordHasher {
    fn write_word(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    }

    fn write_words(&mut self, words: &[u64]) {
        for word in words.iter() {
            self.write_word(*word);
        }
    }

    fn write_status(&mut self, status: TrialStatus) {
        let (kind, detail) = match status {
            TrialStatus::Succeeded => (0, 0),
            TrialStatus::Cancelled => (1, 0),
            TrialStatus::Failed(ExitReason::Code(code)) => (2, u64::from(code)),
            TrialStatus::Failed(ExitReason::Signal(signal)) => (3, u64::from(signal)),
            TrialStatus::Failed(ExitReason::TimeLimit) => (4, 0),
            TrialStatus::Failed(ExitReason::NotStarted(errno)) => (5, errno as u64),
            TrialStatus::Failed(ExitReason::InvalidOutput) => (6, 0),
            TrialStatus::Failed(ExitReason::OutOfMemory) => (7, 0),
            TrialStatus::Failed(ExitReason::ProcessLimit) => (8, 0),
            TrialStatus::Failed(ExitReason::OutOfDisk) => (9, 0),
            TrialStatus::Failed(ExitReason::OutOfGpuMemory) => (10, 0),
        };
        self.write_words(&[kind, detail]);
    }

    fn write_text(&mut self, text: &str) {
        self.write_bytes(text.as_bytes());
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_word(bytes.len() as u64);
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_word(u64::from_le_bytes(word));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TrialStatus {
    Succeeded,
    Failed(ExitReason),
    /// Stopped because its run was cancelled.
    Cancelled,
}

/// The machine-readable cause of a failure; [`Outcome::last_lines`] is for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ExitReason {
    Code(u8),
    Signal(u8),
    /// The time limit of the attempt passed.
    TimeLimit,
    /// The program could not be started; holds the errno.
    NotStarted(i32),
    /// The outputs or exports could not be parsed, or were too large.
    InvalidOutput,
    /// Killed above its memory limit, or because its host had no memory left.
    OutOfMemory,
    /// Killed for starting more processes and threads than its worker allows.
    ProcessLimit,
    /// Its files filled the disk of its worker.
    OutOfDisk,
    /// Its framework needed more memory than its share of a GPU has.
    OutOfGpuMemory,
}

/// Where the stdout and stderr of a trial are. A worker appends the output of all its trials to
/// shared segment files, in chunks that each carry the fence of their trial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LogRange {
    /// The worker that has the segment. The coordinator sets this to the holder of the lease, so a
    /// worker cannot point at the output of another.
    pub worker: ShortWorkerId,
    /// The trial whose chunks these are; chunks of concurrent trials lie between them.
    pub fence: Fence,
    pub segment: u32,
    pub offset: u64,
    pub length: u64,
    /// Bytes that were read but not kept, because the output was too long.
    pub dropped_bytes: u64,
}

impl LogRange {
    /// True if the process that captured the output died before it recorded the range; the chunks
    /// can still be found by their fence.
    pub fn is_truncated(&self) -> bool {
        self.length == 0 && self.dropped_bytes == 0
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::collections::SortedSet;
    use crate::ids::Digest;
    use crate::value::Value;

    #[test]
    fn every_field_of_an_outcome_affects_its_digest() {
        let output = |name: &str, value: &str, source| OutputValue {
            name: name.into(),
            value: Value::infer(value),
            source,
        };

        let plain = Outcome {
            fence: Fence(7),
            status: TrialStatus::Succeeded,
            started_at: WallTime(5),
            duration: Span(9),
            outputs: Vec::new(),
            artifacts: Vec::new(),
            metadata: Default::default(),
            log: None,
            last_lines: "".into(),
            usage: None,
        };
        let range = LogRange {
            fence: Fence(7),
            segment: 1,
            offset: 2,
            length: 3,
            dropped_bytes: 4,
            ..LogRange::default()
        };
        let ended = |status| Outcome {
            status,
            ..plain.clone()
        };
        let wrote = |outputs: &[OutputValue]| Outcome {
            outputs: outputs.to_vec(),
            ..plain.clone()
        };
        let file = OutputSource::File;
        let variable = OutputSource::Variable;
        let logged = |range| Outcome {
            log: Some(range),
            ..plain.clone()
        };
        let used = |usage| Outcome {
            usage: Some(usage),
            ..plain.clone()
        };
        let traced = |byte| {
            let mut outcome = plain.clone();
            outcome.metadata.trace = Some(Digest([byte; 32]));
            outcome
        };
        let stored = |byte| Outcome {
            artifacts: vec![Artifact::File(crate::artifact::ArtifactFile {
                path: "x".into(),
                blob: Digest([byte; 32]),
                size: 1,
                is_executable: false,
                is_stored: true,
            })],
            ..plain.clone()
        };
        let idle = ResourceUsage::default();
        let all = [
            plain.clone(),
            Outcome {
                fence: Fence(8),
                ..plain.clone()
            },
            Outcome {
                started_at: WallTime(6),
                ..plain.clone()
            },
            Outcome {
                duration: Span(10),
                ..plain.clone()
            },
            Outcome {
                last_lines: "oh".into(),
                ..plain.clone()
            },
            traced(1),
            traced(2),
            stored(1),
            stored(2),
            ended(TrialStatus::Cancelled),
            ended(TrialStatus::Failed(ExitReason::Code(1))),
            ended(TrialStatus::Failed(ExitReason::Code(2))),
            ended(TrialStatus::Failed(ExitReason::Signal(1))),
            ended(TrialStatus::Failed(ExitReason::TimeLimit)),
            ended(TrialStatus::Failed(ExitReason::NotStarted(-1))),
            ended(TrialStatus::Failed(ExitReason::InvalidOutput)),
            ended(TrialStatus::Failed(ExitReason::OutOfMemory)),
            ended(TrialStatus::Failed(ExitReason::ProcessLimit)),
            ended(TrialStatus::Failed(ExitReason::OutOfDisk)),
            ended(TrialStatus::Failed(ExitReason::OutOfGpuMemory)),
            used(idle),
            used(ResourceUsage {
                cpu_time: Span(1),
                ..idle
            }),
            used(ResourceUsage {
                peak_memory: 1,
                ..idle
            }),
            used(ResourceUsage {
                requested_cpu_millis: 1,
                ..idle
            }),
            used(ResourceUsage {
                requested_memory: 1,
                ..idle
            }),
            wrote(&[output("x", "1", file)]),
            wrote(&[output("x", "1", variable)]),
            wrote(&[output("x", "12", file)]),
            wrote(&[output("x1", "2", file)]),
            wrote(&[output("x", "1", file), output("y", "1", file)]),
            wrote(&[output("x", "\"longer than a word\"", file)]),
            logged(range),
            logged(LogRange {
                dropped_bytes: 5,
                ..range
            }),
        ];
        let digests: SortedSet<u64> = all.iter().map(Outcome::digest).collect();
        assert_eq!(digests.len(), all.len());
        assert_eq!(plain.digest(), plain.clone().digest());
    }
}
