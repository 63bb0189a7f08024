//! Artifacts in a shared store: a directory, or the coordinator's memory.

use crate::support::artifacts::{PIPELINE, check_sum};
use crate::support::cluster::{Cluster, Settings};
use crate::support::project::TestProject;

#[test]
fn artifacts_are_stored_in_a_shared_directory() {
    let shared = TestProject::new();
    std::fs::create_dir(shared.path("mounted")).expect("there is room");
    let store = format!("file://{}", shared.path("mounted").display());
    let settings = Settings { store: Some(store.clone()), ..Settings::default() };
    let mut cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_sum(&|arguments| cluster.dagmar(arguments));
    let files = shared.names("mounted/blobs");
    assert!(files.len() >= 2, "{files:?}");
    // After a reboot, the store's disk may not be mounted yet.
    Cluster::kill(&mut cluster.coordinator);
    std::fs::rename(shared.path("mounted"), shared.path("away")).expect("it is there");
    std::fs::create_dir(shared.path("mounted")).expect("there is room");
    let start = ["coordinator", "--data", "c", "--listen", "127.0.0.1:0", "--store", &store];
    let said = cluster.project.dagmar(&start);
    assert!(said.err.contains("is not the store that was there before"), "{said:?}");
    assert!(shared.names("mounted").iter().all(|name| name == "dagmar-probe"), "{said:?}");
}

#[test]
fn artifacts_are_stored_in_coordinator_memory() {
    let settings = Settings { store: Some("memory:".to_owned()), ..Settings::default() };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    check_sum(&|arguments| cluster.dagmar(arguments));
}
