//! Visibility of values.

use crate::tests::harness::{artifact, outcome};
use dagmar_types::artifact::{Artifact, ArtifactTree};
use dagmar_types::data::TreeRef;
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::lease::{ExitReason, TrialStatus};

use super::builder::{Step, graph, map, stub, task};
use super::harness::Harness;

#[test]
fn the_latest_ancestor_is_seen() {
    let steps = [task("a").next("b"), task("b").next("c"), task("c")];
    let mut harness = Harness::new(1);
    harness.submit(&graph(&steps), &[("x", "0")]);
    harness.succeed("a", &[("x", "1")]);
    harness.succeed("b", &[("x", "2")]);
    assert_eq!(harness.input("c", "x").as_deref(), Some("2"));
}

#[test]
fn values_are_merged_by_rank_not_completion_order() {
    let steps = [
        task("a"),
        task("b").needs(&["a"]),
        task("c").needs(&["a"]),
        task("d").needs(&["b", "c"]),
    ];
    for order in [["b", "c"], ["c", "b"]] {
        let mut harness = Harness::new(4);
        harness.submit(&graph(&steps), &[]);
        harness.succeed("a", &[("old", "0"), ("x", "0")]);
        for name in order {
            let written = format!("\"{name}\"");
            let outputs = [("x", written.as_str()), ("old", "1")];
            harness.succeed(name, if name == "b" { &outputs } else { &outputs[..1] });
        }
        assert_eq!(harness.input("d", "x").as_deref(), Some("\"c\""));
        // The old value that arrives through c does not replace b's newer one.
        assert_eq!(harness.input("d", "old").as_deref(), Some("1"));
    }
}

#[test]
fn a_failure_writes_nothing() {
    let steps = [task("a").next("b").on_failure("h"), task("b"), task("h")];
    let mut harness = Harness::new(1);
    harness.submit(&graph(&steps), &[("lost", "0")]);
    harness.fail("a");
    assert_eq!(harness.input("h", "lost").as_deref(), Some("0"));
}

#[test]
fn a_failed_step_passes_on_the_files_of_its_last_attempt() {
    let last = task("last").when("always()");
    let steps = [
        task("a").attempts(2).next("b").on_failure("h"),
        task("b"),
        task("h"),
        last,
    ];
    let mut harness = Harness::new(1);
    harness.submit(&graph(&steps), &[]);
    let file = |content| artifact("report", content);
    for content in ["first", "second"] {
        assert_eq!(harness.artifacts("a"), [], "a retry has the same inputs");
        harness.put("a", TrialStatus::Failed(ExitReason::Code(1)), file(content));
    }

    assert_eq!(harness.artifacts("h"), [file("second")]);
    harness.succeed("h", &[]);
    assert_eq!(harness.artifacts("last"), [file("second")]);
}

#[test]
fn the_last_item_and_then_the_reducer_replace_an_artifact() {
    let each = map("m", "xs", &[task("s")]).with_reducer();
    let mut harness = Harness::new(4);
    harness.submit(
        &graph(&[each.next("after"), task("after")]),
        &[("xs", "[1, 2, 3]")],
    );
    for path in ["m.2.s", "m.0.s", "m.1.s"] {
        let mut ended = outcome(harness.fence(path), TrialStatus::Succeeded, &[("y", "1")]);
        ended.artifacts = vec![artifact("best", path), artifact("log", path)];
        harness.report(ended);
    }
    let last_log = artifact("log", "m.2.s");
    let seen = harness.artifacts("m.all.reducer");
    assert_eq!(seen, [artifact("best", "m.2.s"), last_log.clone()]);

    let reduced = artifact("best", "reduced");
    harness.put("m.all.reducer", TrialStatus::Succeeded, reduced.clone());
    assert_eq!(harness.artifacts("after"), [last_log, reduced]);
}

#[test]
fn trees_of_a_map_keep_the_order_of_their_items_and_steps() {
    let body = [task("first").next("second"), task("second")];
    let steps = [map("m", "xs", &body).next("after"), task("after")];
    let mut harness = Harness::new(4);
    harness.submit(&graph(&steps), &[("xs", "[1, 2]")]);
    for path in ["m.1.first", "m.1.second", "m.0.first", "m.0.second"] {
        let hash = Digest::of(path.as_bytes());
        let tree = TreeRef {
            root: hash,
            hash,
            files: 2,
            size: 2,
        };
        let stored = ArtifactTree {
            base: "out".into(),
            tree,
            paths: hash,
            is_stored: true,
        };
        harness.put(path, TrialStatus::Succeeded, Artifact::Tree(stored));
    }

    let seen = harness.running[&harness.fence("after")].scope.artifacts();
    let expected = ["m.0.first", "m.0.second", "m.1.first", "m.1.second"];
    assert!(
        seen.iter()
            .map(Artifact::hash)
            .eq(expected.map(|text| Digest::of(text.as_bytes())))
    );
}

#[track_caller]
fn check_items(writes: &[(&str, &str, &str)], expected: &str) {
    let steps = [map("m", "xs", &[task("s")]).next("after"), task("after")];
    let mut harness = Harness::new(4);
    harness.submit(&graph(&steps), &[("xs", "[1, 2, 3]")]);
    for path in ["m.2.s", "m.0.s", "m.1.s"] {
        assert_eq!(harness.input(path, "i").as_deref(), path.get(2..3));
        let outputs = writes.iter().filter(|(step, ..)| *step == path);
        let outputs: Vec<_> = outputs.map(|(_, name, value)| (*name, *value)).collect();
        harness.succeed(path, &outputs);
    }

    assert_eq!(harness.input("after", "y").as_deref(), Some(expected));
    assert_eq!(
        harness.input("after", "x"),
        None,
        "an item's own names stay in it"
    );
}

#[test]
fn items_merge_in_item_order() {
    check_items(
        &[
            ("m.0.s", "y", "1"),
            ("m.1.s", "y", "4"),
            ("m.2.s", "y", "9"),
        ],
        "[1, 4, 9]",
    );
    check_items(&[("m.0.s", "y", "1"), ("m.2.s", "y", "9")], "[1, 9]");
    check_items(
        &[
            ("m.0.s", "~y", "1"),
            ("m.1.s", "~y", "4"),
            ("m.2.s", "~y", "9"),
        ],
        "9",
    );
}

#[test]
fn a_reducer_replaces_the_lists_with_its_results() {
    let steps = [
        map("m", "xs", &[task("s")]).with_reducer().next("after"),
        task("after"),
    ];
    let setup = || {
        let mut harness = Harness::new(4);
        let run = harness.submit(&graph(&steps), &[("xs", "[1, 2]"), ("y", "0")]);
        harness.succeed("m.1.s", &[("y", "4"), ("~z", "4")]);
        (harness, run)
    };

    let (mut harness, run) = setup();
    assert_eq!(harness.input("m.0.s", "y").as_deref(), Some("0"));
    harness.succeed("m.0.s", &[("y", "1"), ("~z", "1")]);
    assert_eq!(
        harness.input("m.all.reducer", "y").as_deref(),
        Some("[1, 4]")
    );
    assert_eq!(harness.input("m.all.reducer", "x"), None);

    let returns = &harness.running[&harness.fence("m.all.reducer")]
        .task
        .returns;
    assert_eq!(
        returns
            .iter()
            .map(|output| &*output.name)
            .collect::<Vec<_>>(),
        ["y"]
    );

    harness.succeed("m.all.reducer", &[("y", "4")]);
    assert_eq!(harness.input("after", "y").as_deref(), Some("4"));
    assert_eq!(harness.input("after", "z").as_deref(), Some("4"));
    assert_eq!(
        harness.status_line(run),
        "afterl m✓ m.0.s✓ m.1.s✓ m.all.reducer✓"
    );

    let (mut harness, run) = setup();
    harness.fail("m.0.s");
    assert_eq!(harness.status_line(run), "after– m✗ m.0.s✗ m.1.s✓");
}

#[test]
fn an_empty_map_has_empty_lists_and_reduces_them_to_null() {
    let check = |step: Step, expected: &str| {
        let mut harness = Harness::new(1);
        harness.submit(
            &graph(&[step, task("after").needs(&["m"])]),
            &[("none", "[]")],
        );
        assert_eq!(harness.input("after", "y").as_deref(), Some(expected));
    };
    let step = task("s").returns("y");
    check(map("m", "none", std::slice::from_ref(&step)), "[]");
    check(map("m", "none", &[step]).with_reducer(), "null");
}

/// The type of a value must not depend on whether a condition was true.
#[test]
fn a_declared_output_is_a_list_even_if_its_step_is_skipped() {
    for when in ["yes", "no"] {
        let body = [task("x").next("y"), task("y").returns("a").when(when)];
        let mut harness = Harness::new(4);
        let parameters = [("xs", "[1, 2]"), ("yes", "true"), ("no", "false")];
        harness.submit(
            &graph(&[map("m", "xs", &body).next("after"), task("after")]),
            &parameters,
        );
        for (item, value) in ["1", "2"].into_iter().enumerate() {
            harness.succeed(&format!("m.{item}.x"), &[("~a", value)]);
            if when == "yes" {
                harness.succeed(&format!("m.{item}.y"), &[("a", value)]);
            }
        }

        assert_eq!(
            harness.input("after", "a").as_deref(),
            Some("[1, 2]"),
            "{when}"
        );
    }
}

#[test]
fn a_failed_map_writes_nothing() {
    let steps = [map("m", "xs", &[task("s")]).on_failure("h"), task("h")];
    let mut harness = Harness::new(4);
    harness.submit(&graph(&steps), &[("xs", "[1, 2, 3]"), ("y", "0")]);
    harness.succeed("m.0.s", &[("y", "1")]);
    harness.fail("m.1.s");
    harness.succeed("m.2.s", &[("y", "9")]);
    assert_eq!(harness.input("h", "y").as_deref(), Some("0"));
}

#[test]
fn a_map_in_a_map_iterates_over_its_item() {
    let inner = map("in", "x", &[task("s")]);
    let mut harness = Harness::new(8);
    let run = harness.submit(
        &graph(&[map("m", "xs", &[inner])]),
        &[("xs", "[[1, 2], [3]]")],
    );
    assert_eq!(harness.input("m.0.in.1.s", "x").as_deref(), Some("2"));

    for (path, value) in [
        ("m.0.in.0.s", "1"),
        ("m.0.in.1.s", "2"),
        ("m.1.in.0.s", "3"),
    ] {
        harness.succeed(path, &[("y", value)]);
    }

    let record = harness
        .state
        .run(run)
        .expect("the run is not archived")
        .record();
    let y = record
        .final_parameters
        .iter()
        .find(|(name, _)| &**name == "y");
    assert_eq!(y.map(|(_, value)| value.raw_json()), Some("[[1, 2], [3]]"));
}

#[test]
fn a_wide_map_opens_lazily_and_stores_items_as_ranges() {
    let items: Vec<String> = (0..5_000).map(|item: u32| item.to_string()).collect();
    let list = format!("[{}]", items.join(", "));
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[map("m", "xs", &[stub("s")])]), &[("xs", &list)]);
    let row = harness.state.runs.get(0);
    let range_count = row.groups.get(0).ranges.len();
    assert!(
        range_count < 10,
        "5,000 identical items take {range_count} rows"
    );
    assert_eq!(row.frames.len(), 2, "one frame is reused");
    assert_eq!(
        harness
            .state
            .run(run)
            .expect("the run exists")
            .counts()
            .succeeded,
        5_001
    );

    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[map("m", "xs", &[task("s")])]), &[("xs", &list)]);
    assert_eq!(harness.state.runs.get(0).groups.get(0).open, 1_024);
    assert_eq!(
        harness
            .state
            .run(run)
            .expect("the run exists")
            .counts()
            .waiting,
        5_000 - 1_024
    );
}

#[test]
fn a_map_iterates_over_a_list_in_the_catalog() {
    let steps = [
        task("make").next("m"),
        map("m", "xs", &[task("s")]).next("n"),
        map("n", "xs", &[stub("t")]),
    ];
    let mut harness = Harness::new(4);
    let text = "[7, 8]";
    harness
        .sections
        .insert(text.to_owned(), graph(&[stub("unused")]));
    let run = harness.submit(&graph(&steps), &[]);
    let reference = large_value::reference(Digest::of(text.as_bytes()), text.len());
    harness.succeed("make", &[("xs", reference.raw_json())]);
    assert_eq!(harness.input("m.1.s", "x").as_deref(), Some("8"));
    assert_eq!(
        harness.input("m.1.s", "xs").as_deref(),
        Some(reference.raw_json())
    );

    harness.run_to_end(&[], &[]);
    assert_eq!(
        harness.status_line(run),
        "m✓ m.0.s✓ m.1.s✓ make✓ n✓ n.0.t✓ n.1.t✓"
    );
}
