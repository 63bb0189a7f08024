//! Tests of `when`, `enabled`, and finalizers.

use dagmar_types::graph::{Condition, FinalizerKind};
use dagmar_types::ids::{NodeNo, SectionNo};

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

    assert_eq!(
        graph.conditions,
        [condition(0, Some("params.n > 3")), condition(1, None)]
    );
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
    assert_eq!(
        format_section(graph.root()),
        "*a~ *clean~…tell *tell~→fail fail-"
    );

    let finalizers: Vec<_> = graph
        .conditions
        .iter()
        .map(|condition| (condition.finalizer, condition.ends_section))
        .collect();
    assert_eq!(
        finalizers,
        [
            (Some(FinalizerKind::Always), true),
            (Some(FinalizerKind::OnFailure), false)
        ]
    );
}

#[test]
fn invalid_finalizers_are_rejected() {
    check(
        "steps:\n  a: {type: stub, next: clean, on_failure: clean}\n  \
         clean: {type: stub, when: always(), next: report}\n  report: {type: stub}\n",
        &[
            "2:25 E0151 the finalizer `clean` cannot be the `next` of `a` (remove this key: \
             finalizers run automatically, and an `on_failure` would hide the failure)",
            "2:44 E0151 the finalizer `clean` cannot be the `on_failure` of `a` (remove this key: \
             finalizers run automatically, and an `on_failure` would hide the failure)",
            "3:45 E0151 `next` of the finalizer `clean` must be `success` or `fail` (to run \
             a step after a finalizer, give it `when: always()` and `needs`)",
        ],
    );
    check(
        "steps:\n  clean: {type: stub, when: always()}\n  a: {type: stub, needs: [clean]}\n",
        &[
            "3:27 E0151 `a` cannot depend on the finalizer `clean` (a finalizer runs after all \
             other steps, so only another finalizer can depend on it)",
        ],
    );
}

#[test]
fn a_cleanup_that_masks_failures_gets_a_warning() {
    check(
        "start_at: a\nsteps:\n  a: {type: stub, next: clean, on_failure: clean}\n  \
         clean: {type: stub}\n",
        &[
            "3:44 E0207 a failure of `a` is hidden, because `clean` is both its `next` and its \
           `on_failure` (if `clean` only cleans up or notifies, give it `when: always()` and \
           remove both keys)",
        ],
    );
    check(
        "steps:\n  a: {type: stub, on_failure: tell}\n  b: {type: stub, on_failure: tell}\n  \
         tell: {type: stub}\n",
        &[
            "3:31 E0112 `tell` follows both `a` and `b`, so it could start twice (add `when: \
           failure()` to `tell` and remove both `on_failure` keys)",
        ],
    );
}

#[test]
fn invalid_conditions_are_reported() {
    let assert_error = |when: &str, expected: &str| {
        let text = format!("steps:\n  a: {{type: stub, when: {when}}}\n  b: {{type: stub}}\n");
        check(&text, &[expected]);
    };
    let help = "(for example, `when: params.n > 3` or `when: failure()`)";
    assert_error(
        "n > 3",
        &format!(
            "2:25 E0150 invalid `when`: unknown name `n`; for a parameter, use `params.n` {help}"
        ),
    );
    assert_error(
        "steps.a.state == 'failed'",
        "2:19 E0150 `when` of `a` refers to its own state",
    );
    assert_error(
        "steps.c.state == 'failed'",
        "2:19 E0110 `when` of `a` refers to unknown step `c` (available steps: a, b)",
    );

    let text = "steps:
  a: {type: stub, when: steps.b.state == 'failed'}
  b: {type: stub, needs: [a]}
";
    check(
        text,
        &["2:3 E0113 dependency cycle: a → b → a (remove one of these references)"],
    );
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
        dagmar_types::graph::NodeKind::Wait(wait) => graph.wait(wait).keys().remove(0).1,
        other => panic!("{other:?}"),
    };
    assert_eq!([0, 1, 2].map(message), ["really?", "", ""]);

    let conditions = graph
        .conditions
        .iter()
        .map(|condition| (condition.node.0, condition.when.as_deref()));
    assert_eq!(
        conditions.collect::<Vec<_>>(),
        [(1, Some("params.n > 3")), (2, None)]
    );

    let bytes = dagmar_types::graph::encode(&graph);
    assert_eq!(dagmar_types::graph::decode(&bytes).as_ref(), Ok(&graph));
    let finalizer = "steps:\n  a: {type: stub}\n  b: {type: approval, when: failure()}\n";
    let expected = "3:23 E0150 an approval cannot be a finalizer: its `when` must not use \
                    `failure()` or `always()`";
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
    let graph = crate::compile("p.yaml", text)
        .graph
        .expect("there are only warnings");
    assert_eq!(graph.verify(), Ok(()));

    let with_states = graph
        .conditions
        .iter()
        .filter(|condition| !condition.referenced_steps.is_empty());
    assert_eq!(
        with_states
            .map(|condition| graph.root().name(condition.node))
            .collect::<Vec<_>>(),
        ["head"]
    );
}

#[test]
fn a_disabled_finalizer_keeps_its_place() {
    let text = "steps:
  a: {type: stub}
  clean: {type: stub, when: always()}
  tell: {type: stub, when: failure(), needs: [clean]}
";
    for (index, call) in ["always()", "failure()"].into_iter().enumerate() {
        let mut expected = graph(text).conditions.clone();
        expected[index].when = None;

        let disabled = text.replace(call, &format!("{call}, enabled: false"));
        assert_eq!(graph(&disabled).conditions, expected);
    }
}
