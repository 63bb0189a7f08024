//! Invalidations across partitions, references and child runs, and after a restore.

use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, ClusterSettings, copy_authority};
use crate::support::deployer::{DAILY, Deployer};
use crate::support::project::{TestProject, wait_until};

const DAY: &str = "2026-01-02";
const STEPS: &str =
    "steps: {work: {command: 'echo n=1 >> $DAGMAR_OUTPUT', returns: [n]}}\nresult: $n";

fn partition(deployer: &Deployer, name: &str, day: &str) -> Json {
    deployer.json(&format!("pipeline show {name} --partitions {day}"))["partitions"][0].clone()
}

fn run_of(deployer: &Deployer, name: &str) -> String {
    partition(deployer, name, DAY)["run"]["run_id"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Builds `DAY` of `raw`, of its dependant `train`, and of `score`, which uses an alias of `train`.
fn build_chain(deployer: &Deployer) {
    let score = "parameters: {model: {ref: churn@prod}}";
    for (name, settings) in [
        ("raw", ""),
        ("train", "on: {success: [raw]}"),
        ("score", score),
    ] {
        deployer.deploy(name, &format!("{DAILY}{settings}\n{STEPS}"), &[]);
    }
    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait")));
    deployer.json(&format!(
        "catalog alias churn@prod {}",
        run_of(deployer, "train")
    ));
    assert_success(deployer.dagmar(&format!("backfill score {DAY} --wait")));
}

fn states(deployer: &Deployer) -> [Json; 3] {
    ["raw", "train", "score"].map(|name| partition(deployer, name, DAY)["state"].clone())
}

#[test]
fn an_invalidation_crosses_partitions_and_aliases_until_they_are_rebuilt() {
    let deployer = Deployer::new();
    build_chain(&deployer);
    let raw = run_of(&deployer, "raw");
    let report = deployer.json(&format!("catalog invalidate {raw} -m duplicates"));
    assert_eq!(report["stale_run_count"], 2);
    assert_eq!(states(&deployer), ["failed", "stale", "stale"]);
    deployer.json("run score -p day=2026-01-03");
    assert_eq!(
        partition(&deployer, "score", "2026-01-03")["state"],
        "stale"
    );

    let repair = deployer.dagmar(&format!("retry {raw} --downstream"));
    assert_exit(repair, 0, &["still stale: 2 partitions"]);
    wait_until("the dependant is rebuilt", || {
        (states(&deployer) == ["succeeded", "succeeded", "stale"]).then_some(())
    });
    let with_old_alias = deployer.dagmar("backfill score --stale --wait");
    assert!(
        with_old_alias.out.contains("nothing to run yet"),
        "{with_old_alias:?}"
    );
    let advice = [
        "2 partitions left out",
        "dagmar catalog alias churn@prod RUN",
    ];
    assert_exit(with_old_alias, 0, &advice);
    deployer.json(&format!(
        "catalog alias churn@prod {}",
        run_of(&deployer, "train")
    ));
    assert_success(deployer.dagmar("backfill score --stale --wait"));
    assert_eq!(states(&deployer), ["succeeded"; 3]);
}

#[test]
fn a_repair_makes_an_alias_and_its_readers_stale_and_a_move_does_not() {
    let deployer = Deployer::new();
    build_chain(&deployer);
    let model = run_of(&deployer, "train");
    let alias = || deployer.json("catalog alias churn@prod");
    assert_eq!(alias()[0]["status"], "ok");

    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait")));
    let cause = format!("raw {DAY} has been rebuilt");
    assert_eq!(states(&deployer), ["succeeded", "succeeded", "stale"]);
    assert_eq!(alias()[0]["reason"], format!("stale: {cause}"));
    assert!(
        deployer
            .dagmar(&format!("show {model}"))
            .out
            .contains(&cause)
    );
    let scores = deployer.json(&format!("show {}", run_of(&deployer, "score")));
    let reason = format!("used a stale result of churn@prod: {cause}");
    assert_eq!(scores["reason"], reason);
    let plan = deployer.dagmar("backfill --stale --dry-run");
    assert_exit(plan, 0, &["reads churn@prod, which is stale"]);

    let promote = || {
        let model = run_of(&deployer, "train");
        deployer.json(&format!("catalog alias churn@prod {model}"));
    };
    promote();
    assert_eq!(
        [&alias()[0]["status"], &alias()[1]["status"]],
        ["ok", "stale"]
    );
    assert_success(deployer.dagmar("backfill --stale --wait"));
    assert_eq!(states(&deployer), ["succeeded"; 3]);

    assert_success(deployer.dagmar(&format!("backfill train {DAY} --wait")));
    promote();
    assert_eq!(states(&deployer), ["succeeded"; 3]);
    assert_success(deployer.dagmar(&format!("backfill score {DAY} --wait")));
    let scores = deployer.dagmar(&format!("show {}", run_of(&deployer, "score")));
    let reference = format!("churn@prod from {}", run_of(&deployer, "train"));
    assert!(scores.out.contains(&reference), "{scores:?}");
}

#[test]
fn lists_show_a_run_as_stale_by_the_rule_of_show() {
    let deployer = Deployer::new();
    build_chain(&deployer);
    let first = run_of(&deployer, "train");
    let listed_states = |name: &str| {
        let listed = deployer.json(&format!("ls --pipeline {name} --state done"));
        let mut states = Vec::new();
        for run in listed.as_array().unwrap() {
            let shown = deployer.json(&format!("show {}", run["run_id"].as_str().unwrap()));
            assert_eq!(run["state"], shown["state"]);
            assert_eq!(run["reason"], shown["reason"]);
            states.push(run["state"].clone());
        }
        states
    };
    assert_eq!(listed_states("train"), ["succeeded"]);

    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --wait")));
    assert_eq!(listed_states("train"), ["stale"]);
    assert_eq!(listed_states("score"), ["stale"]);
    let table = deployer.dagmar("ls --pipeline train");
    assert!(table.out.contains("! stale"), "{table:?}");

    // A repair makes the partition done, but not the run that it replaces.
    assert_success(deployer.dagmar(&format!("backfill train {DAY} --wait")));
    assert_eq!(listed_states("train"), ["succeeded", "stale"]);
    assert_eq!(listed_states("raw"), ["succeeded", "succeeded"]);

    // The state has the only record of what was stale when a pipeline was removed.
    deployer.json("pipeline rm raw");
    assert_eq!(listed_states("score"), ["stale"]);
    assert_eq!(deployer.json(&format!("show {first}"))["status"], "SUCCESS");
}

#[test]
fn diff_names_the_upstream_run_that_was_replaced() {
    let deployer = Deployer::new();
    let noisy = "steps: {work: {command: 'date +%N', trace: true}}";
    for (name, settings) in [
        ("raw", DAILY.to_owned()),
        ("train", format!("{DAILY}on: {{success: [raw]}}")),
        ("prices", String::new()),
        ("mail", "on: {success: [prices]}".to_owned()),
    ] {
        deployer.deploy(name, &format!("{settings}\n{noisy}"), &[]);
    }
    let successes = |name: &str, count: usize| {
        wait_until("the runs have succeeded", || {
            let listed = deployer.dagmar(&format!("ls -q --state done --pipeline {name}"));
            let ids = Vec::from_iter(listed.out.lines().map(str::to_owned));
            (ids.len() == count).then_some(ids)
        })
    };
    for count in 1..=2 {
        assert_success(deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait")));
        deployer.json("run prices");
        successes("mail", count);
    }

    for (upstream, reader) in [("raw", "train"), ("prices", "mail")] {
        let inputs = successes(upstream, 2);
        let runs = successes(reader, 2);
        let diff = deployer.dagmar(&format!("diff {} {}", runs[1], runs[0]));
        let cause = format!("upstream run  {} → {}", inputs[1], inputs[0]);
        assert!(diff.out.contains(&cause), "{diff:?}");
        assert!(!diff.out.contains("no recorded input differs"), "{diff:?}");
    }
}

#[test]
fn a_bad_child_makes_its_parent_and_only_later_children_stale() {
    let deployer = Deployer::new();
    for name in ["one", "two", "three"] {
        deployer.deploy(name, STEPS, &[]);
    }
    let parent = "steps:
      a: {type: run, pipeline: one}
      b: {type: run, pipeline: two, needs: [a]}
      c: {type: run, pipeline: three, needs: [b]}";
    deployer.deploy("parent", parent, &[]);
    deployer.json("run parent");

    let listed = deployer.json("ls --pipeline two");
    let child = listed[0]["run_id"].as_str().unwrap();
    let report = deployer.json(&format!("catalog invalidate {child} -m wrong"));
    let stale = report["stale_runs"].as_array().unwrap();
    assert_eq!(
        Vec::from_iter(stale.iter().map(|run| &run["pipeline"])),
        ["parent", "three"]
    );
    assert!(deployer.dagmar("pipeline ls").out.contains("stale"));
    assert!(deployer.dagmar("pipeline show two").out.contains("failed"));
    assert!(
        deployer
            .dagmar("cluster audit")
            .out
            .contains("InvalidateRun")
    );
}

#[test]
fn an_invalidated_child_partition_is_repaired_through_its_parent() {
    let deployer = Deployer::new();
    let call = "steps: {call: {type: run, pipeline: child, returns: [n]}}";
    deployer.deploy("child", &format!("{DAILY}{STEPS}"), &[]);
    deployer.deploy("parent", &format!("{DAILY}{call}"), &[]);
    let states =
        || ["child", "parent"].map(|name| partition(&deployer, name, DAY)["state"].clone());
    assert_success(deployer.dagmar(&format!("backfill parent {DAY} --wait")));

    let child = run_of(&deployer, "child");
    deployer.json(&format!("catalog invalidate {child} -m wrong"));
    assert_eq!(states(), ["failed", "stale"]);

    assert_success(deployer.dagmar(&format!("retry {child}")));
    assert_eq!(states(), ["succeeded", "stale"]);

    assert_success(deployer.dagmar("backfill --stale --wait"));
    assert_eq!(states(), ["succeeded"; 2]);
}

#[test]
fn retention_keeps_the_watermark_for_the_next_partition() {
    let deployer = Deployer::new();
    let watermark = "name: load\nparameters: {since: {ref: load, offset: -2, default: 0}}";
    deployer.deploy("load", &format!("{DAILY}{watermark}\n{STEPS}"), &[]);
    for day in ["01", "02", "03", "01"] {
        deployer.json(&format!("run load -p day=2026-01-{day}"));
    }
    assert_exit(
        deployer.dagmar("rm --before 0s"),
        0,
        &["load needs it for a partition"],
    );
    deployer.json("run load -p day=2026-01-04");
}

#[test]
fn the_repair_of_an_old_day_is_not_the_latest_success() {
    let deployer = Deployer::new();
    deployer.deploy("train", &format!("{DAILY}{STEPS}"), &[]);
    let reference = "parameters: {model: {ref: train@latest}}";
    deployer.deploy("score", &format!("{reference}\n{STEPS}"), &[]);
    deployer.json("run train -p day=2026-01-02 --run-id newest");
    deployer.json("run train -p day=2026-01-01 --run-id repair");

    deployer.json("run score --run-id scored");
    let shown = deployer.dagmar("show scored");
    assert!(shown.out.contains("train@latest from newest"), "{shown:?}");
}

#[test]
fn no_customer_gets_the_latest_success_of_another() {
    let deployer = Deployer::new();
    let keys = "partition: {day: {every: day, from: 2026-01-01}, customer: [a, b]}";
    let reference = "parameters: {model: {ref: train@latest}}";
    deployer.deploy("train", &format!("{keys}\n{STEPS}"), &[]);
    deployer.deploy("score", &format!("{keys}\n{reference}\n{STEPS}"), &[]);
    deployer.json("run train -p customer=b");

    let refused = deployer.dagmar("run score -p customer=a");
    assert_exit(refused, 1, &["cannot resolve train@latest"]);
}

#[test]
fn an_older_backup_undoes_no_alias_and_no_invalidation() {
    let project = TestProject::new();
    std::fs::create_dir(project.path("store")).unwrap();
    let url = format!("file://{}", project.path("store").display());
    let settings = ClusterSettings {
        store: Some(url.clone()),
        ..Default::default()
    };
    let mut deployer = Deployer {
        cluster: Cluster::with_settings(project, settings),
        checkout: TestProject::new(),
    };
    build_chain(&deployer);
    assert_success(deployer.dagmar("cluster backup old"));
    deployer.json(&format!(
        "catalog alias scores@new {}",
        run_of(&deployer, "score")
    ));
    deployer.json(&format!(
        "catalog invalidate {} -m duplicates",
        run_of(&deployer, "raw")
    ));

    let cluster = &mut deployer.cluster;
    Cluster::kill(&mut cluster.coordinator);
    std::fs::rename(cluster.project.path("c"), cluster.project.path("lost")).unwrap();
    copy_authority(&cluster.project, "lost", "c");
    let restore = [
        "coordinator",
        "--data",
        "c",
        "--store",
        &url,
        "restore",
        "--take-over",
        "old",
    ];
    assert_success(cluster.project.dagmar(&restore));
    cluster.start_coordinator();

    assert_eq!(states(&deployer), ["failed", "stale", "stale"]);
    assert_eq!(
        deployer.json("catalog alias scores@new")[0]["status"],
        "stale"
    );
}
