//! Which of the equal calls in a run each cached step is.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::CachePolicy;
use dagmar_types::ids::{Digest, WorkerNo};

use super::builder::{Step, graph, map, task};
use super::harness::{Harness, snapshot};
use super::streams::with_stream;
use crate::State;

/// Runs steps whose tasks are all cached, and return their names. `is_reversed` says whether the
/// last running step ends first. Returns the exact occurrences by path.
fn occurrences(steps: &[Step], list: &str, is_reversed: bool) -> SortedMap<String, Digest> {
    let mut graph = graph(steps);
    for task in &mut graph.tasks {
        task.cache = Some(CachePolicy::default());
    }
    let mut harness = Harness::new(8);
    harness.submit(&graph, &[("list", list)]);

    let mut occurrences = SortedMap::new();
    loop {
        harness.settle();
        let mut running = harness.running.values();
        let next = if is_reversed {
            running.next_back()
        } else {
            running.next()
        };
        let Some(start) = next.cloned() else {
            return occurrences;
        };

        // A new leader may have to send the same message.
        let restored = State::restore(snapshot(&mut harness.state)).unwrap();
        let resent = restored.start_message(WorkerNo(0), start.fence).unwrap();
        assert_eq!(resent.occurrence, start.occurrence);

        let path = &*start.name.path;
        occurrences.insert(path.to_owned(), start.occurrence.unwrap().exact);
        harness.succeed(path, &[(path.rsplit('.').next().unwrap(), "0")]);
    }
}

fn nested_maps_and_a_stream() -> [Step; 3] {
    let stream = map("stream", "a", &[task("b").with(&[("v", "$x")])]).needs(&["source"]);
    [
        map("source", "list", &[task("a").returns("a")]),
        with_stream(stream, true),
        map("outer", "list", &[map("inner", "list", &[task("c")])]),
    ]
}

#[test]
fn steps_differ_whatever_the_order_in_which_they_end() {
    let steps = nested_maps_and_a_stream();
    let found = occurrences(&steps, "[1, 1, 2]", false);
    assert_eq!(SortedSet::from_iter(found.values()).len(), 3 + 3 + 9);
    assert_eq!(found, occurrences(&steps, "[1, 1, 2]", true));
}

#[test]
fn an_item_keeps_its_occurrence_when_it_moves() {
    let steps = nested_maps_and_a_stream();
    let before = occurrences(&steps, "[1, 1, 2]", false);
    let after = occurrences(&steps, "[2, 1, 3, 1]", false);
    for (old, new) in [
        ("source.1.a", "source.3.a"),
        ("stream.2.b", "stream.0.b"),
        ("outer.0.inner.1.c", "outer.1.inner.3.c"),
    ] {
        assert_eq!(before[old], after[new], "{old}");
    }
}
