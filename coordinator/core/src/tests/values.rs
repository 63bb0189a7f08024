//! Visibility of values.

use dagmar_common::data::DataFile;
use dagmar_common::ids::Digest;
use dagmar_common::large;
use dagmar_common::lease::{Ending, ExitReason};

use super::builder::{Step, graph, map, stub, task};
use super::world::World;

#[test]
fn the_latest_ancestor_is_seen() {
    let steps = [task("a").next("b"), task("b").next("c"), task("c")];
    let mut world = World::new(1);
    world.submit(&graph(&steps), &[("x", "0")]);
    world.succeed("a", &[("x", "1")]);
    world.succeed("b", &[("x", "2")]);
    assert_eq!(world.sees("c", "x").as_deref(), Some("2"));
}

#[test]
fn rank_decides_not_the_order_of_ends() {
    let steps =
        [task("a"), task("b").needs(&["a"]), task("c").needs(&["a"]), task("d").needs(&["b", "c"])];
    for order in [["b", "c"], ["c", "b"]] {
        let mut world = World::new(4);
        world.submit(&graph(&steps), &[]);
        world.succeed("a", &[("old", "0"), ("x", "0")]);
        for name in order {
            let written = format!("\"{name}\"");
            let own = [("x", written.as_str()), ("old", "1")];
            world.succeed(name, if name == "b" { &own } else { &own[..1] });
        }
        assert_eq!(world.sees("d", "x").as_deref(), Some("\"c\""));
        // The old value that arrives through c does not replace b's newer one.
        assert_eq!(world.sees("d", "old").as_deref(), Some("1"));
    }
}

#[test]
fn a_failure_writes_nothing() {
    let steps = [task("a").next("b").fails("h"), task("b"), task("h")];
    let mut world = World::new(1);
    world.submit(&graph(&steps), &[("lost", "0")]);
    world.fail("a");
    assert_eq!(world.sees("h", "lost").as_deref(), Some("0"));
}

#[test]
fn a_failed_step_passes_on_the_files_of_its_last_attempt() {
    let last = task("last").when("always()");
    let steps = [task("a").attempts(2).next("b").fails("h"), task("b"), task("h"), last];
    let mut world = World::new(1);
    world.submit(&graph(&steps), &[]);
    let file = |content: &str| DataFile {
        path: "report".into(),
        blob: Digest::of(content.as_bytes()),
        size: content.len() as u64,
        is_program: false,
        is_stored: true,
    };
    let files = |world: &World, path: &str| {
        let seen = world.running[&world.fence(path)].scope.files();
        seen.into_values().collect::<Vec<_>>()
    };
    for content in ["first", "second"] {
        assert_eq!(files(&world, "a"), [], "an attempt begins as the one before it");
        let output = file(content).to_output();
        let failed = Ending::Failed(ExitReason::Code(1));
        world.end(world.fence("a"), failed, &[(&output.name, output.value.spelled())]);
    }
    assert_eq!(files(&world, "h"), [file("second")]);
    world.succeed("h", &[]);
    assert_eq!(files(&world, "last"), [file("second")]);
}

#[track_caller]
fn check_items(writes: &[(&str, &str, &str)], expected: &str) {
    let steps = [map("m", "xs", &[task("s")]).next("after"), task("after")];
    let mut world = World::new(4);
    world.submit(&graph(&steps), &[("xs", "[1, 2, 3]")]);
    for path in ["m.2.s", "m.0.s", "m.1.s"] {
        assert_eq!(world.sees(path, "i").as_deref(), path.get(2..3));
        let own = writes.iter().filter(|(by, ..)| *by == path);
        let own: Vec<_> = own.map(|(_, name, value)| (*name, *value)).collect();
        world.succeed(path, &own);
    }
    assert_eq!(world.sees("after", "y").as_deref(), Some(expected));
    assert_eq!(world.sees("after", "x"), None, "an item's own names stay in it");
}

#[test]
fn items_merge_in_item_order() {
    check_items(&[("m.0.s", "y", "1"), ("m.1.s", "y", "4"), ("m.2.s", "y", "9")], "[1, 4, 9]");
    check_items(&[("m.0.s", "y", "1"), ("m.2.s", "y", "9")], "[1, 9]");
    check_items(&[("m.0.s", "~y", "1"), ("m.1.s", "~y", "4"), ("m.2.s", "~y", "9")], "9");
}

#[test]
fn a_reducer_gets_the_lists_once_and_its_results_take_their_place() {
    let steps = [map("m", "xs", &[task("s")]).reduced().next("after"), task("after")];
    let begin = || {
        let mut world = World::new(4);
        let run = world.submit(&graph(&steps), &[("xs", "[1, 2]"), ("y", "0")]);
        world.succeed("m.1.s", &[("y", "4"), ("~z", "4")]);
        (world, run)
    };
    let (mut world, run) = begin();
    assert_eq!(world.sees("m.0.s", "y").as_deref(), Some("0"));
    world.succeed("m.0.s", &[("y", "1"), ("~z", "1")]);
    assert_eq!(world.sees("m.all.reducer", "y").as_deref(), Some("[1, 4]"));
    assert_eq!(world.sees("m.all.reducer", "x"), None);
    let returns = &world.running[&world.fence("m.all.reducer")].task.returns;
    assert_eq!(returns.iter().map(|one| &*one.name).collect::<Vec<_>>(), ["y"]);
    world.succeed("m.all.reducer", &[("y", "4")]);
    assert_eq!(world.sees("after", "y").as_deref(), Some("4"));
    assert_eq!(world.sees("after", "z").as_deref(), Some("4"));
    assert_eq!(world.shape(run), "afterl m✓ m.0.s✓ m.1.s✓ m.all.reducer✓");

    let (mut world, run) = begin();
    world.fail("m.0.s");
    assert_eq!(world.shape(run), "after– m✗ m.0.s✗ m.1.s✓");
}

#[test]
fn a_map_over_nothing_has_empty_lists_and_reduces_them_to_null() {
    let check = |step: Step, expected: &str| {
        let mut world = World::new(1);
        world.submit(&graph(&[step, task("after").needs(&["m"])]), &[("none", "[]")]);
        assert_eq!(world.sees("after", "y").as_deref(), Some(expected));
    };
    let step = task("s").returns("y");
    check(map("m", "none", std::slice::from_ref(&step)), "[]");
    check(map("m", "none", &[step]).reduced(), "null");
}

/// The type of a value must not depend on whether a condition was true.
#[test]
fn a_value_that_a_step_declares_is_a_list_whatever_has_run() {
    for when in ["yes", "no"] {
        let body = [task("x").next("y"), task("y").returns("a").when(when)];
        let mut world = World::new(4);
        let given = [("xs", "[1, 2]"), ("yes", "true"), ("no", "false")];
        world.submit(&graph(&[map("m", "xs", &body).next("after"), task("after")]), &given);
        for (item, value) in ["1", "2"].into_iter().enumerate() {
            world.succeed(&format!("m.{item}.x"), &[("~a", value)]);
            if when == "yes" {
                world.succeed(&format!("m.{item}.y"), &[("a", value)]);
            }
        }
        assert_eq!(world.sees("after", "a").as_deref(), Some("[1, 2]"), "{when}");
    }
}

#[test]
fn a_failed_map_writes_nothing() {
    let steps = [map("m", "xs", &[task("s")]).fails("h"), task("h")];
    let mut world = World::new(4);
    world.submit(&graph(&steps), &[("xs", "[1, 2, 3]"), ("y", "0")]);
    world.succeed("m.0.s", &[("y", "1")]);
    world.fail("m.1.s");
    world.succeed("m.2.s", &[("y", "9")]);
    assert_eq!(world.sees("h", "y").as_deref(), Some("0"));
}

#[test]
fn a_map_in_a_map_iterates_over_its_item() {
    let inner = map("in", "x", &[task("s")]);
    let mut world = World::new(8);
    let run = world.submit(&graph(&[map("m", "xs", &[inner])]), &[("xs", "[[1, 2], [3]]")]);
    assert_eq!(world.sees("m.0.in.1.s", "x").as_deref(), Some("2"));
    for (path, value) in [("m.0.in.0.s", "1"), ("m.0.in.1.s", "2"), ("m.1.in.0.s", "3")] {
        world.succeed(path, &[("y", value)]);
    }
    let record = world.state.run(run).expect("it is not archived").record();
    let y = record.parameters_at_end.iter().find(|(name, _)| &**name == "y");
    assert_eq!(y.map(|(_, value)| value.spelled()), Some("[[1, 2], [3]]"));
}

#[test]
fn a_million_items_cost_ranges_and_a_wide_map_opens_lazily() {
    let items: Vec<String> = (0..5_000).map(|item: u32| item.to_string()).collect();
    let list = format!("[{}]", items.join(", "));
    let mut world = World::new(1);
    let run = world.submit(&graph(&[map("m", "xs", &[stub("s")])]), &[("xs", &list)]);
    let row = world.state.runs.get(0);
    let kept = row.groups.get(0).past.len();
    assert!(kept < 10, "5,000 items that ended alike are {kept} rows");
    assert_eq!(row.frames.len(), 2, "one frame is used again and again");
    assert_eq!(world.state.run(run).expect("it is here").counts().succeeded, 5_001);

    let mut world = World::new(1);
    let run = world.submit(&graph(&[map("m", "xs", &[task("s")])]), &[("xs", &list)]);
    assert_eq!(world.state.runs.get(0).groups.get(0).open, 1_024);
    assert_eq!(world.state.run(run).expect("it is here").counts().waiting, 5_000 - 1_024);
}

#[test]
fn a_list_in_the_catalog_is_asked_for_once_and_iterated_over() {
    let steps = [
        task("make").next("m"),
        map("m", "xs", &[task("s")]).next("n"),
        map("n", "xs", &[stub("t")]),
    ];
    let mut world = World::new(4);
    let text = "[7, 8]";
    world.sections.insert(text.to_owned(), graph(&[stub("unused")]));
    let run = world.submit(&graph(&steps), &[]);
    let reference = large::reference(Digest::of(text.as_bytes()), text.len());
    world.succeed("make", &[("xs", reference.spelled())]);
    assert_eq!(world.sees("m.1.s", "x").as_deref(), Some("8"));
    assert_eq!(world.sees("m.1.s", "xs").as_deref(), Some(reference.spelled()));
    world.play(&[], &[]);
    assert_eq!(world.shape(run), "m✓ m.0.s✓ m.1.s✓ make✓ n✓ n.0.t✓ n.1.t✓");
}
