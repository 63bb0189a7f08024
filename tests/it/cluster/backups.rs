//! Backups of a single coordinator.

use std::fs;

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, ClusterSettings, copy_authority};
use crate::support::project::{TestProject, wait_until};

const PIPELINE: &str = "
steps:
  one: {command: echo said in $DAGMAR_RUN; echo $DAGMAR_RUN >> $dir/ran}
  ask: {needs: [one], type: approval}
  two: {needs: [ask], command: cat words}
";

#[test]
fn a_single_coordinator_is_restored_from_its_store() {
    let store = TestProject::new();
    let project = TestProject::with(PIPELINE);
    project.write("words", "from the project\n");
    let url = format!("file://{}", store.path("").display());
    let settings = ClusterSettings {
        store: Some(url.clone()),
        ..ClusterSettings::default()
    };
    let mut cluster = Cluster::with_settings(project, settings);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    for run in ["ended", "live"] {
        assert_success(cluster.dagmar(&["run", "--detach", "--run-id", run, "-p", &dir_param]));
        let waits = || cluster.dagmar(&["why", run]).out.contains("approv");
        wait_until("the run waits", || waits().then_some(()));
    }

    assert_success(cluster.dagmar(&["approve", "ended/ask"]));
    assert_success(cluster.dagmar(&["wait", "ended"]));
    wait_until("the output is stored", || {
        store.contains("history", "said in ended").then_some(())
    });

    // A name with `#` is an incomplete file.
    let newest = |dir| {
        store
            .list(dir)
            .into_iter()
            .filter(|key| !key.contains('#'))
            .max()
    };

    // A backup that is being written may be older than the runs; the one after it is not.
    for change in [&["pause", "live"], &["resume", "live"]] {
        let before = newest("backups");
        assert_success(cluster.dagmar(change));
        wait_until("there is another backup", || {
            (newest("backups") > before).then_some(())
        });
    }

    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;
    fs::rename(project.path("c"), project.path("lost")).expect("it exists");
    fs::rename(project.path("w"), project.path("lost/w")).expect("it exists");
    copy_authority(project, "lost", "c");

    // A service that starts automatically must not overwrite the backups.
    let output = project.dagmar(&[
        "coordinator",
        "--data",
        "c",
        "--listen",
        "127.0.0.1:0",
        "--store",
        &url,
    ]);
    assert!(
        output.err.contains("contains a backup of another cluster"),
        "{output:?}"
    );

    let output = project.dagmar(&["coordinator", "restore", "--take-over", &url, "--data", "c"]);
    assert!(output.out.contains("with 1 live run\n"), "{output:?}");
    cluster.start_coordinator();
    cluster.start_worker();
    assert_eq!(
        cluster.dagmar(&["logs", "ended/one"]).out,
        "said in ended\n"
    );

    // The last backup may be from before the end of the pause.
    cluster.dagmar(&["resume", "live"]);
    assert_success(cluster.dagmar(&["approve", "live/ask"]));
    assert_success(cluster.dagmar(&["wait", "live"]));
    assert_eq!(
        cluster.dagmar(&["logs", "live/two"]).out,
        "from the project\n"
    );
    assert_eq!(
        cluster.project.read("ran"),
        "ended\nlive\n",
        "no finished step ran again"
    );
}
