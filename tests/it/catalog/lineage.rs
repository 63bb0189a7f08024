//! `dagmar catalog lineage`, backward and forward.

use std::fs;

use dagmar_history::Archive;
use dagmar_history::store::directory::ArchiveDirectory;
use dagmar_run_log::RunRecord;
use dagmar_types::ids::{Digest, RunId};
use serde_json::{Value as Json, json};

use crate::support::service::{Target, on_each_backend};

const PIPELINE: &str = "
parameters: {rate: 2}
steps:
  other: {trace: true, command: 'cat notes.txt > copy.txt'}
  clean: {cache: true, command: 'sort raw.csv > clean.csv', catalog: {put: [clean.csv]}}
  count:
    needs: [clean]
    trace: true
    command: echo rows=$(wc -l < clean.csv) >> $DAGMAR_OUTPUT
    catalog: {get: [clean.csv]}
  report:
    needs: [count]
    trace: true
    command: echo $rows $rate $(cat title.txt) > report.txt
";

fn run(target: &Target<'_>, run: &str, raw: &str) {
    for (name, text) in [
        ("raw.csv", raw),
        ("title.txt", "rows"),
        ("notes.txt", "unrelated"),
    ] {
        target.project.write(name, text);
    }
    let output = target.dagmar(&["run", "--run-id", run]);
    assert_eq!(output.code, Some(0), "{output:?}");
}

fn lineage(target: &Target<'_>, arguments: &[&str]) -> Json {
    let output = target.dagmar(&[&["catalog", "lineage", "-o", "json"], arguments].concat());
    serde_json::from_str(&output.out).unwrap_or_else(|_| panic!("{output:?}"))
}

fn steps(lineage: &Json) -> Vec<String> {
    let steps = lineage["steps"].as_array().expect("a list of steps").iter();
    steps
        .map(|step| format!("{}/{}", step["run_id"], step["step"]).replace('"', ""))
        .collect()
}

fn input<'a>(step: &'a Json, name: &str) -> &'a Json {
    let mut inputs = step["inputs"].as_array().expect("a list of inputs").iter();
    inputs
        .find(|input| input["name"] == name)
        .unwrap_or_else(|| panic!("no {name} in {step}"))
}

fn hash(text: &str) -> String {
    Digest::of(text.as_bytes()).to_string()
}

#[test]
fn an_undeclared_file_is_followed_back_to_raw_inputs_and_code() {
    on_each_backend(PIPELINE, |target| {
        run(target, "one", "b\na\n");
        run(target, "two", "b\na\n");
        let found = lineage(target, &[&hash("2 2 rows\n")]);
        assert_eq!(steps(&found), ["two/report", "two/count", "two/clean"]);
        assert_eq!(found["other_producers"], json!(["one/report"]));

        let report = &found["steps"][0];
        let clean = &found["steps"][2];
        assert_eq!(input(report, "rows")["producers"], json!(["two/count"]));
        assert_eq!(input(report, "rate")["value"], "2");
        assert_eq!(input(report, "title.txt")["producers"], json!([]));
        assert_eq!(input(clean, "raw.csv")["sha256"], hash("b\na\n"));
        assert_eq!(clean["cached_from"], "one/clean");
        assert!(clean["snapshot"].is_string(), "{clean}");
        assert!(!found.to_string().contains("libc"), "{found}");
        assert_eq!(
            target.dagmar(&["catalog", "lineage", "pipeline.yaml"]).code,
            Some(7)
        );
    });
}

#[test]
fn a_file_is_followed_forward_to_every_result_in_all_runs() {
    on_each_backend(PIPELINE, |target| {
        run(target, "old", "z\ny\nx\n");
        run(target, "one", "b\na\n");
        let found = lineage(target, &["--forward", "raw.csv"]);
        assert_eq!(steps(&found), ["one/clean", "one/count", "one/report"]);

        let old = json!([{ "run_id": "old", "step": "clean", "sha256": hash("z\ny\nx\n") }]);
        assert_eq!(
            (&found["other_versions"], &found["truncated"]),
            (&old, &json!(false))
        );
        assert_eq!(
            steps(&lineage(target, &["--forward", &hash("z\ny\nx\n")[..8]])).len(),
            3
        );

        target.project.remove("raw.csv");
        let deleted = lineage(target, &["--forward", "raw.csv"]);
        assert_eq!(
            deleted["other_versions"].as_array().map(Vec::len),
            Some(2),
            "{deleted}"
        );
    });
}

#[test]
fn content_connects_runs_under_any_name() {
    on_each_backend(PIPELINE, |target| {
        run(target, "one", "b\na\n");
        target.project.write("input.csv", "a\nb\n");
        let pipeline = "steps: {use: {trace: true, command: 'tr ab xy < input.csv > out.txt'}}";
        target.project.write("pipeline.yaml", pipeline);
        assert_eq!(target.dagmar(&["run", "--run-id", "two"]).code, Some(0));
        assert_eq!(
            steps(&lineage(target, &[&hash("x\ny\n")])),
            ["two/use", "one/clean"]
        );
        let forward = steps(&lineage(target, &["--forward", "raw.csv"]));
        assert_eq!(forward, ["one/clean", "one/count", "one/report", "two/use"]);
    });
}

/// Adds copies of a run to the history of a directory, which is much faster than running them.
fn copy_run(target: &Target<'_>, run: &str, count: usize) {
    let history = ArchiveDirectory::at(target.project.path(".dagmar"));
    let archive = Archive::newest(&history, &RunId::new(run))
        .unwrap()
        .unwrap();
    let graph = archive.graph().unwrap();
    for number in 0..count {
        let record = RunRecord {
            run_id: RunId::new(&format!("{run}-{number}")),
            ..archive.manifest.record.clone()
        };
        let directory = history.runs_dir().join(record.run_id.as_str()).join("0");
        fs::create_dir_all(directory.join("segments")).unwrap();
        let mut put = |name: &str, bytes: &[u8]| {
            fs::write(directory.join(name), bytes).unwrap();
            Ok(())
        };
        dagmar_history::encode(record, &graph, archive.entries(), "other", &mut put).unwrap();
    }
}

#[test]
fn the_lineage_is_complete_in_a_long_history_that_changes() {
    on_each_backend(PIPELINE, |target| {
        let run_step = |run: &str, command: &str| {
            let pipeline = format!("steps: {{use: {{trace: true, command: '{command}'}}}}");
            target.project.write("pipeline.yaml", &pipeline);
            assert_eq!(target.dagmar(&["run", "--run-id", run]).code, Some(0));
        };
        let complete = |arguments: &[&str]| {
            let found = lineage(target, arguments);
            assert_eq!(found["truncated"], false);
            steps(&found)
        };
        let forward = || complete(&["--forward", "raw.csv"]);

        run(target, "one", "b\na\n");
        run_step("other", "wc notes.txt > other.txt");
        if !target.is_cluster() {
            copy_run(target, "other", 1_000);
        }
        assert_eq!(forward(), ["one/clean", "one/count", "one/report"]);

        target.project.write("input.csv", "a\nb\n");
        run_step("two", "tr ab xy < input.csv > out.txt");
        assert_eq!(complete(&[&hash("x\ny\n")]), ["two/use", "one/clean"]);
        assert_eq!(
            forward(),
            ["one/clean", "one/count", "one/report", "two/use"]
        );

        assert_eq!(target.dagmar(&["rm", "two"]).code, Some(0));
        assert_eq!(forward(), ["one/clean", "one/count", "one/report"]);
        if !target.is_cluster() {
            target.project.remove(".dagmar/index");
            assert_eq!(forward(), ["one/clean", "one/count", "one/report"]);
        }
    });
}

#[test]
fn runs_without_a_trace_may_have_read_a_file_of_the_project() {
    on_each_backend("steps: {use: {command: cat raw.csv}}", |target| {
        for (id, raw) in [("one", "a"), ("other", "b"), ("two", "a")] {
            run(target, id, raw);
        }
        let found = lineage(target, &["--forward", "raw.csv"]);
        assert_eq!(found["untraced_runs"], json!(["one", "two"]));
    });
}
