//! Artifacts in a shared store: a directory, or the coordinator's memory.

use crate::support::artifacts::{PIPELINE, check_artifact_flow};
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::TestProject;

#[test]
fn artifacts_are_stored_in_a_shared_directory() {
    let shared = TestProject::new();
    std::fs::create_dir(shared.path("mounted")).expect("the directory is writable");
    let store = format!("file://{}", shared.path("mounted").display());
    let settings = ClusterSettings {
        store: Some(store.clone()),
        ..ClusterSettings::default()
    };
    let mut cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_artifact_flow(&|arguments| cluster.dagmar(arguments));
    let files = shared.list("mounted/blobs");
    assert!(files.len() >= 2, "{files:?}");

    // After a reboot, the store's disk may not be mounted yet.
    Cluster::kill(&mut cluster.coordinator);
    std::fs::rename(shared.path("mounted"), shared.path("away")).expect("it exists");
    std::fs::create_dir(shared.path("mounted")).expect("the directory is writable");
    let start = [
        "coordinator",
        "--data",
        "c",
        "--listen",
        "127.0.0.1:0",
        "--store",
        &store,
    ];
    let output = cluster.project.dagmar(&start);
    assert!(
        output
            .err
            .contains("is not the store that this coordinator used before"),
        "{output:?}"
    );
    assert!(
        shared
            .list("mounted")
            .iter()
            .all(|name| name == "dagmar-probe"),
        "{output:?}"
    );
}

#[test]
fn artifacts_are_stored_in_coordinator_memory() {
    let settings = ClusterSettings {
        store: Some("memory:".to_owned()),
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_artifact_flow(&|arguments| cluster.dagmar(arguments));
}
