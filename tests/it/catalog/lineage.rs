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

/// Writes a pipeline, and runs a command that must end with this exit code.
fn dagmar_with(target: &Target<'_>, pipeline: &str, arguments: &[&str], code: i32) {
    target.project.write("pipeline.yaml", pipeline);
    let output = target.dagmar(arguments);
    assert_eq!(output.code, Some(code), "{output:?}");
}

/// Its last step fails in every generation.
const PREP: &str = "
steps:
  clean: {trace: true, command: 'sort raw.csv > clean.out'}
  check: {needs: [clean], trace: true, command: exit 1}
";

#[test]
fn a_step_that_a_retry_keeps_stays_before_its_users() {
    on_each_backend(PREP, |target| {
        let user = "steps: {fit: {trace: true, command: 'tr ab xy < clean.out > model.out'}}";
        let check = || {
            let forward = lineage(target, &["--forward", "raw.csv"]);
            assert_eq!(steps(&forward), ["prep/clean", "use/fit"]);
            let backward = lineage(target, &[&hash("x\ny\n")]);
            assert_eq!(steps(&backward), ["use/fit", "prep/clean"]);
        };

        target.project.write("raw.csv", "b\na\n");
        dagmar_with(target, PREP, &["run", "--run-id", "prep"], 1);
        // On a cluster, the step has written only to its copy of the project.
        if target.is_cluster() {
            target.project.write("clean.out", "a\nb\n");
        }
        dagmar_with(target, user, &["run", "--run-id", "use"], 0);
        check();

        dagmar_with(target, PREP, &["retry", "prep", "--step", "check"], 1);
        check();
    });
}

#[test]
fn a_step_follows_a_later_run_only_once_a_retry_has_repeated_it() {
    let user = "
steps:
  early: {trace: true, command: 'wc -l < input.csv > count.out'}
  late: {needs: [early], trace: true, command: exit 1}
";
    let fixed = user.replace("exit 1", "'tr ab xy < input.csv > model.out'");
    let producer = "steps: {clean: {trace: true, command: 'sort raw.csv > clean.out'}}";
    on_each_backend(user, |target| {
        target.project.write("raw.csv", "b\na\n");
        target.project.write("input.csv", "a\nb\n");
        dagmar_with(target, user, &["run", "--run-id", "use"], 1);
        dagmar_with(target, producer, &["run", "--run-id", "prep"], 0);
        let forward = || steps(&lineage(target, &["--forward", "raw.csv"]));
        assert_eq!(forward(), ["prep/clean"]);

        dagmar_with(target, &fixed, &["retry", "use", "pipeline.yaml"], 0);
        assert_eq!(forward(), ["prep/clean", "use/late"]);
        let backward = |content| steps(&lineage(target, &[&hash(content)]));
        assert_eq!(backward("x\ny\n"), ["use/late", "prep/clean"]);
        assert_eq!(backward("2\n"), ["use/early"]);
    });
}

#[test]
fn references_are_followed_after_a_retry_of_another_step() {
    let first = r#"
steps:
  work:
    trace: true
    command: echo "text=$(cat raw.csv)" >> "$DAGMAR_OUTPUT"
    returns: [text]
  other: {command: 'true'}
result: $text
"#;
    let reader = r#"
parameters: {input: none}
steps:
  work:
    command: echo "text=$input+" >> "$DAGMAR_OUTPUT"; echo "$DAGMAR_RUN" > out.txt
    returns: [text]
    catalog: {put: [out.txt]}
result: $text
"#;
    on_each_backend(first, |target| {
        target.project.write("raw.csv", "raw\n");
        dagmar_with(target, first, &["run", "--run-id", "a"], 0);
        for (source, run) in [("a/work", "b"), ("b/work", "c")] {
            dagmar_with(
                target,
                reader,
                &["catalog", "alias", "model@prod", source],
                0,
            );
            let arguments = ["run", "--run-id", run, "-p", "input=ref:model@prod"];
            dagmar_with(target, reader, &arguments, 0);
        }
        dagmar_with(target, first, &["retry", "a", "--step", "other"], 0);

        let forward = lineage(target, &["--forward", "raw.csv"]);
        assert_eq!(steps(&forward), ["a/work", "b/work", "c/work"]);
        let links = forward["run_links"].as_array().expect("a list of links");
        let sources = Vec::from_iter(links.iter().map(|link| &link["source_run_id"]));
        assert_eq!(sources, ["a", "b"]);
        let backward = lineage(target, &["c:out.txt"]);
        assert_eq!(steps(&backward), ["c/work", "b/work", "a/work"]);
    });
}

#[test]
fn a_run_that_reuses_a_step_depends_on_its_inputs() {
    let pipeline = "
steps:
  clean: {trace: true, command: 'sort raw.csv > clean.csv', catalog: {put: [clean.csv]}}
  count:
    needs: [clean]
    command: wc -l < clean.csv > count.txt
    catalog: {get: [clean.csv], put: [count.txt]}
";
    on_each_backend(pipeline, |target| {
        run(target, "one", "b\na\n");
        let reuse = ["run", "--run-id", "two", "--use-cached", "one"];
        dagmar_with(target, pipeline, &reuse, 0);

        let found = lineage(target, &["--forward", "raw.csv"]);
        assert_eq!(
            steps(&found),
            ["one/clean", "one/count", "two/clean", "two/count"]
        );
        assert_eq!(found["steps"][3]["cached_from"], "one/count");
    });
}
