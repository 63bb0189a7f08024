//! The trigger `on.objects`, and how runs of deployed pipelines show their origin and their queue.

use serde_json::Value as Json;

use crate::support::assertions::{assert_fails_with, assert_success};
use crate::support::cluster::{Cluster, cluster_with_config};
use crate::support::project::{TestProject, wait_until};

/// A cluster that may list a directory, which this returns with it.
fn cluster() -> (Cluster, tempfile::TempDir) {
    let inbox = tempfile::tempdir().unwrap();
    let config = format!("allow_input = ['file://{}']", inbox.path().display());
    (cluster_with_config(TestProject::new(), &config, &[]), inbox)
}

/// The file appears at once, and is old enough to count as complete.
pub fn put(inbox: &tempfile::TempDir, name: &str) {
    let partial = inbox.path().join(".partial");
    let path = inbox.path().join(name);
    let modified = std::time::SystemTime::now() - std::time::Duration::from_secs(5);
    std::fs::File::create(&partial)
        .unwrap()
        .set_modified(modified)
        .unwrap();
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::rename(partial, path).unwrap();
}

fn json(cluster: &Cluster, arguments: &[&str]) -> Json {
    let output = cluster.dagmar(&[arguments, &["-o", "json"]].concat());
    serde_json::from_str(&output.out).unwrap_or_default()
}

/// Waits until that many runs have succeeded, and returns the run logs of all runs, oldest first.
pub fn wait_for_runs(cluster: &Cluster, count: usize) -> Vec<Json> {
    let ids = |arguments: &[&str]| {
        cluster
            .dagmar(arguments)
            .out
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };

    wait_until("the runs have succeeded", || {
        (ids(&["ls", "-q", "--state", "done"]).len() >= count).then_some(())
    });
    let mut runs: Vec<Json> = ids(&["ls", "-q"])
        .iter()
        .map(|run| json(cluster, &["show", run]))
        .collect();
    runs.sort_by_key(|run| run["submitted"].to_string());
    runs
}

#[test]
fn each_new_object_starts_one_run_across_a_restart() {
    let (mut cluster, inbox) = cluster();
    let url = format!("file://{}", inbox.path().display());
    let pipeline = |url: &str| {
        format!(
            "name: load\non: {{objects: {{prefix: '{url}', every: 1s}}}}\n\
             steps: {{a: {{command: 'test -n \"$object\"'}}}}"
        )
    };

    cluster.project.write("p.yaml", &pipeline("file:///etc"));
    let deploy = || cluster.dagmar(&["deploy", "p.yaml"]);
    assert_fails_with(deploy, "may not list file:///etc", "--allow-input");

    put(&inbox, "existing");
    cluster.project.write("p.yaml", &pipeline(&url));
    assert_success(deploy());
    assert_fails_with(
        || cluster.dagmar(&["run", "load", "-p", "object="]),
        "is empty",
        "URL",
    );

    put(&inbox, "first");
    wait_for_runs(&cluster, 1);
    Cluster::kill(&mut cluster.coordinator);
    put(&inbox, "sub/second");
    cluster.start_coordinator();

    let runs = wait_for_runs(&cluster, 2);
    let objects: Vec<_> = runs
        .iter()
        .map(|run| run["deployment"]["object"].as_str())
        .collect();
    let expected = ["first", "sub/second"].map(|name| format!("{url}/{name}"));
    assert_eq!(objects, expected.each_ref().map(|url| Some(url.as_str())));

    let shown = cluster
        .dagmar(&["show", runs[0]["run_id"].as_str().unwrap()])
        .out;
    assert!(shown.contains("load  version 1"), "{shown}");
    assert!(
        shown.contains(&format!("new object {url}/first")),
        "{shown}"
    );
}

#[test]
fn an_object_starts_the_partition_in_its_key() {
    let (cluster, inbox) = cluster();
    let pipeline = format!(
        "name: load\npartition: {{day: {{every: day, from: 2020-01-01}}}}\n\
         on: {{objects: {{prefix: 'file://{}/${{day}}/', every: 1s}}}}\n\
         steps: {{a: {{command: 'true'}}}}",
        inbox.path().display()
    );
    cluster.project.write("p.yaml", &pipeline);
    assert_success(cluster.dagmar(&["deploy", "p.yaml"]));

    for name in ["other/a", "2020-02-29/a", "2020-02-29/b"] {
        put(&inbox, name);
    }
    let [run] = &wait_for_runs(&cluster, 1)[..] else {
        panic!("a partition starts once")
    };

    assert_eq!(run["partition"]["key"], "2020-02-29");
    assert_eq!(run["deployment"]["trigger"], "object");
    let listed = cluster.dagmar(&["ls", "-o", "json"]).out;
    assert!(listed.contains(r#""partition": "2020-02-29""#), "{listed}");
}

#[test]
fn a_queued_run_names_the_run_that_it_waits_for() {
    let cluster = Cluster::with("name: gate\nmax_runs: 1\nsteps: {ask: {type: approval}}");
    assert_success(cluster.dagmar(&["deploy", "pipeline.yaml"]));
    let start = || {
        cluster
            .dagmar(&["run", "gate", "--detach"])
            .out
            .trim()
            .to_owned()
    };

    let first = start();
    let second = start();
    assert_eq!(
        cluster
            .dagmar(&["ls", "-q", "--state", "queued"])
            .out
            .trim(),
        second
    );

    let why = cluster.dagmar(&["why", &second]).out;
    assert!(
        why.contains("`max_runs: 1`") && why.contains(&format!("{first} is active")),
        "{why}"
    );

    let waited = cluster.dagmar(&["wait", &second, "--timeout", "1s"]).err;
    assert!(waited.contains(&format!("{second} is queued")), "{waited}");

    assert_success(cluster.dagmar(&["cancel", &first]));
    wait_until("the second run is admitted", || {
        (json(&cluster, &["show", &second])["state"] == "awaiting_approval").then_some(())
    });
}

#[test]
fn an_old_file_that_is_moved_in_makes_a_built_partition_stale() {
    let (cluster, inbox) = cluster();
    let pipeline = format!(
        "name: load\npartition: {{day: {{every: day, from: 2020-01-01}}}}\n\
         on: {{objects: {{prefix: 'file://{}/${{day}}', every: 1s}}}}\n\
         steps: {{a: {{command: 'true'}}}}",
        inbox.path().display()
    );
    // The first day has more files than the state remembers, and the second has none.
    for number in 0..70 {
        put(&inbox, &format!("2020-01-01.{number}"));
    }
    cluster.project.write("p.yaml", &pipeline);
    assert_success(cluster.dagmar(&["deploy", "p.yaml"]));
    put(&inbox, "2020-01-03");
    wait_for_runs(&cluster, 1);
    assert_success(cluster.dagmar(&["backfill", "load", "2020-01-01..2020-01-02", "--wait"]));

    for name in ["2020-01-01.late", "2020-01-02.late"] {
        let hidden = inbox.path().join(".old");
        let file = std::fs::File::create(&hidden).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        std::fs::rename(hidden, inbox.path().join(name)).unwrap();
    }
    wait_until("both days are stale", || {
        let shown = json(&cluster, &["pipeline", "show", "load"]);
        (shown["partition_counts"]["stale"] == 2).then_some(())
    });

    assert_success(cluster.dagmar(&["backfill", "load", "2020-01-02", "--wait"]));
    let shown = json(
        &cluster,
        &["pipeline", "show", "load", "--partitions", "2020-01-02"],
    );
    let repair = shown["partitions"][0]["run"]["run_id"].as_str().unwrap();
    let diff = cluster.dagmar(&["diff", "load-2020-01-02", repair]);
    assert!(diff.out.contains("input object"), "{diff:?}");
}
