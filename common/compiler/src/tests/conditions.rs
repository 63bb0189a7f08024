//! Tests of `when`, `enabled`, and finalizers.

use dagmar_common::graph::{Condition, FinalizerKind};
use dagmar_common::ids::{NodeNo, SectionNo};

use super::{check, format_section, graph};

#[test]
fn conditions_are_stored_in_a_separate_table() {
    let text = "steps:\n  p:\n    type: parallel\n    when: params.n > 3\n    branches:\n      \
        x: {steps: {a: {type: stub, enabled: false}}}\n  b: {type: stub, enabled: true}\n";
    let graph = graph(text);
    let condition = |section, when: Option<&str>| Condition {
        section: SectionNo(section),
        node: NodeNo(0),
        when: when.map(str::to_owned),
        referenced_steps: Vec::new(),
        finalizer: None,
        ends_section: false,
    };
    assert_eq!(graph.conditions, [condition(0, Some("params.n > 3")), condition(1, None)]);
}

#[test]
fn a_step_that_names_a_state_waits_for_it() {
    let text = "start_at: a\nsteps:\n  a: {type: stub, next: b}\n  b: {type: stub}\n  \
        z: {type: stub, when: 'steps.b.state != \"succeeded\"'}\n";
    let graph = graph(text);
    assert_eq!(format_section(graph.root()), "*a~→b b~…z *z~");
    assert_eq!(graph.conditions[0].referenced_steps, [NodeNo(1)]);
}

#[test]
fn finalizers_start_their_own_chains() {
    let text = "start_at: a\nsteps:\n  a: {type: stub}\n  clean: {type: stub, when: always()}\n  \
        tell: {type: stub, when: failure() && params.tell, needs: [clean], next: fail}\n";
    let graph = graph(text);
    assert_eq!(format_section(graph.root()), "*a~ *clean~…tell *tell~→fail fail-");
    let finalizers: Vec<_> = graph
        .conditions
        .iter()
        .map(|condition| (condition.finalizer, condition.ends_section))
        .collect();
    assert_eq!(
        finalizers,
        [(Some(FinalizerKind::Always), true), (Some(FinalizerKind::OnFailure), false)]
    );
}

#[test]
fn invalid_finalizers_are_rejected() {
    check(
        "steps:\n  a: {type: stub, next: clean, on_failure: clean}\n  \
         clean: {type: stub, when: always(), next: report}\n  report: {type: stub}\n",
        &[
            "2:25 E0151 `clean` runs at the end by itself; `next` of `a` cannot lead to it (leave \
             it out: an `on_failure` to a clean-up would turn a broken run green)",
            "2:44 E0151 `clean` runs at the end by itself; `on_failure` of `a` cannot lead to it \
             (leave it out: an `on_failure` to a clean-up would turn a broken run green)",
            "3:45 E0151 `clean` runs at the end; its `next` can only be `success` or `fail` (let \
             the other step need this one, and run at the end as well)",
        ],
    );
    check(
        "steps:\n  clean: {type: stub, when: always()}\n  a: {type: stub, needs: [clean]}\n",
        &["3:27 E0151 `a` waits for `clean`, which runs at the end (only a step that runs at the \
           end itself can: `when: always()`)"],
    );
}

#[test]
fn a_cleanup_that_masks_failures_gets_a_warning() {
    check(
        "start_at: a\nsteps:\n  a: {type: stub, next: clean, on_failure: clean}\n  \
         clean: {type: stub}\n",
        &["3:44 E0207 a failure of `a` counts as handled by `clean`, which always runs (if \
           `clean` only cleans up or tells, write `when: always()` in it instead of both ways)"],
    );
    check(
        "steps:\n  a: {type: stub, on_failure: tell}\n  b: {type: stub, on_failure: tell}\n  \
         tell: {type: stub}\n",
        &["3:31 E0112 `tell` is reached from `a` and `b`, which can both run (write `when: \
           failure()` in `tell`, and leave out both `on_failure`)"],
    );
}

#[test]
fn invalid_conditions_are_reported() {
    let assert_error = |when: &str, expected: &str| {
        let text = format!("steps:\n  a: {{type: stub, when: {when}}}\n  b: {{type: stub}}\n");
        check(&text, &[expected]);
    };
    let help = "(such as `when: params.n > 3` or `when: failure()`)";
    assert_error(
        "n > 3",
        &format!("2:25 E0150 `when`: there is no `n`; a parameter is `params.n` {help}"),
    );
    assert_error("steps.a.state == 'failed'", "2:19 E0150 `when` of `a` names its own state");
    assert_error(
        "steps.c.state == 'failed'",
        "2:19 E0110 `when` of `a` names `c`, which does not exist (steps here: a, b)",
    );
    let text = "steps:
  a: {type: stub, when: steps.b.state == 'failed'}
  b: {type: stub, needs: [a]}
";
    check(text, &["2:3 E0113 cycle: a → b → a (leave out one of these references)"]);
}

#[test]
fn an_approval_is_requested_once_its_condition_is_true() {
    let text = "steps:
  a: {type: approval, message: really?}
  b: {type: approval, when: params.n > 3}
  c: {type: approval, enabled: false}
";
    let graph = graph(text);
    let message = |node| match graph.root().kind(NodeNo(node)) {
        dagmar_common::graph::NodeKind::Approval(approval) => graph.approval_message(approval),
        other => panic!("{other:?}"),
    };
    assert_eq!([0, 1, 2].map(message), ["really?", "", ""]);
    let conditions =
        graph.conditions.iter().map(|condition| (condition.node.0, condition.when.as_deref()));
    assert_eq!(conditions.collect::<Vec<_>>(), [(1, Some("params.n > 3")), (2, None)]);
    let bytes = dagmar_common::graph::encode(&graph);
    assert_eq!(dagmar_common::graph::decode(&bytes).as_ref(), Ok(&graph));
    let finalizer = "steps:\n  a: {type: stub}\n  b: {type: approval, when: failure()}\n";
    let expected = "3:23 E0150 nobody is asked at the end of a run: `when` of an approval has no \
               `failure()` and no `always()`";
    check(finalizer, &[expected]);
}

#[test]
fn the_condition_of_an_unreachable_step_does_not_override_its_edges() {
    let text = "start_at: a
steps:
  a: {type: stub}
  orphan: {type: stub, next: b, on_failure: c}
  b: {type: stub, when: steps.a.state == 'succeeded'}
  c: {type: stub, when: steps.a.state == 'succeeded'}
  blocked: {type: stub, needs: [orphan], next: d}
  d: {type: stub, when: steps.a.state == 'succeeded'}
  head: {type: stub, when: steps.orphan.state == 'skipped'}
";
    let graph = crate::compile("p.yaml", text).graph.expect("there are only warnings");
    assert_eq!(graph.verify(), Ok(()));
    let with_states =
        graph.conditions.iter().filter(|condition| !condition.referenced_steps.is_empty());
    assert_eq!(
        with_states.map(|condition| graph.root().name(condition.node)).collect::<Vec<_>>(),
        ["head"]
    );
}
