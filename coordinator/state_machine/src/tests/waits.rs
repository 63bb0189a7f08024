//! Waits, polls, timeouts of approvals, and child runs.

use dagmar_interpreter::query::{ChildRequest, DecisionKind};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::{AttemptStatus, NodeRecord, RunStatus};
use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::reply::Reply;
use dagmar_types::context::{ExecutorConfig, ParentRun, RunContext, RunDeployment};
use dagmar_types::graph::{Graph, PollPolicy, StepArgument, Wait};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

use super::builder::{Step, graph, task, wait};
use super::harness::Harness;
use super::random::records;
use crate::command::Command;

const MINUTE: Span = Span::from_secs(60);

fn advance(harness: &mut Harness, seconds: u64) {
    harness.time += Span::from_secs(seconds).0;
    harness.apply(vec![Command::Continue]);
    harness.settle();
}

fn record(harness: &Harness, run: RunNo, path: &str) -> NodeRecord {
    records(harness, run)
        .into_iter()
        .find(|node| &*node.path == path)
        .unwrap()
}

fn polled(timeout: Option<Span>) -> Graph {
    let mut graph = graph(&[task("p")]);
    graph.tasks[0].poll = Some(PollPolicy {
        every: MINUTE,
        timeout,
    });
    graph
}

pub fn child_step() -> Step {
    let arguments = vec![StepArgument::Parameter {
        name: "to".into(),
        from: "target".into(),
    }];
    wait(
        "c",
        Wait::Run {
            output: None,
            pipeline: "report".to_owned(),
            arguments,
        },
    )
}

pub fn child_request(harness: &Harness, run: RunNo) -> Option<ChildRequest> {
    match harness.state.decision_request(run, 0)?.kind {
        DecisionKind::Child(request) => Some(*request),
        other => panic!("{other:?}"),
    }
}

/// Submits a run, and returns its number unless it is refused.
fn submit_with(harness: &mut Harness, graph: &Graph, context: &RunContext) -> Option<RunNo> {
    let id = format!("run-{}", harness.state.last_run.0 + 1);
    let mut submit = harness.submission(&id, graph, &[("target", "prod")]);
    submit.context = context.to_bytes().to_vec();
    harness.expect_run(graph);
    let reply = harness.apply(vec![Command::Submit(submit)]).remove(0);
    harness.settle();
    match reply {
        Reply::Submitted { number, .. } => Some(number),
        _ => None,
    }
}

pub fn submit_child(harness: &mut Harness, graph: &Graph, parent: &ParentRun) -> Option<RunNo> {
    let pipeline = "report".to_owned();
    let parent = Some(parent.clone());
    let deployment = Some(RunDeployment {
        pipeline,
        parent,
        ..RunDeployment::default()
    });
    submit_with(
        harness,
        graph,
        &RunContext {
            deployment,
            ..RunContext::default()
        },
    )
}

/// A parent with the step `c`, and its child with the task `x`.
fn family() -> (Harness, RunNo, RunNo) {
    let mut harness = Harness::new(4);
    let parent = harness.submit(&graph(&[child_step()]), &[("target", "prod")]);
    let link = child_request(&harness, parent).unwrap().parent;
    let child = submit_child(&mut harness, &graph(&[task("x")]), &link).unwrap();
    (harness, parent, child)
}

#[test]
fn a_duration_ends_on_time_and_holds_no_worker() {
    let mut harness = Harness::new(1);
    let run = harness.submit(
        &graph(&[wait("w", Wait::Duration(MINUTE)).next("a"), task("a")]),
        &[],
    );
    advance(&mut harness, 59);
    assert!(harness.running.is_empty());

    let description = "waiting until 2023-11-14T22:14:20Z".into();
    assert_eq!(
        harness.wait_reasons(run, Some("w")),
        [WaitReason::Waiting { description }]
    );

    advance(&mut harness, 1);
    assert_eq!(harness.running_paths(), ["a"]);
    let ended = record(&harness, run, "w");
    assert_eq!(&*ended.reason, "waited 1m");
    assert_eq!(
        ended.wait_ended_at.unwrap().rfc3339_seconds(),
        "2023-11-14T22:14:20Z"
    );
}

#[test]
fn a_cancelled_wait_leaves_no_timer() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[wait("w", Wait::Duration(MINUTE))]), &[]);
    harness.cancel(run);
    assert_eq!(harness.run_result(run), "run ⊘");
    assert_eq!(harness.state.timers.earliest(), None);
}

#[test]
fn a_time_follows_the_wall_clock() {
    let graph = graph(&[wait("w", Wait::Time("${day}T22:14:20Z".to_owned()))]);

    // The leader's clock is set back.
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph, &[("day", "2023-11-14")]);
    harness.wall_offset = -10_000_000;
    advance(&mut harness, 69);
    assert!(harness.ended.is_empty());

    advance(&mut harness, 1);
    assert_eq!(harness.run_result(run), "run ✓");

    // Log time stands still for 50 seconds without a leader.
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph, &[("day", "2023-11-14")]);
    harness.wall_offset = 50_000_000;
    harness.restart_worker(1);
    advance(&mut harness, 9);
    assert!(harness.ended.is_empty());

    advance(&mut harness, 1);
    assert_eq!(harness.run_result(run), "run ✓");

    let run = harness.submit(&graph, &[("day", "soon")]);
    assert_eq!(harness.run_result(run), "run ✗");
    assert!(
        record(&harness, run, "w")
            .reason
            .ends_with("found `soonT22:14:20Z`")
    );
}

#[test]
fn an_approval_times_out() {
    let approval = Wait::Approval {
        message: String::new(),
        show: Vec::new(),
        timeout: Some(MINUTE),
        approvers: Default::default(),
    };
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[wait("ok", approval)]), &[]);
    advance(&mut harness, 60);
    assert_eq!(harness.run_result(run), "run ✗");
    assert_eq!(
        &*record(&harness, run, "ok").reason,
        "timed out: not approved within 1m"
    );
}

#[test]
fn polls_use_no_attempts_and_no_memory() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&polled(None), &[]);
    for _ in 0..300 {
        harness.fail("p");
        assert!(!harness.state.has_leases());
        assert!(
            record(&harness, run, "p")
                .reason
                .starts_with("not ready (exit 1); next poll at")
        );
        advance(&mut harness, 60);
    }

    harness.succeed("p", &[]);
    assert_eq!(harness.run_result(run), "run ✓");
    let attempts = record(&harness, run, "p").attempts;
    let attempts: Vec<_> = attempts
        .iter()
        .map(|attempt| (attempt.number, attempt.status))
        .collect();
    assert_eq!(attempts, [(1, AttemptStatus::Succeeded)]);
    assert_eq!(harness.state.runs.get(0).trials.len(), 1);
}

#[test]
fn a_poll_that_cannot_run_fails_at_once() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&polled(Some(MINUTE)), &[]);
    harness.finish(
        harness.fence("p"),
        TrialStatus::Failed(ExitReason::Code(127)),
        &[],
    );
    assert_eq!(harness.run_result(run), "run ✗");
}

#[test]
fn polls_time_out_in_every_state() {
    let endings: [fn(&mut Harness); 4] = [
        |harness| {
            harness.fail("p");
            advance(harness, 30);
        },
        |harness| {
            advance(harness, 30);
            assert_eq!(harness.cancels, [harness.fence("p")]);
            harness.finish(harness.fence("p"), TrialStatus::Cancelled, &[]);
        },
        |harness| {
            advance(harness, 30);
            harness.fail("p");
        },
        |harness| {
            advance(harness, 30);
            harness.lose_trial("p");
        },
    ];
    for end in endings {
        let mut harness = Harness::new(1);
        let run = harness.submit(&polled(Some(Span::from_secs(30))), &[]);
        end(&mut harness);
        assert_eq!(harness.run_result(run), "run ✗");
        let reason = record(&harness, run, "p").reason;
        assert_eq!(
            &*reason,
            "timed out: the command did not succeed within 30s"
        );
    }
}

#[test]
fn a_step_gets_one_child_and_ends_with_it() {
    let mut harness = Harness::new(4);
    let parent = harness.submit(&graph(&[child_step()]), &[("target", "prod")]);
    harness.pause(parent, Some("anna"));
    assert!(child_request(&harness, parent).is_none());

    harness.decision_requests.clear();
    harness.pause(parent, None);
    assert_eq!(harness.decision_requests, [(parent, 0)]);

    let ChildRequest {
        parameters,
        parent: link,
        ..
    } = child_request(&harness, parent).unwrap();
    assert_eq!(
        (&*parameters[0].0, parameters[0].1.raw_json()),
        ("to", "\"prod\"")
    );

    let child = graph(&[task("x")]);
    assert!(submit_child(&mut harness, &child, &link).is_some());
    assert_eq!(submit_child(&mut harness, &child, &link), None);

    let decision = NodeDecision::Error("refused".into());
    let late = Command::Decided {
        run: parent,
        node: link.row,
        ticket: link.ticket,
        decision,
    };
    assert_eq!(harness.apply(vec![late]), [Reply::Dropped]);

    harness.restart_worker(4);
    assert!(child_request(&harness, parent).is_none());

    harness.fail("x");
    assert_eq!(harness.run_result(parent), "run ✗");
    assert_eq!(&*record(&harness, parent, "c").reason, "run run-2 failed");
}

#[test]
fn a_child_is_cancelled_with_its_parent() {
    let (mut harness, parent, child) = family();
    harness.cancel(parent);
    assert_eq!(harness.cancels, [harness.fence("x")]);
    harness.finish(harness.fence("x"), TrialStatus::Cancelled, &[]);
    assert_eq!(
        [harness.run_result(parent), harness.run_result(child)],
        ["run ⊘"; 2]
    );
}

#[test]
fn a_parent_learns_of_a_child_that_ended_after_the_backup() {
    let mut harness = Harness::new(4);
    let parent = harness.submit(&graph(&[child_step()]), &[("target", "prod")]);
    let link = child_request(&harness, parent).unwrap().parent;
    submit_child(
        &mut harness,
        &graph(&[wait("w", Wait::Duration(MINUTE))]),
        &link,
    )
    .unwrap();
    for state in [&mut harness.state, &mut harness.replica] {
        state.mark_archived_after_backup(
            &Namespace::DEFAULT,
            &RunId::new("run-2"),
            0,
            RunStatus::Succeeded,
        );
    }
    harness.restart_worker(4);
    assert_eq!(harness.run_result(parent), "run ✓");
}

#[test]
fn the_nesting_of_runs_is_bounded() {
    let mut harness = Harness::new(1);
    let graph = graph(&[child_step()]);
    let first = harness.submit(&graph, &[("target", "prod")]);
    let mut last = first;
    while let Some(request) = child_request(&harness, last) {
        last = submit_child(&mut harness, &graph, &request.parent).unwrap();
    }
    assert_eq!(last.0 - first.0, 8);
    assert_eq!(harness.run_result(first), "run ✗");
}

#[test]
fn a_mocked_run_starts_no_children() {
    let mut harness = Harness::new(1);
    let executor = Some(ExecutorConfig {
        kind: "mocked".to_owned(),
        ..ExecutorConfig::default()
    });
    let context = RunContext {
        executor,
        ..RunContext::default()
    };
    let run = submit_with(&mut harness, &graph(&[child_step()]), &context).unwrap();
    assert_eq!(harness.run_result(run), "run ✓");
}
