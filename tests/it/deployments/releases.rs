//! `dagmar deploy DIR`: finding pipelines, switching them together, and rolling them back.

use serde_json::json;

use crate::support::deployer::{DAILY, Deployer, parse};

const STUB: &str = "steps: {a: {type: stub}}\n";

impl Deployer {
    /// Checks that a release is refused with this text, and changes no pipeline.
    #[track_caller]
    fn assert_release_refused(&self, flags: &[&str], text: &str) {
        let before = self.active_versions();
        let output = self.in_checkout(&[&["deploy", "."], flags].concat());
        assert!(
            output.code != Some(0) && output.err.contains(text),
            "{output:?}"
        );
        assert_eq!(self.active_versions(), before);
    }

    /// The pipelines that are not paused, each as `NAME:VERSION`.
    fn active_versions(&self) -> Vec<String> {
        let mut versions = Vec::new();
        for pipeline in self.json("pipeline ls").as_array().unwrap() {
            if pipeline["paused_by"].is_null() {
                let name = pipeline["name"].as_str().unwrap();
                versions.push(format!("{name}:{}", pipeline["version"]));
            }
        }
        versions
    }
}

#[test]
fn a_second_rollback_returns_to_the_good_version() {
    let deployer = Deployer::new();
    deployer.deploy("etl", STUB, &[]);
    for bad in ["max_runs: 1\n", "max_runs: 2\n"] {
        deployer.deploy("etl", &format!("{bad}{STUB}"), &[]);
        deployer.json("pipeline rollback etl");
        assert_eq!(deployer.active_versions(), ["etl:1"]);
    }
}

#[test]
fn a_release_has_the_pipelines_of_a_directory_and_runs_no_other_script() {
    let deployer = Deployer::new();
    let flows = "import dagmar as dg\n\
        @dg.task\ndef work(): pass\n\
        @dg.pipeline\ndef _part(): work()\n\
        @dg.pipeline\ndef train(target: str = 'dev'): _part()\n\
        @dg.pipeline\ndef score(): work()\n";
    let weekly = "from dagmar import pipeline\nfrom flows import score\n\
        @pipeline\ndef weekly(): score()\n";
    let outer = "steps: {a: {type: dag, dag_definition: ../part.yaml}}";
    for directory in ["jobs", "tests", "drafts"] {
        std::fs::create_dir(deployer.checkout.path(directory)).unwrap();
    }
    for (file, text) in [
        ("flows.py", flows),
        ("weekly.py", weekly),
        ("script.py", "import dagmar\nraise SystemExit('imported')"),
        ("jobs/outer.yml", outer),
        ("part.yaml", STUB),
        ("params.yaml", "steps: 1000"),
        ("chart.yaml", "{{ if .Values }}: ["),
        ("tests/fixture.yaml", STUB),
        ("drafts/next.yaml", STUB),
    ] {
        deployer.checkout.write(file, text);
    }

    let flags = ["--exclude", "drafts/", "-p", "target=prod"];
    deployer.release(&flags);
    assert_eq!(
        deployer.active_versions(),
        ["outer:1", "score:1", "train:1", "weekly:1"]
    );
    assert_eq!(
        deployer.json("pipeline show train")["parameters"]["target"],
        "prod"
    );
    assert_eq!(deployer.release(&flags)["is_changed"], false);
    deployer.assert_release_refused(&["-p", "stage=prod"], "declares the parameter stage");

    // A release of a subdirectory leaves the rest of the project alone.
    parse(deployer.in_checkout(&["deploy", "jobs", "-o", "json"]));
    assert_eq!(deployer.active_versions().len(), 4);
}

#[test]
fn one_bad_pipeline_stops_the_whole_release() {
    let deployer = Deployer::new();
    let checkout = &deployer.checkout;
    checkout.write("a.yaml", &format!("{DAILY}on: {{success: z}}\n{STUB}"));
    checkout.write("z.yaml", &format!("{DAILY}{STUB}"));
    assert_eq!(deployer.release(&["--dry-run"])["release"], 1);
    assert!(deployer.active_versions().is_empty());
    assert_eq!(deployer.release(&[])["warnings"], json!([]));

    let hourly = DAILY.replace("every: day", "every: hour");
    for (text, error) in [
        ("stepz: {}".to_owned(), "z.yaml"),
        (format!("{DAILY}on: {{success: a}}\n{STUB}"), "a -> z -> a"),
        (format!("name: a\n{STUB}"), "a.yaml and z.yaml"),
        (format!("name: y\n{STUB}"), "a needs z"),
        (format!("{hourly}{STUB}"), "--reset"),
    ] {
        checkout.write("z.yaml", &text);
        deployer.assert_release_refused(&[], error);
    }

    deployer.release(&["--reset"]);
    let refused = deployer.dagmar("pipeline rollback --release");
    assert!(refused.err.contains("--reset"), "{refused:?}");
    deployer.json("pipeline rollback --release --reset");
    assert_eq!(deployer.active_versions(), ["a:1", "z:1"]);
}

#[test]
fn a_rollback_undoes_a_rename_and_finds_the_built_partitions() {
    let deployer = Deployer::new();
    let checkout = &deployer.checkout;
    checkout.write("other.yaml", STUB);
    checkout.write("etl.yaml", &format!("{DAILY}{STUB}"));
    deployer.release(&[]);
    deployer.json("run etl -p day=2026-01-05");
    let show = "pipeline show etl --partitions 2026-01-05..2026-01-05";
    let built = deployer.json(show)["partitions"].clone();

    checkout.write("etl.yaml", &format!("name: load\n{DAILY}{STUB}"));
    for expected in [["load:1", "other:2"], ["load:2", "other:3"]] {
        deployer.release(&[]);
        assert_eq!(deployer.active_versions(), expected);
        deployer.json("pipeline rollback --release");
        assert_eq!(deployer.active_versions(), ["etl:1", "other:1"]);
    }
    assert_eq!(deployer.json(show)["partitions"], built);
    assert_eq!(
        deployer.json("pipeline releases")[0]["is_rolled_back"],
        true
    );
}

#[test]
fn a_rollback_does_not_undo_a_later_deploy() {
    let deployer = Deployer::new();
    for limit in 1..=2 {
        deployer
            .checkout
            .write("a.yaml", &format!("max_runs: {limit}\n{STUB}"));
        deployer.release(&[]);
    }
    let older = deployer.dagmar("pipeline rollback --release 1");
    assert!(older.err.contains("release 2 has changed a"), "{older:?}");

    deployer.deploy("a", STUB, &[]);
    let fixed = deployer.dagmar("pipeline rollback --release");
    assert!(fixed.err.contains("rollback a --to 2"), "{fixed:?}");
    assert_eq!(deployer.active_versions(), ["a:3"]);
}

#[test]
fn keys_change_together_and_a_withdrawn_pipeline_blocks_no_rollback() {
    let deployer = Deployer::new();
    let write = |file: &str, keys: &str, triggers: &str| {
        let partition = DAILY.replace("}}", &format!("}}, customer: [{keys}]}}"));
        deployer
            .checkout
            .write(file, &format!("{partition}{triggers}\n{STUB}"));
    };
    write("orders.yaml", "acme", "");
    deployer.release(&[]);

    write("bills.yaml", "acme, zeta", "on: {success: orders}");
    deployer.assert_release_refused(&[], "bills has the key zeta");
    write("orders.yaml", "acme, zeta", "");
    deployer.release(&[]);
    deployer.json("pipeline rollback --release");
    assert_eq!(deployer.active_versions(), ["orders:1"]);
}

#[test]
fn a_copy_under_another_name_does_not_read_the_watermark_of_the_original() {
    let deployer = Deployer::new();
    for reference in ["load, offset: -1", "load@latest"] {
        let parameters = format!("parameters: {{since: {{ref: {reference}, default: 0}}}}");
        let text = format!("name: load\n{DAILY}{parameters}\n{STUB}");
        let copy = deployer.try_deploy("load", &text, &["--name", "copy"]);
        assert!(copy.err.contains("build on the runs of load"), "{copy:?}");
    }
}
