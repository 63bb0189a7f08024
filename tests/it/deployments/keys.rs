//! Keys that deploys add and remove, as seen by the reference of a total.

use crate::support::deployer::{Deployer, of_partitions};

const TOTAL: &str = "partition: {day: {every: day, from: 2026-01-01}}
parameters: {usage: {ref: usage}}
steps: {sum: {command: 'echo \"$usage\" >> DIR/log'}}";

fn usage(keys: &str) -> String {
    format!(
        "partition: {{day: {{every: day, from: 2026-01-01}}, customer: [{keys}]}}
result: $size
steps: {{measure: {{command: 'echo size=1 >> $DAGMAR_OUTPUT', returns: [size]}}}}"
    )
}

#[test]
fn a_total_receives_the_keys_that_its_period_has() {
    let deployer = Deployer::new();
    let keys_of_total = |backfill: &str| {
        deployer.json(&format!("backfill {backfill} --wait"));
        let received = deployer.take_log().pop().expect("the total has run");
        let received: serde_json::Map<_, _> = serde_json::from_str(&received).unwrap();
        Vec::from_iter(received.keys().cloned())
    };
    deployer.deploy("usage", &usage("a, b"), &[]);
    deployer.deploy("total", TOTAL, &[]);
    assert_eq!(keys_of_total("usage 2026-01-01 --downstream"), ["a", "b"]);

    deployer.deploy("usage", &usage("a, c, {key: d, from: 2026-01-02}"), &[]);
    assert_eq!(keys_of_total("usage 2026-01-01 --downstream"), ["a", "b"]);
    assert_eq!(keys_of_total("usage 2026-01-02 --downstream"), ["a", "d"]);
    let refused = deployer.dagmar("run usage -p day=2026-01-02 -p customer=b");
    assert!(refused.err.contains("its key was removed"), "{refused:?}");

    deployer.json("backfill usage 2026-01-01 --key c --wait");
    let total = deployer.json("pipeline show total --partitions 2026-01-01");
    assert_eq!(of_partitions(&total, "state"), ["stale"]);
    assert_eq!(keys_of_total("--stale"), ["a", "b", "c"]);
    let shown = deployer.json("pipeline show usage --partitions 2026-01-01..2026-01-02");
    assert_eq!(
        of_partitions(&shown, "dimension_key"),
        ["a", "b", "c", "a", "d"]
    );
}

#[test]
fn a_key_with_a_past_start_makes_the_totals_and_their_runs_stale() {
    let deployer = Deployer::new();
    deployer.deploy("usage", &usage("a"), &[]);
    deployer.deploy("total", TOTAL, &[]);
    deployer.json("backfill usage 2026-01-01..2026-01-02 --downstream --wait");

    deployer.deploy("usage", &usage("a, {key: b, from: 2026-01-02}"), &[]);
    let shown = deployer.json("pipeline show total --partitions 2026-01-01..2026-01-02");
    assert_eq!(of_partitions(&shown, "state"), ["succeeded", "stale"]);
    let run = deployer.dagmar("show total-2026-01-02");
    assert!(
        run.out.contains("built without usage 2026-01-02/b"),
        "{run:?}"
    );
}
