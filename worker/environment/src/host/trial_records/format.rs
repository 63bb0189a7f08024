//! The stored form of records: each has an envelope of its own, with a checksum.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::Outcome;

use super::RecordedProcess;

pub(super) const VERSION: u16 = 4;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Record {
    /// A supervisor was started.
    Opened { boot: String, mark: String },
    /// Written before the supervisor is asked for a process.
    Requested { fence: Fence, trial: RecordedTrial },
    /// The process has started.
    Started(RecordedProcess),
    /// The leader has acknowledged the trial, and no process of it is left.
    Acknowledged { fence: Fence },
    /// The process has ended.
    Finished(Outcome),
}

/// The identity of a trial; empty if the records were damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RecordedTrial {
    pub run: RunNo,
    pub path: Arc<str>,
    pub cpu_millis: u32,
}

impl Record {
    pub fn seal_into(&self, out: &mut Vec<u8>) {
        let body = encoding::encode(self);
        envelope::seal_into(EnvelopeKind::WorkerRecord, VERSION, &body, out);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::lease::{ExitReason, LogRange, TrialStatus};
    use dagmar_types::output::{OutputSource, OutputValue};
    use dagmar_types::time::{Span, WallTime};
    use dagmar_types::usage::ResourceUsage;
    use dagmar_types::value::Value;

    use super::*;

    fn full_outcome(status: TrialStatus) -> Outcome {
        let output = |name: &str, value: &str, source| OutputValue {
            name: name.into(),
            value: Value::from_raw_json(value),
            source,
        };
        Outcome {
            fence: Fence(258),
            status,
            started_at: WallTime(-5),
            duration: Span(7),
            outputs: vec![
                output("a", "1.10", OutputSource::File),
                output("b", "[]", OutputSource::Variable),
            ],
            artifacts: Vec::new(),
            metadata: Default::default(),
            log: Some(LogRange {
                fence: Fence(1),
                segment: 2,
                offset: 3,
                length: 4,
                dropped_bytes: 5,
                ..LogRange::default()
            }),
            last_lines: "é\nend".into(),
            usage: Some(ResourceUsage {
                cpu_time: Span(1),
                peak_memory: 2,
                requested_cpu_millis: 3,
                requested_memory: 4,
            }),
        }
    }

    /// One outcome of every status.
    fn full_outcomes() -> impl Iterator<Item = Outcome> {
        let failures = [
            ExitReason::Code(3),
            ExitReason::Signal(9),
            ExitReason::TimeLimit,
            ExitReason::NotStarted(-2),
            ExitReason::InvalidOutput,
            ExitReason::OutOfMemory,
            ExitReason::ProcessLimit,
            ExitReason::OutOfDisk,
        ];
        let statuses = failures.map(TrialStatus::Failed).into_iter();
        statuses
            .chain([TrialStatus::Succeeded, TrialStatus::Cancelled])
            .map(full_outcome)
    }

    #[test]
    fn records_match_the_golden_file() {
        let trial = RecordedTrial {
            run: RunNo(7),
            path: "m.1.s".into(),
            cpu_millis: 1_000,
        };
        let records = [
            Record::Opened {
                boot: "boot".to_owned(),
                mark: "mark".to_owned(),
            },
            Record::Requested {
                fence: Fence(258),
                trial,
            },
            Record::Started(RecordedProcess {
                fence: Fence(1),
                pid: 2,
                boot_us: 3,
            }),
            Record::Acknowledged { fence: Fence(9) },
        ];
        let finished = full_outcomes().map(Record::Finished);
        let records = Vec::from_iter(records.into_iter().chain(finished));
        let mut bytes = Vec::new();
        for record in records.iter() {
            record.seal_into(&mut bytes);
        }

        let golden = dagmar_support::golden::frozen("worker-records-v4.bin", &bytes);
        let mut rest = &golden[..];
        for record in records {
            let (body, after) =
                envelope::open_first(EnvelopeKind::WorkerRecord, VERSION, rest).unwrap();
            assert_eq!(encoding::decode(body), Ok(record));
            rest = after;
        }
    }
}
