//! Worked examples of the pipeline rules.

use super::builder::{Step, graph, map, stub, task};
use super::harness::Harness;

const PARAMETERS: &[(&str, &str)] = &[
    ("xs", "[1, 2, 3]"),
    ("none", "[]"),
    ("n", "7"),
    ("odd", r#"["a.b", "x/y", "a.b", {"k": 1}]"#),
];

#[track_caller]
fn check(steps: &[Step], failing: &[&str], expected: &str) {
    Harness::new(2).check(&graph(steps), PARAMETERS, failing, expected);
}

#[test]
fn a_chain_runs_in_order() {
    check(
        &[task("a").next("b"), task("b").next("success")],
        &[],
        "a✓ b✓, run ✓",
    );
}

#[test]
fn an_unhandled_failure_fails_the_run() {
    check(&[task("a").next("b"), task("b")], &["a"], "a✗ b–, run ✗");
}

#[test]
fn a_handler_recovers_from_a_failure() {
    let steps = [
        task("a").next("b").on_failure("h"),
        task("b"),
        task("h").next("success"),
    ];
    check(&steps, &["a"], "a✗ b– h✓, run ✓");
    let joins = [
        task("a").next("b").on_failure("h"),
        task("b"),
        task("h").next("b"),
    ];
    check(&joins, &["a"], "a✗ b✓ h✓, run ✓");
    check(&joins, &[], "a✓ b✓ h–, run ✓");
}

#[test]
fn a_handler_that_leads_to_fail_fails_the_run() {
    let steps = [
        task("a").next("b").on_failure("h"),
        task("b"),
        task("h").next("fail"),
    ];
    check(&steps, &["a"], "a✗ b– h✓, run ✗");
}

fn diamond() -> [Step; 4] {
    [
        task("a"),
        task("b").needs(&["a"]),
        task("c").needs(&["a"]),
        task("d").needs(&["b", "c"]),
    ]
}

#[test]
fn a_join_is_skipped_if_a_dependency_fails() {
    check(&diamond(), &["b"], "a✓ b✗ c✓ d–, run ✗");
    let [a, b, c, d] = diamond();
    let handled = [a, b.on_failure("h"), c, d, task("h").next("success")];
    check(&handled, &["b"], "a✓ b✗ c✓ d– h✓, run ✓");
}

#[test]
fn stubs_end_without_a_trial() {
    check(&[stub("a").next("b"), stub("b")], &[], "a✓ b✓, run ✓");
}

#[test]
fn a_map_accepts_any_list_and_nothing_else() {
    check(&[map("m", "none", &[task("s")])], &[], "m✓, run ✓");
    let four = "m✓ m.0.s✓ m.1.s✓ m.2.s✓ m.3.s✓, run ✓";
    check(&[map("m", "odd", &[task("s")])], &[], four);
    check(
        &[map("m", "xs", &[task("s")])],
        &["m.1.s"],
        "m✗ m.0.s✓ m.1.s✗ m.2.s✓, run ✗",
    );
    check(&[map("m", "absent", &[task("s")])], &[], "m✗, run ✗");
    check(&[map("m", "n", &[task("s")])], &[], "m✗, run ✗");
}
