//! Runs that wait for the leader to supply the results of other runs.

use dagmar_interpreter::rules::NodeDecision;
use dagmar_scheduler::command::ResolvedReferences;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::Payload;
use dagmar_types::context::RunContext;
use dagmar_types::encoding;
use dagmar_types::graph::Wait;
use dagmar_types::ids::RunNo;
use dagmar_types::value::Value;

use super::builder::{graph, task, wait};
use super::harness::Harness;
use super::random::records;
use super::waits::{child_request, submit_child};
use crate::command::Command;

const RUN: RunNo = RunNo(1);

fn with_waiting_run() -> Harness {
    let mut harness = Harness::new(4);
    let graph = graph(&[task("a")]);
    let mut submit = harness.submission("run-1", &graph, &[("model", "unresolved")]);
    let context = RunContext {
        awaits_references: true,
        ..RunContext::default()
    };
    submit.context = context.to_bytes().to_vec();
    harness.expect_run(&graph);
    harness.apply(vec![Command::Submit(submit)]);
    harness.settle();
    assert!(harness.running_paths().is_empty());
    harness
}

fn supply(model: &str) -> Command {
    let resolved = ResolvedReferences {
        values: vec![("model".into(), Value::infer(model))],
        context: RunContext::default(),
    };
    let mut bytes = Vec::new();
    encoding::encode_into(&resolved, &mut bytes);
    Command::SupplyReferences {
        run: RUN,
        outcome: Ok(Payload::Inline(bytes)),
    }
}

#[test]
fn only_the_first_answer_counts() {
    let mut harness = with_waiting_run();
    harness.apply(vec![supply("1"), supply("2")]);
    harness.settle();
    assert_eq!(harness.input("a", "model").as_deref(), Some("1"));
}

#[test]
fn a_new_leader_is_asked_again() {
    let mut harness = with_waiting_run();
    harness.apply(vec![Command::leader_up()]);
    let request = Effect::ResolveReferences { run: RUN };
    assert!(harness.applied.effects.contains(&request));
}

#[test]
fn a_run_can_end_without_its_references() {
    let mut harness = with_waiting_run();
    let outcome = Err("no such alias".to_owned());
    harness.apply(vec![Command::SupplyReferences { run: RUN, outcome }]);
    harness.settle();
    assert_eq!(harness.run_result(RUN), "run ✗");

    let mut harness = with_waiting_run();
    harness.cancel(RUN);
    harness.apply(vec![supply("1")]);
    assert_eq!(harness.run_result(RUN), "run ⊘");
}

#[test]
fn a_step_ends_with_the_result_of_its_child_after_a_change_of_leader() {
    let mut harness = Harness::new(4);
    let step = Wait::Run {
        pipeline: "report".to_owned(),
        arguments: Vec::new(),
        output: Some("rows".to_owned()),
    };
    let run = harness.submit(&graph(&[wait("c", step)]), &[]);
    let link = child_request(&harness, run).unwrap().parent;
    submit_child(&mut harness, &graph(&[task("x")]), &link).unwrap();
    harness.succeed("x", &[]);
    harness.apply(vec![Command::leader_up()]);

    let request = harness.state.decision_request(run, 0).unwrap();
    harness.apply(vec![Command::Decided {
        run,
        node: 0,
        ticket: request.ticket,
        decision: NodeDecision::ChildResult(Payload::Inline(b"7".to_vec())),
    }]);
    harness.settle();
    let outputs = &records(&harness, run)[0].outputs;
    assert_eq!(*outputs, [("rows".into(), Value::infer("7"))]);
}
