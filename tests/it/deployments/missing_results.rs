//! Partitions that are done, but have no result: adopted ones, and those whose runs were removed.

use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const SALES: &str = "steps: {load: {command: 'true'}}\nresult: $day";
const REPORT: &str =
    "parameters: {days: {ref: sales, window: 3d}}\nsteps: {sum: {command: 'true'}}";

fn deployer() -> Deployer {
    let deployer = Deployer::new();
    deployer.deploy("sales", &format!("{DAILY}{SALES}"), &[]);
    deployer.deploy("report", &format!("{DAILY}{REPORT}"), &[]);
    deployer
}

#[track_caller]
fn assert_third_day(deployer: &Deployer, name: &str, state: &str) {
    let shown = deployer.json(&format!("pipeline show {name} --partitions 2026-01-03"));
    assert_eq!(of_partitions(&shown, "state"), [state]);
}

#[test]
fn adopted_history_is_shown_has_no_results_and_can_be_undone() {
    let deployer = deployer();
    let adopted = deployer.json("pipeline adopt sales 2026-01 -m Airflow");
    assert_eq!(adopted["changed_count"], 31);
    let shown = deployer.json("pipeline show sales");
    assert_eq!(shown["adoptions"][0]["reason"], "Airflow");
    assert_third_day(&deployer, "sales", "succeeded");

    let run = deployer.dagmar("run report -p day=2026-01-03");
    assert_exit(run, 1, &["was adopted", "--rebuild-inputs"]);
    assert_success(deployer.dagmar("backfill report 2026-01-03 --rebuild-inputs --wait"));

    let undone = deployer.json("pipeline adopt sales 2026-01 --undo");
    assert_eq!(undone["changed_count"], 28);
    assert_third_day(&deployer, "report", "succeeded");
}

#[test]
fn a_repair_that_needs_removed_results_is_refused_before_it_changes_anything() {
    let deployer = deployer();
    deployer.json("backfill sales 2026-01-01..2026-01-03 --downstream --wait");
    deployer.json("rm sales-2026-01-01 sales-2026-01-02");

    let plan = deployer.json("backfill sales 2026-01-03 --downstream --dry-run");
    let missing = json!([{
        "pipeline": "sales", "partitions": "2026-01-01..2026-01-02", "count": 2, "is_adopted": false
    }]);
    assert_eq!(plan["missing_results"], missing);
    for repair in [
        "backfill sales 2026-01-03 --downstream",
        "retry sales-2026-01-03 --step load --downstream",
        "retry report-2026-01-03 --step sum",
        "run report -p day=2026-01-03",
    ] {
        let output = deployer.dagmar(repair);
        assert_ne!(output.code, Some(0), "{output:?}");
        assert!(output.err.contains("--rebuild-inputs"), "{output:?}");
        assert_third_day(&deployer, "report", "succeeded");
    }

    let plan = deployer.json("backfill sales 2026-01-03 --downstream --rebuild-inputs --wait");
    assert_eq!(plan["outdated"], json!([]));
    let stale = deployer.json("backfill --stale --dry-run");
    assert_eq!(stale["partitions"], json!([]));
    assert_third_day(&deployer, "report", "succeeded");
}

#[test]
fn retention_keeps_the_results_that_an_unfinished_backfill_needs() {
    let deployer = deployer();
    deployer.json("backfill sales 2026-01-01..2026-01-03 --wait");
    deployer.json("backfill report 2026-01-01..2026-01-03 --wait");
    deployer.json("pipeline pause report");
    deployer.json("backfill report 2026-01-01");
    deployer.json("rm --before 0s");
    deployer.json("pipeline resume report");
    assert_success(deployer.dagmar("backfill wait 3"));
}

#[test]
fn a_recovered_result_that_differs_outdates_its_other_readers() {
    let deployer = Deployer::new();
    let sales =
        "steps: {load: {command: 'echo n=$(cat DIR/rows) >> $DAGMAR_OUTPUT', returns: [n]}}";
    deployer.deploy("sales", &format!("{DAILY}{sales}\nresult: $n"), &[]);
    deployer.deploy("report", &format!("{DAILY}{REPORT}"), &[]);
    deployer.cluster.project.write("rows", "1");
    deployer.json("backfill sales 2026-01-01..2026-01-04 --downstream --wait");
    deployer.json("rm sales-2026-01-01");

    deployer.cluster.project.write("rows", "5");
    deployer.json("backfill report 2026-01-01 --rebuild-inputs --wait");
    let stale = deployer.json("backfill --stale --dry-run");
    assert_eq!(of_partitions(&stale, "key"), ["2026-01-02", "2026-01-03"]);
}
