//! Backfills: which partitions they run, and how many at a time.

use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const RANGE: &str = "2026-01-01..2026-01-03";

#[test]
fn a_backfill_selects_partitions_and_steps() {
    let deployer = Deployer::new();
    let steps = "steps:
  extract: {command: 'echo extract $day >> DIR/log'}
  load: {needs: [extract], command: 'echo load $day >> DIR/log; test ! -e DIR/broken-$day'}";
    deployer.deploy("daily", &format!("{DAILY}{steps}"), &[]);
    assert_success(deployer.dagmar("run daily -p day=2026-01-02"));
    deployer.take_log();

    let plan = deployer.json(&format!("backfill daily {RANGE} --missing --dry-run"));
    assert_eq!(of_partitions(&plan, "key"), ["2026-01-01", "2026-01-03"]);
    assert_eq!(deployer.json("backfill ls"), json!([]));

    deployer.cluster.project.write("broken-2026-01-03", "");
    let missing = deployer.dagmar(&format!("backfill daily {RANGE} --missing --max 1 --wait"));
    assert!(missing.out.contains("1 of 2 done, 1 failed"), "{missing:?}");
    assert_exit(
        missing,
        1,
        &["dagmar backfill daily 2026-01-03..2026-01-03 --failed"],
    );

    let expected = [
        "extract 2026-01-01",
        "load 2026-01-01",
        "extract 2026-01-03",
        "load 2026-01-03",
    ];
    assert_eq!(deployer.take_log(), expected);

    deployer.cluster.project.remove("broken-2026-01-03");
    let failed = deployer.json(&format!("backfill daily {RANGE} --failed --wait"));
    assert_eq!(failed["backfill"]["succeeded"], 1);
    assert_eq!(deployer.take_log(), expected[2..]);
    assert!(deployer.json(&format!("backfill daily {RANGE} --failed"))["backfill"].is_null());

    assert_success(deployer.dagmar(&format!(
        "backfill daily {RANGE} --step load --max 1 --wait"
    )));
    assert_eq!(
        deployer.take_log(),
        ["load 2026-01-01", "load 2026-01-02", "load 2026-01-03"]
    );
    assert_exit(
        deployer.dagmar("backfill daily 2025-12-31..2026-01-02"),
        2,
        &["first partition"],
    );
}

#[test]
fn a_backfill_keeps_its_limit_and_can_be_paused_and_cancelled() {
    let deployer = Deployer::new();
    deployer.deploy(
        "daily",
        &format!("{DAILY}steps: {{ask: {{type: approval}}}}"),
        &[],
    );
    let range = "2026-01-01..2026-01-04";
    let wait_for = |states: [&str; 4]| {
        let show = format!("daily --partitions {range}");
        deployer.wait_for(&show, |shown| of_partitions(shown, "state") == states);
    };
    let id = deployer.json(&format!("backfill daily {range} --max 2"))["backfill"]["id"].clone();
    wait_for(["running", "running", "missing", "missing"]);

    assert_eq!(
        deployer.json(&format!("backfill pause {id}"))["state"],
        "paused"
    );
    deployer.approve("daily-2026-01-01");
    wait_for(["succeeded", "running", "missing", "missing"]);
    assert_eq!(deployer.json("backfill ls daily")[0]["running"], 1);

    assert_success(deployer.dagmar(&format!("backfill resume {id}")));
    wait_for(["succeeded", "running", "running", "missing"]);

    assert_success(deployer.dagmar(&format!("backfill cancel {id}")));
    assert_exit(deployer.dagmar(&format!("backfill wait {id}")), 3, &[]);
    wait_for(["succeeded", "cancelled", "cancelled", "missing"]);
    assert_exit(
        deployer.dagmar("backfill wait 99"),
        7,
        &["backfill 99 not found"],
    );
}
