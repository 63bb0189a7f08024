//! Azure Blob Storage as the store of a cluster.

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::tools::azurite::Azurite;

/// The file needs three parts, and the second step runs on a worker that does not have it.
const LARGE_ARTIFACT: &str = "
steps:
  make:
    command: head -c 20000000 /dev/urandom > large; sha256sum large > sum
    requires: {role: writer}
    catalog: {put: [large, sum]}
  check:
    needs: [make]
    command: sha256sum -c sum; env | grep -c '^AZUR' || true
    requires: {role: reader}
    catalog: {get: [large, sum]}
";

#[test]
fn a_large_artifact_travels_through_a_container() {
    let azurite = Azurite::start();
    let cluster = Cluster::with_settings(TestProject::with(LARGE_ARTIFACT), azurite.settings());
    let _workers = ["writer", "reader"]
        .map(|role| cluster.spawn_worker(&["--data", role, "--label", &format!("role={role}")]));
    wait_until("the coordinator serves", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    let output = cluster.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(cluster.dagmar(&["logs", "r/check"]).out, "large: OK\n0\n");

    let is_large = |name: &String| cluster.project.read_bytes("c/blobs", name).len() == 20_000_000;
    let blobs = cluster.project.list("c/blobs");
    let mut blobs = blobs.iter().filter(|name| name.len() == 64);
    assert!(
        !blobs.any(is_large),
        "the file went through the coordinator"
    );
}

#[test]
fn a_rejected_key_names_the_variables_of_azure() {
    let azurite = Azurite::start();
    let project = TestProject::new();
    let mut command = project.command(&["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    command
        .args(["--store", "az://files/team"])
        .envs(azurite.settings().variables);
    command.env("AZURE_STORAGE_ACCOUNT_KEY", "d3Jvbmc=");
    let output = RunningCommand::start(command).wait();
    assert_eq!(output.code, Some(5), "{output:?}");
    assert!(
        output.err.contains("AZURE_STORAGE_ACCOUNT_KEY"),
        "{output:?}"
    );
}
