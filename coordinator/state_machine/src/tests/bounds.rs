//! Bounds on entries and names, and on a worker that misbehaves.

use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::graph::Graph;
use dagmar_types::ids::RunId;
use dagmar_types::lease::ReturnedLease;
use dagmar_types::limits::{ENTRY_UNITS_MAX, RUN_ID_BYTES_MAX, SPAWN_RETRY_DELAY};
use dagmar_types::time::Span;

use super::builder::{graph, task};
use super::harness::{Harness, WORKER, nth_incarnation};
use crate::command::Command;

#[test]
fn full_entries_do_not_starve_timers() {
    let mut harness = Harness::new(1);
    harness.submit(
        &graph(&[task("a").attempts(2).backoff(Span::from_secs(1))]),
        &[],
    );
    harness.fail("a");
    harness.time += 1_000_000;
    harness.apply(vec![Command::Continue; ENTRY_UNITS_MAX as usize]);
    assert_eq!(harness.running_paths(), ["a"], "the backoff has expired");
}

#[test]
fn a_lease_that_fails_to_start_is_regranted_after_a_delay() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a")]), &[]);
    let first = harness.fence("a");
    harness.return_lease(first);
    assert!(harness.running_paths().is_empty(), "it waits");
    harness.time += SPAWN_RETRY_DELAY.0;
    harness.apply(vec![Command::Continue]);
    assert_ne!(harness.fence("a"), first);
    harness.succeed("a", &[]);
    assert_eq!(harness.ended.len(), 1);
}

/// Returning a started lease does not indicate a broken host, so there is no backoff.
#[test]
fn a_returned_started_lease_is_regranted_immediately() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a")]), &[]);
    let first = harness.fence("a");
    harness.running.clear();
    let returned = vec![ReturnedLease::new(first, true)];
    harness.apply(vec![Command::Returned {
        worker: WORKER,
        incarnation: nth_incarnation(1),
        returned,
    }]);
    assert_ne!(harness.fence("a"), first);
}

fn submit(harness: &mut Harness, graph: &Graph, run: &str, generated: bool) -> Reply {
    let mut submit = harness.submission(run, graph, &[]);
    submit.is_generated_id = generated;
    harness.apply(vec![Command::Submit(submit)]).remove(0)
}

#[test]
fn the_search_for_a_free_run_id_is_bounded() {
    let mut harness = Harness::new(1);
    let graph = graph(&[task("a")]);
    let mut names = Vec::new();
    for _ in 0..200 {
        let Reply::Submitted { run, .. } = submit(&mut harness, &graph, "dawn", true) else {
            panic!("a generated name that is taken gets a suffix");
        };
        names.push(run.to_string());
    }

    assert_eq!(names[..3], ["dawn", "dawn-2", "dawn-3"]);
    assert_eq!(names[199], "dawn-201", "derived from the run's number");
    let long = "n".repeat(RUN_ID_BYTES_MAX);
    submit(&mut harness, &graph, &long, true);
    let refused = Reply::Refused(Refusal::RunIdTaken {
        run: RunId::new(&long),
    });
    assert_eq!(
        submit(&mut harness, &graph, &long, true),
        refused,
        "a suffix makes it too long"
    );
}
