//! Deploying, and starting runs by name.

use serde_json::json;

use crate::cluster::stalled_clients::post;
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, parse};
use crate::support::project::TestProject;

const ETL: &str = "
parameters: {target: {default: dev}, rows: {type: int, default: 1}}
steps: {load: {command: 'echo $(cat code.txt) $target $rows >> DIR/log'}}
";

#[test]
fn versions_keep_their_code_and_parameters() {
    let deployer = Deployer::new();
    let run = |line: &str| {
        assert_success(deployer.dagmar(line));
        deployer.take_log()
    };
    deployer.checkout.write("code.txt", "old");
    deployer.checkout.write(".values.yaml", "rows: 5");
    let first = deployer.deploy(
        "etl",
        ETL,
        &["-p", "target=prod", "--params", ".values.yaml"],
    );
    assert_eq!(
        (&first["pipeline"]["version"], &first["is_changed"]),
        (&json!(1), &json!(true))
    );

    // Neither the spelling of the path nor a variable of the shell is a change.
    let mut again =
        deployer
            .checkout
            .command(&["deploy", "./etl.yaml", "--on", &deployer.cluster.address]);
    let again = again.env("DAGMAR_PRM_rows", "9").output().unwrap();
    assert!(
        again
            .stdout
            .starts_with(b"nothing changed: etl stays at version 1"),
        "{again:?}"
    );

    deployer.checkout.write("code.txt", "new");
    assert_eq!(
        deployer.deploy("etl", ETL, &["--dry-run"])["is_changed"],
        true
    );
    assert_eq!(deployer.json("pipeline ls")[0]["version"], 1);

    let second = deployer.deploy("etl", ETL, &[]);
    assert_eq!(
        second["kept_parameters"],
        json!({ "rows": 5, "target": "prod" })
    );
    assert_ne!(second["changes"], json!([]));

    // No run refers to the code of either version yet.
    assert_success(deployer.dagmar("catalog gc --older-than 0s"));
    assert_eq!(run("run etl"), ["new prod 5"]);
    assert_eq!(
        deployer.deploy("etl", ETL, &["--unset", "target"])["pipeline"]["version"],
        3
    );
    assert_eq!(run("run etl -p rows=7"), ["new dev 7"]);
    assert_eq!(
        deployer.json("pipeline rollback etl")["pipeline"]["version"],
        2
    );
    assert_eq!(
        deployer.json("pipeline rollback etl --to 1")["pipeline"]["version"],
        1
    );
    assert_eq!(run("run etl --run-id last"), ["old prod 5"]);
    assert_eq!(run("run etl -p rows=8 --run-id eight"), ["old prod 8"]);
    assert_eq!(run("run --from eight -p target=qa"), ["old qa 8"]);

    let shown = deployer.dagmar("pipeline show etl").out;
    assert!(
        shown.contains("1 (current)") && shown.contains("target=prod"),
        "{shown}"
    );

    let other = TestProject::with("name: etl\nsteps: {a: {command: echo}}");
    assert_exit(
        other.dagmar(&["deploy", "--on", &deployer.cluster.address]),
        0,
        &["was deployed from"],
    );

    assert_success(deployer.dagmar("pipeline rm etl"));
    assert_eq!(deployer.json("pipeline ls"), json!([]));
    assert_exit(deployer.dagmar("run etl"), 7, &["etl"]);
    assert_success(deployer.dagmar("show last"));
}

#[test]
fn a_run_starts_by_name_and_once_for_each_key() {
    let deployer = Deployer::new();
    let padding = "x".repeat(1_000);
    let steps =
        (0..80).map(|n| format!("  s{n}: {{needs: [ask], command: 'true {n}{padding}'}}\n"));
    let large = format!(
        "steps:\n  ask: {{type: approval}}\n{}",
        steps.collect::<String>()
    );
    deployer.deploy("large", &large, &[]);
    assert_success(deployer.dagmar("run large --detach"));

    let greet = "parameters: {who: {type: string}}\nsteps: {a: {command: 'echo $who >> DIR/log'}}";
    deployer.deploy("greet", greet, &[]);
    assert_exit(
        deployer.checkout.dagmar(&[
            "deploy",
            "greet.yaml",
            "-p",
            "woh=x",
            "--on",
            &deployer.cluster.address,
        ]),
        2,
        &["no parameter woh"],
    );
    assert_exit(deployer.dagmar("run greet"), 2, &["who"]);
    assert_exit(
        deployer.dagmar("run greet -p who"),
        2,
        &["expected name=value"],
    );
    assert_exit(
        deployer.dagmar("run greet --params absent.yaml"),
        2,
        &["absent.yaml"],
    );
    assert_exit(
        deployer.dagmar("run greet --step a"),
        2,
        &["--step does not apply"],
    );

    deployer
        .cluster
        .project
        .write("values.yaml", "who: 'Ada L.'");
    assert_success(deployer.dagmar("run greet --params values.yaml"));
    assert_eq!(deployer.take_log(), ["Ada L."]);

    let token = deployer.cluster.project.read("c/token");
    let body = r#"{"name": "greet", "parameters": {"who": "hook"}, "idempotencyKey": "k"}"#;
    let call = || {
        let stream = post(
            &deployer.cluster.address,
            token.trim(),
            "PipelineService/StartPipeline",
            body,
        );
        std::io::read_to_string(stream).unwrap()
    };

    let responses = [call(), call()];
    let repeated = deployer.json("run greet -p who=hook --idempotency-key k --detach");
    assert_eq!(repeated["is_duplicate"], true);

    let run = repeated["run_id"].as_str().unwrap();
    assert!(
        responses.iter().all(|response| response.contains(run)),
        "{responses:?}"
    );
    assert_success(deployer.dagmar(&format!("wait {run}")));
    assert_ne!(
        deployer
            .dagmar("run greet -p who=other --idempotency-key k")
            .code,
        Some(0)
    );
    assert_eq!(deployer.take_log(), ["hook"]);

    let program = "import dagmar as dg
@dg.task
def double(n: int) -> int:
    return 2 * n
@dg.pipeline
def doubled(n: int) -> int:
    return double(n)
";
    deployer.checkout.write("flow.py", program);
    let deployed = parse(deployer.in_checkout(&["deploy", "flow.py", "-o", "json"]));
    assert_eq!(deployed["pipeline"]["name"], "doubled");
    assert_success(deployer.dagmar("run doubled -p n=2"));
}

#[test]
fn a_retry_keeps_the_version_and_the_partition() {
    let deployer = Deployer::new();
    let version = |command: &str| format!("{DAILY}steps: {{a: {{command: '{command}'}}}}");
    deployer.deploy("daily", &version("echo one $day >> DIR/log; false"), &[]);
    assert_exit(deployer.dagmar("run daily -p day=2026-01-06"), 1, &[]);

    deployer.deploy("daily", &version("echo two $day >> DIR/log"), &[]);
    // Not even in the checkout does the retry use the working tree.
    assert_exit(deployer.in_checkout(&["retry", "daily-2026-01-06"]), 1, &[]);
    assert_success(deployer.dagmar("retry daily-2026-01-06 --latest"));
    assert_eq!(
        deployer.take_log(),
        ["one 2026-01-06", "one 2026-01-06", "two 2026-01-06"]
    );

    let shown = deployer.json("pipeline show daily --partitions 2026-01-06");
    assert_eq!(shown["partitions"][0]["state"], "succeeded");
    assert_eq!(shown["partitions"][0]["run"]["version"], 2);
}

#[test]
fn without_a_coordinator_a_file_runs_once_and_the_rest_says_what_it_needs() {
    let project = TestProject::with("on: {success: up}\nsteps: {a: {command: echo ran >> log}}");
    assert_success(project.dagmar(&["run"]));
    assert_eq!(project.read("log"), "ran\n");

    for line in [
        "deploy",
        "pipeline ls",
        "backfill etl 2026-01-01",
        "backfill ls",
        "run etl",
    ] {
        let output = project.dagmar(&line.split(' ').collect::<Vec<_>>());
        assert_exit(output, 2, &["needs a coordinator", "dagmar dev"]);
    }

    assert_exit(
        project.dagmar(&["run", "--idempotency-key", "k"]),
        2,
        &["deployed pipeline"],
    );
}
