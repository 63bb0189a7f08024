//! `--lost-after` of coordinators and workers.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, until};
use crate::support::workers::{listed, without_workers};

#[test]
fn less_than_a_minute_is_refused() {
    let project = TestProject::new();
    for daemon in [&["coordinator"][..], &["worker", "--join", "127.0.0.1:1"]] {
        let said = project.dagmar(&[daemon, &["--lost-after", "59s"]].concat());
        assert!(said.code == Some(2) && said.err.contains("at least 60s"), "{said:?}");
    }
}

#[test]
fn a_worker_has_its_own_setting_or_that_of_its_coordinator() {
    let mut cluster = without_workers("");
    let _plain = cluster.worker(&["--data", "p", "--name", "plain"]);
    let _spot = cluster.worker(&["--data", "s", "--name", "spot", "--lost-after", "60s"]);
    let until_they_have = |cluster: &Cluster, expected: [u64; 2]| {
        until("the workers have their settings", || {
            let of = |name| listed(cluster, name)["lost_after_seconds"].clone();
            (["plain", "spot"].map(of) == expected.map(|seconds| json!(seconds))).then_some(())
        });
    };
    until_they_have(&cluster, [300, 60]);
    Cluster::kill(&mut cluster.coordinator);
    let arguments = ["coordinator", "--data", "c", "--listen", &cluster.address];
    let mut command = cluster.project.command(&arguments);
    command.args(["--lost-after", "2m"]);
    cluster.coordinator = Some(RunningCommand::start(command));
    until_they_have(&cluster, [120, 60]);
}
