//! The rows of timelines, with their times.

use dagmar_types::graph::{CompositeMode, Condition, EdgeKind, SectionBuilder};
use dagmar_types::ids::LogIndex;

use super::super::fixture;
use super::super::json::tests::graph;
use super::*;
use crate::ApprovalDecision;

const SUBMIT_TIME: i64 = 1_763_640_131_869_129;

/// Each row as `path status ready+began+ended`, in microseconds since the submission.
fn rows(path: &str, statuses: &[NodeStatus]) -> Vec<String> {
    rows_of(&fixture::record(), path, statuses)
}

fn rows_of(record: &RunRecord, path: &str, statuses: &[NodeStatus]) -> Vec<String> {
    let query = TimelineQuery {
        path: path.to_owned(),
        statuses: statuses.to_vec(),
        limit: 10,
        ..<_>::default()
    };
    let entries = fixture::run_log().into_iter().map(Ok::<_, ()>);
    let timeline = timeline(&graph(), record, entries, &query).unwrap();
    let time =
        |at: Option<WallTime>| at.map_or("-".to_owned(), |at| (at.0 - SUBMIT_TIME).to_string());
    let row = |row: &TimelineRow| {
        let times = [row.ready_at, row.started_at, row.ended_at]
            .map(time)
            .join(" ");
        format!(
            "{} {:?} {times} {}",
            row.path,
            row.status,
            row.counts.total()
        )
    };
    timeline.rows.iter().map(row).collect()
}

#[test]
fn a_step_is_ready_when_everything_before_it_has_ended() {
    assert_eq!(
        rows("", &[]),
        [
            "extract Succeeded 0 1000 10299 0",
            "m Failed 10299 1000 10299 2",
            "report Skipped - - - 0"
        ]
    );
}

#[test]
fn attempts_before_a_retry_count_for_reused_steps_only() {
    let submitted_at = WallTime(SUBMIT_TIME + 5_000);
    let rows = rows_of(
        &RunRecord {
            generation: 1,
            submitted_at,
            ..fixture::record()
        },
        "",
        &[],
    );
    assert_eq!(rows[0], "extract Succeeded 5000 1000 10299 0");
    assert_eq!(rows[1], "m Failed - - - 2");
}

/// The rows of the whole run if one step of it has a condition.
fn rows_with(
    name: &str,
    (approval, ends_section): (Option<&str>, bool),
    change: impl Fn(&mut NodeRecord),
) -> Vec<TimelineRow> {
    let mut graph = graph();
    let section = graph.section(SectionNo(0));
    let node = section
        .nodes()
        .find(|node| section.name(*node) == name)
        .unwrap();
    graph.conditions = vec![Condition {
        section: SectionNo(0),
        node,
        when: None,
        referenced_steps: Vec::new(),
        finalizer: None,
        ends_section,
    }];
    if let Some(message) = approval {
        graph.waits = vec![dagmar_types::graph::Wait::Approval {
            approvers: Default::default(),
            message: message.to_owned(),
            show: Vec::new(),
            timeout: None,
        }];
        let old_kind = graph.root().kind(node);
        let approval = NodeKind::Wait(dagmar_types::ids::WaitNo(0));
        graph.sections[0].map_kinds(|kind| if kind == old_kind { approval } else { kind });
    }

    let mut run_log = fixture::run_log();
    for entry in &mut run_log {
        if let RunLogEntry::Node(node) = entry
            && *node.path == *name
        {
            change(node);
        }
    }

    let query = TimelineQuery {
        limit: 10,
        ..TimelineQuery::default()
    };
    let entries = run_log.into_iter().map(Ok::<_, ()>);
    timeline(&graph, &fixture::record(), entries, &query)
        .unwrap()
        .rows
}

fn approved(at: WallTime) -> Option<Box<ApprovalDecision>> {
    let by = "anna".to_owned();
    let comment = String::new();
    Some(Box::new(ApprovalDecision {
        is_approved: true,
        user: by,
        comment,
        decided_at: at,
    }))
}

#[test]
fn an_approval_ends_at_its_decision() {
    let decided_at = WallTime(SUBMIT_TIME + 871);
    let rows = rows_with("extract", (Some("sure?"), false), |node| {
        node.attempts.clear();
        node.approval = approved(decided_at);
    });
    assert_eq!(
        (rows[0].ended_at, rows[1].ready_at),
        (Some(decided_at), Some(decided_at))
    );
}

#[test]
fn a_finalizer_is_ready_when_its_section_has_ended() {
    let rows = rows_with("report", (None, true), |node| {
        let started_at = WallTime(SUBMIT_TIME + 20_000);
        node.status = NodeStatus::Succeeded;
        node.attempts = vec![AttemptRecord {
            started_at,
            ..fixture::attempt(1, None)
        }];
    });
    assert_eq!(rows[2].ready_at, Some(WallTime(SUBMIT_TIME + 10_299)));
}

#[test]
fn a_retried_step_lasts_as_long_as_its_latest_attempt() {
    let started_at = WallTime(SUBMIT_TIME + 115_000_000);
    let rows = rows_with("extract", (None, false), |node| {
        node.attempts.push(AttemptRecord {
            started_at,
            ..fixture::attempt(2, None)
        });
        let mut run = fixture::record();
        assert_eq!(TimeRange::of(node, &run).start(), Some(started_at));

        // The same holds after a later retry of the run has kept the step.
        run.generation = 2;
        run.submitted_at = WallTime(SUBMIT_TIME + 200_000_000);
        assert_eq!(TimeRange::of(node, &run).start(), Some(started_at));
    });
    assert_eq!(rows[0].started_at, Some(started_at));
}

#[test]
fn an_unreported_start_defaults_to_the_ready_time() {
    let rows = rows_with("extract", (None, false), |node| {
        node.status = NodeStatus::Leased;
        for attempt in node.attempts.iter_mut() {
            attempt.started_at = WallTime::default();
        }
    });
    let row = &rows[0];
    let submitted_at = Some(WallTime(SUBMIT_TIME));
    assert_eq!(
        (row.started_at, Some(row.attempts[0].started_at)),
        (submitted_at, submitted_at)
    );
}

#[test]
fn a_path_selects_its_direct_children() {
    assert_eq!(
        rows("m", &[]),
        ["m.0 Succeeded - - - 1", "m.1 Failed 10299 1000 10299 1"]
    );
    assert_eq!(rows("m.1", &[]), ["m.1.w Failed 10299 1000 10299 0"]);
    assert_eq!(rows("extract", &[]), ["extract Succeeded 0 1000 10299 0"]);
    assert_eq!(rows("m", &[NodeStatus::Succeeded]).len(), 1);
    assert!(rows("no", &[]).is_empty() && rows("m.1.no", &[]).is_empty());
}

#[test]
fn steps_of_an_iteration_are_ready_when_the_iteration_before_has_ended() {
    let mut run_log = fixture::run_log();
    let RunLogEntry::Node(first) = &mut run_log[3] else {
        panic!("the step of frame 0")
    };
    let started_at = WallTime(SUBMIT_TIME + 20_000);
    first.attempts = vec![AttemptRecord {
        started_at,
        ..fixture::attempt(1, None)
    }];
    let ready = |graph: &Graph| {
        ["m.0", "m.1"].map(|path| {
            let query = TimelineQuery {
                path: path.into(),
                limit: 1,
                ..Default::default()
            };
            let entries = run_log.iter().cloned().map(Ok::<_, ()>);
            let rows = timeline(graph, &fixture::record(), entries, &query)
                .unwrap()
                .rows;
            rows[0].ready_at.unwrap().0 - SUBMIT_TIME
        })
    };

    let mut graph = graph();
    let body = SectionNo(1);
    assert_eq!(ready(&graph), [10_299, 10_299], "map items are independent");

    graph.composites[0].mode = CompositeMode::Loop {
        body,
        max_iterations: 2,
        break_on: None,
        index_as: None,
    };
    assert_eq!(ready(&graph), [10_299, 29_299]);
}

#[test]
fn a_frame_lasts_until_an_approval_inside_is_decided() {
    let mut run_log = fixture::run_log();
    let decided_at = WallTime(SUBMIT_TIME + 20_871);
    let RunLogEntry::Node(first) = &mut run_log[3] else {
        panic!("the step of frame 0")
    };

    first.approval = approved(decided_at);
    let query = TimelineQuery {
        path: "m".into(),
        limit: 1,
        ..Default::default()
    };
    let entries = run_log.into_iter().map(Ok::<_, ()>);
    let rows = timeline(&graph(), &fixture::record(), entries, &query)
        .unwrap()
        .rows;
    assert_eq!(
        (rows[0].started_at, rows[0].ended_at),
        (Some(WallTime(SUBMIT_TIME + 10_299)), Some(decided_at))
    );
}

/// The paths of the critical rows, in the order of `failed_first`.
fn critical(graph: &Graph, run_log: &[RunLogEntry], path: &str) -> String {
    let query = TimelineQuery {
        path: path.into(),
        limit: 9,
        failed_first: true,
        ..<_>::default()
    };
    let entries = run_log.iter().cloned().map(Ok::<_, ()>);
    let rows = timeline(graph, &fixture::record(), entries, &query)
        .unwrap()
        .rows;
    let rows = rows.iter().filter(|row| row.is_critical);
    rows.map(|row| &*row.path).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_critical_path_follows_the_dependency_that_ended_last() {
    let mut section = SectionBuilder::default();
    let [slow, quick, join, side] =
        ["slow", "quick", "join", "side"].map(|name| section.node(name, NodeKind::Stub, true));
    for (from, to) in [(slow, join), (quick, join), (quick, side)] {
        section.edge(from, EdgeKind::Needs, to);
    }

    let graph = Graph {
        sections: vec![section.finish()],
        ..Graph::default()
    }
    .finish();
    let path_if_side_is = |status: NodeStatus| {
        let ended = |(name, index): (&str, u64)| NodeRecord {
            end_index: Some(LogIndex(index)),
            ..fixture::plain_node(name)
        };
        let mut nodes = [("slow", 5), ("quick", 3), ("join", 9), ("side", 7)].map(ended);
        nodes[3].status = status;
        critical(&graph, &nodes.map(RunLogEntry::Node), "")
    };
    assert_eq!(path_if_side_is(NodeStatus::Succeeded), "slow join");
    assert_eq!(path_if_side_is(NodeStatus::Leased), "quick side");
}

#[test]
fn the_critical_path_continues_into_the_last_item_or_every_iteration() {
    let mut graph = graph();
    let run_log = fixture::run_log();
    let paths = |graph: &Graph| ["", "m", "m.0", "m.1"].map(|path| critical(graph, &run_log, path));
    assert_eq!(paths(&graph), ["m extract", "m.1", "", "m.1.w"]);
    let body = SectionNo(1);
    graph.composites[0].mode = CompositeMode::Loop {
        body,
        max_iterations: 2,
        break_on: None,
        index_as: None,
    };
    assert_eq!(paths(&graph), ["m extract", "m.1 m.0", "m.0.w", "m.1.w"]);
}
