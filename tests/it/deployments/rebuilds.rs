//! Backfills across pipelines: `--downstream`, `--stale` and `--key`.

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const DAY: &str = "2026-01-02";

/// Deploys a daily pipeline that logs its name and its day, and fails while `broken-NAME` exists.
fn deploy_daily(deployer: &Deployer, name: &str, settings: &str) {
    let command = format!("echo {name} $day >> DIR/log; test ! -e DIR/broken-{name}");
    let text = format!("{DAILY}{settings}\nsteps: {{work: {{command: '{command}'}}}}");
    deployer.deploy(name, &text, &[]);
}

/// Three pipelines that have built `DAY`. Their names sort against their dependency order, and the
/// last one depends on both others.
fn built_chain() -> Deployer {
    let deployer = Deployer::new();
    deploy_daily(&deployer, "raw", "");
    deploy_daily(&deployer, "clean", "on: {success: [raw]}");
    deploy_daily(&deployer, "board", "on: {success: [raw, clean]}");
    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait")));
    assert_built(&deployer, &["raw", "clean", "board"]);
    deployer
}

/// Checks which pipelines have run since the last call, and in which order.
#[track_caller]
fn assert_built(deployer: &Deployer, names: &[&str]) {
    let expected: Vec<String> = names.iter().map(|name| format!("{name} {DAY}")).collect();
    assert_eq!(deployer.take_log(), expected);
}

fn status(deployer: &Deployer, name: &str) -> Json {
    deployer.json(&format!("pipeline show {name} --partitions {DAY}"))["partitions"][0].clone()
}

#[test]
fn stale_partitions_are_shown_and_rebuilt_with_their_stale_inputs() {
    let deployer = built_chain();
    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --wait")));
    assert_built(&deployer, &["raw"]);

    // The day is not among the latest 31, but it needs attention.
    let shown = deployer.json("pipeline show clean");
    assert_eq!(shown["partition_counts"]["stale"], 1);
    assert_eq!(of_partitions(&shown, "state")[0], "stale");
    assert!(
        shown["partitions"][0]["reason"]
            .as_str()
            .unwrap()
            .contains("raw")
    );
    assert!(deployer.dagmar("pipeline ls").out.contains("1 stale"));

    let alone = deployer.dagmar(&format!("backfill board {DAY} --dry-run"));
    assert_exit(alone, 0, &["will be stale"]);
    let everything = deployer.json("backfill --stale --dry-run");
    assert_eq!(of_partitions(&everything, "pipeline"), ["clean", "board"]);

    assert_success(deployer.dagmar("backfill board --stale --wait"));
    assert_built(&deployer, &["clean", "board"]);
    assert_eq!(status(&deployer, "board")["state"], "succeeded");
    assert_eq!(deployer.json("backfill --stale")["partitions"], json!([]));
}

#[test]
fn a_failure_blocks_its_dependants_and_the_suggested_command_completes_the_rebuild() {
    let deployer = built_chain();
    deployer.cluster.project.write("broken-clean", "");
    let broken = deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait"));
    assert!(
        broken.out.contains("1 of 3 done, 1 failed, 1 blocked"),
        "{broken:?}"
    );
    let repair = format!("backfill clean {DAY}..{DAY} --failed --downstream");
    assert_exit(
        broken,
        1,
        &[&repair, "needs clean 2026-01-02, which has failed"],
    );
    assert_built(&deployer, &["raw", "clean"]);
    assert_eq!(status(&deployer, "board")["state"], "stale");

    deployer.cluster.project.remove("broken-clean");
    assert_success(deployer.dagmar(&format!("{repair} --wait")));
    assert_built(&deployer, &["clean", "board"]);

    let without_input = deployer.dagmar("backfill clean 2026-01-09 --wait");
    assert_exit(
        without_input,
        1,
        &["cannot be built", "needs raw 2026-01-09"],
    );
    assert_built(&deployer, &[]);
}

#[test]
fn a_retry_rebuilds_downstream_only_if_it_succeeds() {
    let deployer = built_chain();
    let retry = format!("retry raw-{DAY} --step work --downstream");
    let plan = deployer.json(&format!("{retry} --dry-run"));
    assert_eq!(
        of_partitions(&plan["downstream"], "pipeline"),
        ["clean", "board"]
    );

    deployer.cluster.project.write("broken-raw", "");
    assert_exit(deployer.dagmar(&retry), 1, &["2 blocked"]);
    assert_built(&deployer, &["raw"]);

    deployer.cluster.project.remove("broken-raw");
    assert_success(deployer.dagmar(&retry));
    assert_built(&deployer, &["raw", "clean", "board"]);
    assert_eq!(status(&deployer, "board")["state"], "succeeded");
}

#[test]
fn old_code_overwrites_a_rebuilt_partition_only_on_request_and_leaves_it_stale() {
    let deployer = built_chain();
    deploy_daily(&deployer, "raw", "description: fixed");
    assert_success(deployer.dagmar(&format!("backfill raw {DAY} --downstream --wait")));
    deployer.take_log();

    let old = format!("raw-{DAY}");
    let new = format!("raw-{DAY}-2");
    for flags in ["--downstream", "--latest", "--dry-run"] {
        let retry = deployer.dagmar(&format!("retry {old} --step work {flags}"));
        assert_exit(retry, 2, &[&format!("dagmar retry {new}")]);
    }
    let shown = deployer.dagmar(&format!("show {old}"));
    assert!(shown.out.contains(&format!("replaced: {new}")), "{shown:?}");
    assert_exit(
        deployer.dagmar(&format!("reproduce {old}")),
        2,
        &["--overwrite"],
    );
    let bounded = deployer.dagmar(&format!("run raw -p day={DAY} -p day_end=2026-01-09"));
    assert_exit(bounded, 2, &["follows from day"]);
    assert_built(&deployer, &[]);

    assert_success(deployer.dagmar(&format!("retry raw@{DAY} --step work --downstream")));
    assert_built(&deployer, &["raw", "clean", "board"]);

    deployer.dagmar(&format!("reproduce {old} --overwrite --run-id again"));
    assert_built(&deployer, &["raw"]);
    let reason = status(&deployer, "raw")["reason"].to_string();
    assert!(reason.contains("overwritten by again"), "{reason}");
    assert_eq!(status(&deployer, "board")["state"], "stale");

    // The other steps of the latest build have been overwritten too, so it needs a whole run.
    assert_exit(
        deployer.dagmar(&format!("retry {new} --step work")),
        2,
        &["again"],
    );
    assert_success(deployer.dagmar(&format!(
        "backfill raw {DAY} --step work --downstream --wait"
    )));
    assert_eq!(status(&deployer, "board")["state"], "succeeded");

    assert_success(deployer.dagmar("pipeline rollback raw"));
    let rolled_back = deployer.dagmar(&format!("reproduce {new} --overwrite"));
    assert_exit(rolled_back, 2, &["version 2 of raw was rolled back"]);
}

#[test]
fn a_retry_that_does_not_count_says_why_nothing_was_rebuilt() {
    let deployer = built_chain();
    assert_success(deployer.dagmar(&format!("run raw -p day={DAY} -p target=dev")));
    let retry = deployer.dagmar(&format!("retry raw-{DAY}-2 --step work --downstream"));
    let repair = format!("dagmar backfill raw {DAY} --downstream");
    assert_exit(
        retry,
        1,
        &["nothing was rebuilt", "parameters differ", &repair],
    );
    assert_built(&deployer, &["raw", "raw"]);
}

#[test]
fn a_rebuild_waits_for_a_paused_pipeline_and_ends_when_that_is_removed() {
    let deployer = built_chain();
    assert_success(deployer.dagmar("pipeline pause clean"));
    let started = deployer.dagmar(&format!("backfill raw {DAY} --downstream"));
    assert_exit(started, 0, &["clean is paused"]);
    deployer.wait_for("board", |shown| shown["backfills"][0]["succeeded"] == 1);

    assert_success(deployer.dagmar("pipeline rm clean"));
    assert_exit(deployer.dagmar("backfill wait 2"), 1, &["clean"]);
    assert_built(&deployer, &["raw"]);
}

#[test]
fn days_that_depend_on_yesterday_are_built_in_order() {
    let deployer = Deployer::new();
    deploy_daily(
        &deployer,
        "total",
        "on: {success: [{pipeline: total, offset: -1}]}",
    );
    assert_success(deployer.dagmar("backfill total 2026-01-01..2026-01-03 --wait"));
    let days = ["total 2026-01-01", "total 2026-01-02", "total 2026-01-03"];
    assert_eq!(deployer.take_log(), days);

    // The repair stops at the last day that was built, and does not fill the rest of the history.
    assert_success(deployer.dagmar(&format!("backfill total {DAY} --downstream --wait")));
    assert_eq!(deployer.take_log(), days[1..]);
}

#[test]
fn one_customer_is_rebuilt_with_what_depends_on_it() {
    let deployer = Deployer::new();
    let keyed = "partition: {day: {every: day, from: 2026-01-01}, customer: [a, b]}";
    for (name, triggers) in [("usage", ""), ("bill", "on: {success: [usage]}")] {
        let steps =
            format!("steps: {{work: {{command: 'echo {name}-$customer $day >> DIR/log'}}}}");
        deployer.deploy(name, &format!("{keyed}\n{triggers}\n{steps}"), &[]);
    }
    deploy_daily(&deployer, "sum", "on: {success: [bill]}");
    assert_success(deployer.dagmar(&format!("backfill usage {DAY} --downstream --wait")));
    assert_eq!(deployer.take_log().len(), 5);

    assert_success(deployer.dagmar(&format!("backfill usage {DAY} --key b --downstream --wait")));
    assert_built(&deployer, &["usage-b", "bill-b", "sum"]);
    let shown = deployer.json(&format!("pipeline show bill --partitions {DAY} --key b"));
    assert_eq!(of_partitions(&shown, "dimension_key"), ["b"]);
    let latest = deployer.json(&format!("show bill@{DAY},b"));
    assert_eq!(latest["run_id"], format!("bill-{DAY}-b-2"));
    assert_exit(
        deployer.dagmar(&format!("backfill usage {DAY} --key c")),
        2,
        &["a, b"],
    );
}
