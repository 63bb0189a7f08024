//! The daily work of a data team, on one repository. Each task is one command or one line of YAML.

use crate::support::deployer::{Deployer, of_partitions};

/// The first day is a Monday.
const DAYS: &str = "day: {every: day, from: 2026-01-05}";

#[test]
fn a_data_team_deploys_repairs_promotes_and_rolls_back() {
    let deployer = Deployer::new();
    write_repository(&deployer);
    stage_and_roll_back(&deployer);
    deployer.release(&[]);

    // The hours flow into days, the watermark from day to day, and both into each customer's bill.
    set_source(&deployer, 1);
    deployer.json("backfill events 2026-01-05T00..2026-01-07T23 --max 8 --wait");
    deployer.wait_for("bills --partitions 2026-01-05..2026-01-07", |shown| {
        of_partitions(shown, "state") == ["succeeded"; 6]
    });
    assert_billed(
        &deployer,
        &[
            "05 acme 24",
            "05 zeta 24",
            "06 acme 48",
            "06 zeta 48",
            "07 acme 72",
            "07 zeta 72",
        ],
    );

    // Repairing one hour of Tuesday reaches Wednesday through the watermark, but not Monday.
    set_source(&deployer, 101);
    deployer.json("backfill events 2026-01-06T09 --downstream --wait");
    assert_billed(
        &deployer,
        &["06 acme 148", "06 zeta 148", "07 acme 172", "07 zeta 172"],
    );
    let stale = deployer.json("backfill --stale --dry-run");
    assert!(of_partitions(&stale, "key").is_empty(), "{stale}");

    deployer.json("backfill bills 2026-01-07 --key zeta --wait");
    assert_billed(&deployer, &["07 zeta 172"]);

    deployer.json("run train -p rate=1 --run-id chosen");
    deployer.json("run train -p rate=2");
    deployer.json("catalog alias churn@prod chosen/fit");
    deployer.json("run score");
    assert_eq!(deployer.take_log(), ["scored with weights-1"]);
}

/// Writes 20 pipelines, of which six do the work.
fn write_repository(deployer: &Deployer) {
    let dir = deployer.cluster.project.path("").display().to_string();
    let write = |name: &str, text: &str| {
        let text = text.replace("DIR/", &dir).replace("DAYS", DAYS);
        deployer
            .checkout
            .write(&format!("{name}.yaml"), &format!("name: {name}\n{text}"));
    };
    write(
        "events",
        r"
partition: {hour: {every: hour, from: 2026-01-05}}
steps: {read: {command: 'rows=$(cat DIR/source)', returns: [rows]}}
result: $rows",
    );
    write(
        "daily",
        r"
partition: {DAYS}
parameters: {hours: {ref: events}}
steps: {add: {command: 'rows=$(($(echo $hours | tr -d [] | tr , +)))', returns: [rows]}}
result: $rows",
    );
    write(
        "total",
        r"
partition: {DAYS}
parameters:
  today: {ref: daily}
  before: {ref: total, offset: -1, default: 0}
steps: {add: {command: 'rows=$((before + today))', returns: [rows]}}
result: $rows",
    );
    write(
        "bills",
        r"
partition: {DAYS, customer: [acme, zeta]}
on: {success: [{pipeline: bills, offset: -1}]}
parameters: {rows: {ref: total}}
steps: {bill: {command: 'echo ${day#2026-01-} $customer $rows >> DIR/log'}}",
    );
    write(
        "train",
        r"
parameters: {rate: 0}
steps: {fit: {command: 'model=weights-$rate', returns: [model]}}",
    );
    write(
        "score",
        r"
parameters: {model: {ref: churn@prod}}
steps: {score: {command: 'echo scored with $model >> DIR/log'}}",
    );
    for number in 7..=20 {
        write(&format!("other-{number}"), "steps: {a: {type: stub}}");
    }
}

fn stage_and_roll_back(deployer: &Deployer) {
    let staged_versions = || -> Vec<u64> {
        let listed = deployer.json("pipeline ls --namespace staging");
        let pipelines = listed.as_array().unwrap().iter();
        pipelines
            .map(|one| one["version"].as_u64().unwrap())
            .collect()
    };
    assert_eq!(deployer.dagmar("namespace create staging").code, Some(0));
    for code in ["good", "bad"] {
        deployer.checkout.write("library.sh", code);
        deployer.release(&["--namespace", "staging"]);
    }
    assert_eq!(staged_versions(), [2; 20]);

    deployer.json("pipeline rollback --release --namespace staging");
    assert_eq!(staged_versions(), [1; 20]);
    assert_eq!(deployer.json("pipeline ls"), serde_json::json!([]));
}

fn set_source(deployer: &Deployer, rows_per_hour: u32) {
    deployer
        .cluster
        .project
        .write("source", &rows_per_hour.to_string());
}

/// Checks the bills since the last call: the day, the customer and the total of each.
#[track_caller]
fn assert_billed(deployer: &Deployer, expected: &[&str]) {
    let mut bills = deployer.take_log();
    bills.sort();
    assert_eq!(bills, expected);
}
