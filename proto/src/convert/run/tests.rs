//! Tests that messages survive a round trip and that invalid ones are refused.

use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_run_log::timeline::TimelineRow;
use dagmar_run_log::watch::{AttemptEnd, RunChange, RunProgress, StepChange, StepProgress};
use dagmar_run_log::{AttemptStatus, FrameRecord, NodeCounts, NodeStatus, RunStatus};
use dagmar_types::artifact::{Artifact, ArtifactFile};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Digest, Fence, LogIndex, RequestId};
use dagmar_types::lease::{ExitReason, LogRange};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;

use super::*;

fn record() -> RunRecord {
    RunRecord {
        run_id: RunId::new("greedy-yonath-1608"),
        tag: "weekly".into(),
        generation: 2,
        graph: Digest::of(b"graph"),
        status: RunStatus::Cancelled,
        hold: None,
        reason: "cancelled by anna".into(),
        submitted_at: WallTime(1_702_656_531_869_129),
        ended_at: Some(WallTime(-1)),
        initial_parameters: vec![("n".into(), Value::infer("4"))],
        final_parameters: vec![("n".into(), Value::infer("[1,2]"))],
        context: RunContext {
            jobs: Some(3),
            ..RunContext::default()
        },
        counts: NodeCounts {
            succeeded: 1 << 40,
            cancelled: 3,
            ..NodeCounts::default()
        },
        first_index: LogIndex(1),
        last_index: LogIndex(u64::MAX),
    }
}

fn artifact(path: &str) -> Artifact {
    Artifact::File(ArtifactFile {
        path: path.into(),
        blob: dagmar_types::ids::Digest::of(path.as_bytes()),
        size: 1,
        is_executable: true,
        is_stored: true,
    })
}

fn node(reason: ExitReason) -> NodeRecord {
    let attempt = AttemptRecord {
        number: 1,
        status: AttemptStatus::Failed,
        reason: Some(reason),
        started_at: WallTime(5),
        duration: Span(9_299),
        worker: "here".into(),
        log: Some(LogRange {
            fence: Fence(9),
            segment: 1,
            offset: 2,
            length: 3,
            dropped_bytes: 4,
            ..LogRange::default()
        }),
        last_lines: "no".into(),
        usage: Some(dagmar_types::usage::ResourceUsage {
            cpu_time: Span(1),
            peak_memory: 2,
            requested_cpu_millis: 3,
            requested_memory: 4,
        }),
        parameters: vec![("x".into(), Value::text("1"))],
        artifacts: vec![artifact("data")],
        grant_index: LogIndex(4),
        record_index: LogIndex(5),
        ranks: Vec::new(),
    };
    NodeRecord {
        path: "m.1.w".into(),
        status: NodeStatus::Failed,
        reason: "".into(),
        attempts: vec![attempt],
        end_index: Some(LogIndex(0)),
        outputs: vec![("y".into(), Value::infer("true"))],
        artifacts: vec![artifact("model")],
        metadata: Default::default(),
        exported: vec!["y".into()],
        frame_count: 0,
        approval: None,
        wait_ended_at: None,
    }
}

#[test]
fn records_and_run_logs_round_trip() {
    let message = v1::RunRecord::from(&record());
    assert_eq!(RunRecord::try_from(message), Ok(record()));
    let reasons = [
        ExitReason::Code(255),
        ExitReason::Signal(9),
        ExitReason::TimeLimit,
        ExitReason::NotStarted(-2),
        ExitReason::InvalidOutput,
        ExitReason::OutOfMemory,
        ExitReason::ProcessLimit,
        ExitReason::OutOfDisk,
        ExitReason::OutOfGpuMemory,
    ];
    for reason in reasons {
        let entries = [
            RunLogEntry::Node(node(reason)),
            RunLogEntry::Frame(FrameRecord {
                path: "m.1".into(),
                label: "b".into(),
                status: NodeStatus::Ready,
                added: None,
            }),
            RunLogEntry::Repeated(RepeatedFrames {
                composite: "m".into(),
                first_index: 2,
                count: 2,
                labels: vec!["c".into(), "d".into()],
                status: NodeStatus::Skipped,
                nodes: vec![node(reason)],
            }),
        ];
        for entry in entries {
            assert_eq!(
                RunLogEntry::try_from(v1::RunLogEntry::from(&entry)),
                Ok(entry)
            );
        }
    }
}

#[test]
fn changes_round_trip() {
    let step = StepChange {
        at: WallTime(7),
        path: "a".into(),
        status: NodeStatus::Ready,
        attempt: 2,
        ended: Some(AttemptEnd {
            number: 1,
            status: AttemptStatus::Failed,
            reason: Some(ExitReason::Code(1)),
            duration: Span(4),
            last_line: "no".into(),
            is_cached: true,
        }),
        reason: "".into(),
        item: "north".into(),
        index: LogIndex(11),
    };
    let changes = [
        RunChange::Started { at: WallTime(3) },
        RunChange::Step(step),
        RunChange::Missed { count: 9 },
        RunChange::Warning {
            at: WallTime(4),
            path: "each.1.tune".into(),
            message: "new call".into(),
        },
        RunChange::Ended {
            at: WallTime(9),
            status: RunStatus::Failed,
            reason: "time limit".into(),
        },
    ];
    for change in changes {
        assert_eq!(
            RunChange::try_from(v1::WatchRunResponse::from(&change)),
            Ok(change)
        );
    }
}

#[test]
fn a_timeline_row_has_a_step_path_and_each_time_under_its_name() {
    let step = node(ExitReason::TimeLimit);
    let row = TimelineRow {
        path: step.path,
        ready_at: Some(WallTime(1_000_000)),
        started_at: Some(WallTime(2_000_000)),
        ended_at: Some(WallTime(3_000_000)),
        attempts: step.attempts,
        outputs: step.outputs,
        ..TimelineRow::default()
    };

    let message = v1::TimelineRow::from(&row);
    assert_eq!(message.path, "m[1].w");
    let times = [message.ready_time, message.start_time, message.end_time];
    assert_eq!(times.map(|time| time.unwrap().seconds), [1, 2, 3]);
    assert_eq!(TimelineRow::try_from(message), Ok(row));
}

#[test]
fn progress_round_trips_and_a_missing_field_is_named() {
    let step = StepProgress {
        name: "m.1.inner".into(),
        status: NodeStatus::Leased,
        attempt: 1,
        started_at: Some(WallTime(5)),
        duration: None,
        is_map: true,
        frame_count: 4,
        succeeded_frame_count: 2,
        failed_frame_count: 1,
        counts: record().counts,
        reason: "".into(),
        is_cached: false,
    };
    let progress = RunProgress {
        summary: RunSummary::of(&record(), "p"),
        steps: Vec::new(),
        omitted_step_count: 3,
        nested_maps: vec![step],
    };

    let mut message = v1::GetProgressResponse::from(&progress);
    assert_eq!(message.nested_maps[0].name, "m[1].inner");
    assert_eq!(RunProgress::try_from(message.clone()), Ok(progress));

    message.nested_maps[0].counts = None;
    assert_eq!(
        RunProgress::try_from(message),
        Err(MalformedMessage("counts"))
    );
}

#[test]
fn lists_round_trip_with_a_bounded_page_size() {
    let query_of = |limit| ListRunsQuery {
        statuses: vec![RunStatus::Failed],
        since: Some(WallTime(5)),
        parameters: [("n".to_owned(), "4".to_owned())].into(),
        limit,
        ..ListRunsQuery::default()
    };
    for (limit, expected) in [(0, 100), (7, 7), (5_000, 1_000), (usize::MAX, 1_000)] {
        let message = v1::ListRunsRequest::from(&query_of(limit));
        assert_eq!(ListRunsQuery::try_from(message), Ok(query_of(expected)));
    }

    let run = record();
    let page = RunPage {
        runs: vec![RunSummary::of(&run, "p")],
        next_page_token: "next".into(),
        parameters: [(run.run_id, run.initial_parameters)].into(),
    };
    let message = v1::ListRunsResponse::from(&page);
    assert_eq!(RunPage::try_from(message), Ok(page));
}

#[test]
fn a_submission_round_trips_sorted_and_an_invalid_one_is_rejected() {
    let submission_of = |names: &[&str]| Submission {
        request: RequestId(7 << 100),
        run: RunId::new("r"),
        is_id_generated: true,
        tag: "t".into(),
        graph: bytes::Bytes::from_static(b"graph"),
        parameters: names
            .iter()
            .map(|name| ((*name).into(), Value::text("v")))
            .collect(),
        context: Default::default(),
    };

    let decoded = submission(submit_request(submission_of(&["b", "a"])));
    assert_eq!(decoded, Ok(submission_of(&["a", "b"])));
    assert!(submission(submit_request(submission_of(&["a", "a"]))).is_err());

    let mut message = submit_request(submission_of(&["a"]));
    message.request_id.pop();
    assert_eq!(submission(message), Err(MalformedMessage("request_id")));

    let mut message = submit_request(submission_of(&["a"]));
    message.parameters[0].json = "{".into();
    assert_eq!(submission(message), Err(MalformedMessage("json")));
}

#[test]
fn an_artifact_outside_the_directory_of_its_step_is_refused() {
    let mut message = v1::NodeRecord::from(&node(ExitReason::Code(1)));
    message.artifacts[0].path = "../model".into();
    assert_eq!(
        NodeRecord::try_from(message),
        Err(MalformedMessage("artifact"))
    );
}
