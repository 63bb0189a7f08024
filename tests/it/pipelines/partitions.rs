//! Logical time: a run is for a partition, and stays so when it runs again.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const DAILY: &str = "
partition: {day: {every: day, from: 2020-01-01, time_zone: Europe/Oslo}}
steps: {load: {command: 'echo $day $day_end $DAGMAR_SCHEDULED_TIME'}}
";
const TIME: &str = "2021-03-29T01:00:00Z";

fn check_reruns(dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let check = |arguments: &[&str], run: &str, expected: &str| {
        let output = dagmar(arguments);
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
        let logs = dagmar(&["logs", &format!("{run}/load")]).out;
        assert!(
            logs.ends_with(&format!("{expected} {TIME}\n")),
            "{arguments:?}: {logs}"
        );
        output.err
    };

    let sunday = "2021-03-28 2021-03-29T00:00:00+02:00";
    let notices = check(
        &["run", "--run-id", "a", "--scheduled-time", TIME],
        "a",
        sunday,
    );
    assert!(notices.contains("running for day=2021-03-28"), "{notices}");

    check(&["retry", "a", "--step", "load"], "a", sunday);
    check(&["run", "--run-id", "b", "--from", "a"], "b", sunday);
    let other = "2021-01-05 2021-01-06T00:00:00+01:00";
    check(
        &[
            "run",
            "--run-id",
            "c",
            "--from",
            "a",
            "-p",
            "day=2021-01-05",
        ],
        "c",
        other,
    );
    let refused = dagmar(&["retry", "a", "-p", "day=2021-01-05"]);
    assert!(
        refused.err.contains("cannot change its partition"),
        "{refused:?}"
    );
}

#[test]
fn a_local_run_keeps_its_logical_time() {
    let project = TestProject::with(DAILY);
    check_reruns(&|arguments| project.dagmar(arguments));
}

#[test]
fn a_run_on_a_cluster_keeps_its_logical_time() {
    let cluster = Cluster::with(DAILY);
    check_reruns(&|arguments| cluster.dagmar(arguments));
}

const KEYED: &str = "
partition: {slot: {every: 4h, from: 2020-01-01, time_zone: Europe/Oslo}, customer: [acme, 007]}
on: {schedule: '@hourly'}
steps: {load: {command: 'echo $customer $slot_end'}}
";

fn check_keys(dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let check = |command: &str, expected: &str| {
        let output = dagmar(&Vec::from_iter(command.split(' ')));
        let is_found = output.out.contains(expected) || output.err.contains(expected);
        assert!(is_found, "{command}: {output:?}");
    };
    check("run", "pass one of its keys");
    check("run -p customer=7", "must be one of");

    let printed = "007 2021-03-28T04:00:00+02:00";
    check(
        "run --logs --run-id a -p customer=007 -p slot=2021-03-28T00:00",
        printed,
    );
    check("run --logs --from a", printed);
    check("retry a --logs --step load", printed);
    check("ls -o json", "2021-03-28T00:00:00+01:00/007");
    check("retry a -p customer=acme", "cannot change its partition");
}

#[test]
fn a_local_run_is_for_one_key() {
    let project = TestProject::with(KEYED);
    check_keys(&|arguments| project.dagmar(arguments));
}

#[test]
fn a_run_on_a_cluster_is_for_one_key() {
    let cluster = Cluster::with(KEYED);
    check_keys(&|arguments| cluster.dagmar(arguments));
}
