//! A run record with every field in use, for the tests of this module.

use std::sync::Arc;

use dagmar_types::cache_status::{CacheStatus, ReplayStatus};
use dagmar_types::changed_files::ChangedFiles;
use dagmar_types::context::{CodeIdentity, ExecutorConfig, RunContext, Submitter};
use dagmar_types::data::TreeRef;
use dagmar_types::ids::{Digest, Fence, LogIndex, RunId};
use dagmar_types::lease::{ExitReason, LogRange};
use dagmar_types::metadata::{GlobalHashes, MetadataFields, StepAdoption, StepMetadata};
use dagmar_types::race::Race;
use dagmar_types::scratch_files::ScratchFiles;
use dagmar_types::step_metrics::{LastValue, MetricSummary};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::unstored_files::{UnstoredFile, UnstoredFiles};
use dagmar_types::usage::{GpuUsage, ResourceUsage};
use dagmar_types::value::Value;

use super::archive_format::{ArchiveManifest, SegmentInfo};
use super::{
    AttemptRecord, AttemptStatus, FrameRecord, NodeCounts, NodeRecord, NodeStatus, RunLogEntry,
    RunRecord, RunStatus,
};

const SUBMIT_TIME: i64 = 1_763_640_131_869_129;

fn values(pairs: &[(&str, &str)]) -> Vec<(Arc<str>, Value)> {
    pairs
        .iter()
        .map(|(name, value)| (Arc::from(*name), Value::infer(value)))
        .collect()
}

pub fn record() -> RunRecord {
    RunRecord {
        run_id: RunId::new("greedy-yonath-1608"),
        tag: "weekly".to_owned(),
        generation: 0,
        graph: Digest::of(b"a graph"),
        status: RunStatus::Failed,
        hold: None,
        reason: String::new(),
        submitted_at: WallTime(SUBMIT_TIME),
        ended_at: Some(WallTime(SUBMIT_TIME + 1_200_000)),
        initial_parameters: values(&[("items", "[1,2]"), ("n", "4")]),
        final_parameters: values(&[("items", "[1,2]"), ("n", "5")]),
        context: RunContext {
            submitter: Some(Submitter {
                name: "anna".to_owned(),
                role: "operator".to_owned(),
            }),
            client_host: "here".to_owned(),
            pipeline_file: "hello.yaml".to_owned(),
            executor: Some(ExecutorConfig {
                kind: "local".to_owned(),
                ..ExecutorConfig::default()
            }),
            ..RunContext::default()
        },
        counts: NodeCounts {
            succeeded: 2,
            failed: 2,
            skipped: 1,
            ..NodeCounts::default()
        },
        first_index: LogIndex(2),
        last_index: LogIndex(9),
    }
}

pub fn code() -> CodeIdentity {
    CodeIdentity {
        since: WallTime(SUBMIT_TIME),
        identifier: "ff60e7fa379c38adaa03755977057cd10acc4baa".to_owned(),
        kind: "git".to_owned(),
        dependable: false,
        url: "https://example.org/house.git".to_owned(),
        message: "changes found in square.py".to_owned(),
        ..CodeIdentity::default()
    }
}

pub fn manifest() -> ArchiveManifest {
    let digest = Digest::of(b"a segment");
    ArchiveManifest {
        record: record(),
        pipeline: "hello".to_owned(),
        segments: vec![SegmentInfo {
            digest,
            bytes: 77,
            entries: 5,
        }],
        logs: vec!["0".to_owned()],
        binary_version: "1.2.3".to_owned(),
    }
}

pub fn plain_node(path: &str) -> NodeRecord {
    NodeRecord {
        path: path.into(),
        status: NodeStatus::Succeeded,
        reason: "".into(),
        attempts: Vec::new(),
        end_index: Some(LogIndex(3)),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        exported: Vec::new(),
        frame_count: 0,
        approval: None,
        wait_ended_at: None,
    }
}

pub fn attempt(number: u32, reason: Option<ExitReason>) -> AttemptRecord {
    let failed = reason.is_some();
    AttemptRecord {
        number,
        status: if failed {
            AttemptStatus::Failed
        } else {
            AttemptStatus::Succeeded
        },
        reason,
        started_at: WallTime(SUBMIT_TIME + 1_000),
        duration: Span(9_299),
        worker: "here".into(),
        log: Some(LogRange {
            fence: Fence(7),
            segment: 0,
            offset: 10,
            length: 33,
            dropped_bytes: 0,
            ..LogRange::default()
        }),
        last_lines: if failed {
            "no\u{1b}[2J good".into()
        } else {
            "".into()
        },
        usage: Some(ResourceUsage {
            cpu_time: Span(4_200),
            peak_memory: 31_000_000,
            requested_cpu_millis: 500,
            requested_memory: 0,
        }),
        parameters: values(&[("x", "1")]),
        artifacts: Vec::new(),
        grant_index: LogIndex(4),
        record_index: LogIndex(5),
        ranks: Vec::new(),
    }
}

/// A step, a map over two items of which one failed, and a step that was skipped.
pub fn run_log() -> Vec<RunLogEntry> {
    let frame = |path: &str, label: &str, status| {
        RunLogEntry::Frame(FrameRecord {
            path: path.into(),
            label: label.into(),
            status,
            added: None,
        })
    };

    let failed = NodeStatus::Failed;
    vec![
        RunLogEntry::Node(NodeRecord {
            attempts: vec![attempt(1, Some(ExitReason::Code(1))), attempt(2, None)],
            outputs: values(&[("n", "5")]),
            ..plain_node("extract")
        }),
        RunLogEntry::Node(NodeRecord {
            status: failed,
            frame_count: 2,
            ..plain_node("m")
        }),
        frame("m.0", "1", NodeStatus::Succeeded),
        RunLogEntry::Node(plain_node("m.0.w")),
        frame("m.1", "2", failed),
        RunLogEntry::Node(NodeRecord {
            status: failed,
            attempts: vec![attempt(1, Some(ExitReason::Signal(9)))],
            ..plain_node("m.1.w")
        }),
        RunLogEntry::Node(NodeRecord {
            status: NodeStatus::Skipped,
            reason: "upstream failed: m".into(),
            ..plain_node("report")
        }),
    ]
}

/// Metadata in which every field that a record can have is set.
pub fn full_metadata() -> StepMetadata {
    let loss = LastValue {
        json: "0.5".into(),
        count: 2,
        is_tracked: true,
    };
    StepMetadata::from(MetadataFields {
        metrics: MetricSummary {
            last_values: [("loss".into(), loss)].into(),
            is_partial: true,
        },
        code_identities: [("docker".into(), "sha256:1".into())].into(),
        trace: Some(Digest([1; 32])),
        environment: Some(Digest([2; 32])),
        cache: Some(Box::new(CacheStatus::Miss {
            since: Some("etl-7/load".into()),
            reasons: vec!["a.csv changed".into()],
            not_stored: Some("it used the network".into()),
            has_clues: true,
        })),
        replay: Some(Box::new(ReplayStatus {
            is_recorded: true,
            changes: vec!["parameter rate changed".into()],
            unrestored: vec!["b.csv".into()],
        })),
        adoption: Some(Box::new(StepAdoption {
            user: "anna".into(),
            reason: "loaded by hand".into(),
            adopted_at: WallTime(3),
        })),
        changed_files: vec![ChangedFiles {
            first: "a.csv".into(),
            last: "b.csv".into(),
            step: "load".into(),
        }],
        unstored_files: Some(Box::new(UnstoredFiles {
            largest: vec![UnstoredFile {
                path: "a.log".into(),
                size: 10,
            }],
            count: 1,
        })),
        scratch_files: Some(Box::new(ScratchFiles {
            kept: Some(TreeRef {
                root: Digest([3; 32]),
                hash: Digest([4; 32]),
                files: 5,
                size: 6,
            }),
            dropped: Some("core (over the limit of the run)".into()),
        })),
        cold_start: Some("torch".into()),
        gpu: Some(Box::new(GpuUsage {
            model: "NVIDIA H200".into(),
            driver: "580.159".into(),
            requested_millis: 500,
            utilization_percent: Some(97),
            peak_memory_bytes: 12_000_000_000,
        })),
        has_missed_gpu: true,
        globals: Some(Box::new(GlobalHashes {
            salt: "00ff".into(),
            hashes: [("config.RATE".into(), "1a2b3c4d".into())].into(),
        })),
        exception: Some("['builtins:KeyError']".into()),
        races: vec![Race {
            path: "best.pt".into(),
            step: "each.0.fit".into(),
            other: "each.1.fit".into(),
            is_written_by_both: true,
            is_error: false,
        }],
        awaits_repetition: false,
        requested_files: Default::default(),
    })
}
