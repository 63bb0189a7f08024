//! Blobs that are missing or corrupt in a store, or that `rm` could delete by mistake.

use dagmar_types::ids::Digest;

use crate::support::assertions::assert_exit;
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::TestProject;

const PIPELINE: &str = "
parameters: {text: plain, code: 0}
steps:
  a: {command: 'echo same > same; echo $text > own', catalog: {put: [same, own]}}
  b: {needs: [a], command: 'exit $code', catalog: {get: [own]}}
";

#[test]
fn a_damaged_file_is_removed_from_a_shared_store_and_recreated() {
    let shared = TestProject::new();
    let store = Some(format!("file://{}", shared.path("").display()));
    let settings = ClusterSettings {
        store,
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), settings);
    assert_exit(
        cluster.dagmar(&["run", "--run-id", "r", "-p", "code=1"]),
        1,
        &[],
    );

    let blob = Digest::of(b"plain\n").to_string();
    let object = format!("blobs/{}/{blob}", &blob[..2]);
    shared.write(&object, "plaiN\n");
    for message in ["the corrupt object was deleted", "not found in file:"] {
        let output = cluster.dagmar(&["export", "r"]);
        assert!(
            output.err.contains(message) && output.err.contains("result own"),
            "{output:?}"
        );
    }

    let refused = cluster.dagmar(&["retry", "r"]);
    assert!(
        refused.err.contains("dagmar retry r --step a"),
        "{refused:?}"
    );
    assert_exit(cluster.dagmar(&["retry", "r", "--step", "a"]), 1, &[]);
    assert_eq!(shared.read(&object), "plain\n");
}

#[test]
fn an_export_names_the_files_that_are_lost() {
    let project = TestProject::with(PIPELINE);
    assert_exit(
        project.dagmar(&["run", "--isolated", "--run-id", "r"]),
        0,
        &[],
    );
    project.remove(&format!(".dagmar/catalog/{}", Digest::of(b"plain\n")));
    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["is missing 1 file", "step a: result own"],
    );
}
