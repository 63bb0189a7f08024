//! Runs that build several periods, with `max_per_run`.

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const RANGES: &str = "partition: {day: {every: day, from: 2026-01-01, max_per_run: 3}}\n";
const ORDERS: &str = "steps: {load: {command: 'true'}}\nresult: $day";
const REPORT: &str = "parameters: {days: {ref: orders}}
steps: {sum: {command: 'echo $day $day_start $day_end \"$days\" >> DIR/log; test ! -e DIR/broken'}}";

fn deployer() -> Deployer {
    let deployer = Deployer::new();
    deployer.deploy("orders", &format!("{DAILY}{ORDERS}"), &[]);
    deployer.deploy("report", &format!("{RANGES}{REPORT}"), &[]);
    deployer
}

#[track_caller]
fn assert_states(deployer: &Deployer, expected: [&str; 4]) {
    let shown = deployer.json("pipeline show report --partitions 2026-01-01..2026-01-04");
    assert_eq!(of_partitions(&shown, "state"), expected);
}

#[test]
fn a_backfill_builds_ranges_whose_days_are_repaired_alone() {
    let deployer = deployer();
    deployer.json("backfill orders 2026-01-01..2026-01-04 --downstream --max 1 --wait");
    assert_eq!(
        deployer.take_log(),
        [
            "2026-01-01..2026-01-03 2026-01-01T00:00:00+00:00 2026-01-04T00:00:00+00:00 \
             [\"2026-01-01\", \"2026-01-02\", \"2026-01-03\"]",
            "2026-01-04..2026-01-04 2026-01-04T00:00:00+00:00 2026-01-05T00:00:00+00:00 \
             [\"2026-01-04\"]"
        ]
    );

    deployer.json("backfill orders 2026-01-02 --wait");
    assert_states(&deployer, ["succeeded", "stale", "succeeded", "succeeded"]);
    deployer.json("backfill --stale --wait");
    assert_eq!(deployer.take_log().len(), 1);
    assert_states(&deployer, ["succeeded"; 4]);

    let retry = deployer.dagmar("retry report-2026-01-01-to-2026-01-03 --step sum");
    assert_ne!(retry.code, Some(0), "{retry:?}");
    assert!(retry.err.contains("report-2026-01-02"), "{retry:?}");
}

#[test]
fn a_range_fails_and_is_retried_and_invalidated_as_a_whole() {
    let deployer = deployer();
    deployer.json("backfill orders 2026-01-01..2026-01-04 --downstream --wait");
    let broken = deployer.cluster.project.path("broken");
    std::fs::write(&broken, "").unwrap();
    let run = deployer.dagmar("run report -p day=2026-01-02..2026-01-03");
    assert_exit(run, 1, &["report-2026-01-02-to-2026-01-03"]);
    assert_states(&deployer, ["succeeded", "failed", "failed", "succeeded"]);

    std::fs::remove_file(broken).unwrap();
    assert_success(deployer.dagmar("retry report-2026-01-02-to-2026-01-03"));
    assert_states(&deployer, ["succeeded"; 4]);

    deployer.json("catalog invalidate report-2026-01-02-to-2026-01-03 -m wrong");
    assert_states(&deployer, ["succeeded", "failed", "failed", "succeeded"]);
}

#[test]
fn what_a_range_cannot_do_is_refused() {
    let deployer = deployer();
    let steps = "steps: {work: {command: 'true'}}";
    let own = format!("{RANGES}on: {{success: {{pipeline: chain, offset: -1}}}}\n{steps}");
    let refused = deployer.try_deploy("chain", &own, &[]);
    assert!(
        refused.err.contains("depends on its own partitions"),
        "{refused:?}"
    );
    let reader = format!("{DAILY}parameters: {{total: {{ref: report}}}}\n{steps}");
    let refused = deployer.try_deploy("reader", &reader, &[]);
    assert!(
        refused.err.contains("takes results of report"),
        "{refused:?}"
    );

    deployer.json("backfill orders 2026-01-01 --downstream --wait");
    let latest = format!("parameters: {{total: {{ref: report@latest/sum}}}}\n{steps}");
    deployer.deploy("latest", &latest, &[]);
    for (command, reason) in [
        ("run latest", "no results of their own"),
        ("run report -p day=2026-01-01..2026-01-04", "at most 3"),
        ("run orders -p day=2026-01-01..2026-01-02", "at most 1"),
        ("backfill report 2026-01-01 --step sum", "whole runs"),
    ] {
        let output = deployer.dagmar(command);
        assert_ne!(output.code, Some(0), "{output:?}");
        assert!(output.err.contains(reason), "{output:?}");
    }
}
