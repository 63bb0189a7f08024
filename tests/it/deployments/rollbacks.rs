//! A rollback makes what its version has built stale, and that version runs no more.

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, of_partitions};

const DAY: &str = "2026-01-02";

/// Only `publish` differs between the versions, and it alone would run again after an edit.
fn deploy_sales(deployer: &Deployer, word: &str) {
    let steps = format!(
        "steps:\n  extract: {{command: echo extract >> DIR/log}}\n  \
         publish: {{needs: [extract], command: echo {word} >> DIR/log}}"
    );
    deployer.deploy("sales", &format!("{DAILY}{steps}"), &[]);
}

fn status(deployer: &Deployer, name: &str) -> Json {
    deployer.json(&format!("pipeline show {name} --partitions {DAY}"))["partitions"][0].clone()
}

#[test]
fn a_rolled_back_version_is_not_retried_and_a_repair_keeps_none_of_its_steps() {
    let deployer = Deployer::new();
    deploy_sales(&deployer, "good");
    deploy_sales(&deployer, "bad");
    let report = format!("{DAILY}on: {{success: [sales]}}\nsteps: {{mail: {{command: 'true'}}}}");
    deployer.deploy("report", &report, &[]);
    assert_success(deployer.dagmar(&format!("backfill sales {DAY} --downstream --wait")));
    assert_eq!(deployer.take_log(), ["extract", "bad"]);

    let rollback = deployer.dagmar("pipeline rollback sales");
    let expected = [
        "now stale: what version 2 of sales",
        "dagmar backfill --stale",
        "dagmar pipeline adopt sales --version 2",
    ];
    for text in expected {
        assert!(rollback.out.contains(text), "{rollback:?}");
    }
    let stale = deployer.json("backfill --stale --dry-run");
    assert_eq!(of_partitions(&stale, "pipeline"), ["sales", "report"]);
    let selected = deployer.json("backfill sales --version 2 --dry-run");
    assert_eq!(of_partitions(&selected, "key"), [DAY]);

    let run = format!("sales-{DAY}");
    for flags in ["--step publish", "--downstream", "--original", "--dry-run"] {
        let refused = deployer.dagmar(&format!("retry {run} {flags}"));
        assert_exit(refused, 2, &["was rolled back", "--latest"]);
    }
    assert_success(deployer.dagmar(&format!("backfill sales {DAY} --step publish --wait")));
    assert_eq!(deployer.take_log(), ["extract", "good"]);
    assert_eq!(status(&deployer, "sales")["state"], "succeeded");

    let repair = format!("retry {run} --latest --downstream");
    let invalidated = deployer.dagmar(&format!("catalog invalidate {run} -m wrong"));
    assert!(invalidated.out.contains(&repair), "{invalidated:?}");
    assert_success(deployer.dagmar(&repair));
    assert_eq!(status(&deployer, "report")["state"], "succeeded");
}

#[test]
fn a_build_is_stale_if_it_keeps_steps_of_a_rolled_back_version() {
    let deployer = Deployer::new();
    deploy_sales(&deployer, "first");
    deploy_sales(&deployer, "second");
    assert_success(deployer.dagmar(&format!("backfill sales {DAY} --wait")));
    deploy_sales(&deployer, "third");
    assert_success(deployer.dagmar(&format!("retry sales-{DAY} --latest")));
    assert_eq!(deployer.take_log(), ["extract", "second", "third"]);

    let selected = deployer.json("backfill sales --version 2 --dry-run");
    assert_eq!(of_partitions(&selected, "key"), [DAY]);
    let rollback = deployer.json("pipeline rollback sales --to 1");
    assert_eq!(rollback["rolled_back"][0]["version"], 2);
    deployer.json("pipeline rollback sales --to 3");
    let reason = "built by version 2, which was rolled back";
    assert_eq!(status(&deployer, "sales")["reason"], reason);
    assert_success(deployer.dagmar(&format!("retry sales-{DAY} --latest")));
    assert_eq!(deployer.take_log(), ["extract", "third"]);
    assert_eq!(status(&deployer, "sales")["state"], "succeeded");
}

#[test]
fn the_rollback_of_a_release_marks_the_pipelines_that_it_withdraws() {
    let deployer = Deployer::new();
    let text = format!("{DAILY}steps: {{work: {{command: 'true'}}}}");
    deployer.checkout.write("fresh.yaml", &text);
    assert_success(deployer.in_checkout(&["deploy", "."]));
    assert_success(deployer.dagmar(&format!("backfill fresh {DAY} --wait")));

    let rollback = deployer.json("pipeline rollback --release");
    assert_eq!(rollback["rolled_back"][0]["pipeline"], "fresh");
    assert_eq!(status(&deployer, "fresh")["state"], "stale");

    let advice = ["dagmar deploy", "dagmar pipeline adopt fresh --version 1"];
    assert_exit(deployer.dagmar("pipeline resume fresh"), 2, &advice);
    assert_eq!(status(&deployer, "fresh")["state"], "stale");

    // A preview that is not supported must not turn into the real thing.
    let preview = deployer.dagmar("pipeline adopt fresh --version 1 --dry-run");
    assert_exit(preview, 2, &["cannot be used with"]);
    deployer.json("pipeline adopt --release 1");
    let shown = deployer.json("pipeline show fresh");
    assert_ne!(shown["versions"][0]["adopted_by"], json!(null));
    assert_success(deployer.dagmar("pipeline adopt fresh --version 1"));
    assert_eq!(status(&deployer, "fresh")["state"], "succeeded");
    let run = format!("run fresh -p day={DAY}");
    assert_exit(deployer.dagmar(&run), 2, &["dagmar pipeline resume fresh"]);
    deployer.json("pipeline resume fresh");
    assert_success(deployer.dagmar(&run));
}

#[test]
fn a_withdrawn_pipeline_is_repaired_as_its_rollback_advises() {
    let deployer = Deployer::new();
    let text = format!("{DAILY}steps: {{work: {{command: 'true'}}}}");
    deployer.checkout.write("sales.yaml", &text);
    assert_success(deployer.in_checkout(&["deploy", "."]));
    assert_success(deployer.dagmar(&format!("backfill sales {DAY} --wait")));

    let rollback = deployer.dagmar("pipeline rollback --release");
    assert!(
        rollback.out.contains("a good version of sales"),
        "{rollback:?}"
    );
    deploy_sales(&deployer, "good");
    assert_success(deployer.dagmar("backfill --stale --wait"));
    assert_eq!(deployer.take_log(), ["extract", "good"]);
}
