//! End-to-end local runs of the real binary: their output, files and exit codes.

use std::process::Stdio;

use serde_json::{Value as Json, json};

use crate::support::project::{TestProject, example};

/// Maximum length of a failure report.
const FAILURE_LINES_MAX: usize = 15;

#[test]
fn every_example_succeeds() {
    let examples = [
        ("branches.yaml", "choose.small.report", "small, 1 and 2\n"),
        ("finalizers.yaml", "clean", "cleaned up after 3 rows\n"),
        ("diamond.yaml", "add", "34 + 50 = 84\n"),
        ("hello.yaml", "report", "letters in the names: [3, 5, 6]\n"),
        ("magnus.yaml", "load data", "loaded 42 rows\n"),
        ("map.yaml", "show", "squares [[1, 4, 9], [16, 25, 36]]\n"),
        (
            "on-failure.yaml",
            "publish",
            "published what came from yesterday\n",
        ),
        ("retry.yaml", "flaky", "not yet\nnow it works\n"),
        ("switches.yaml", "notify", "no full training\n"),
        ("generated-steps.yaml", "letters.dag.team 3", "letter 3\n"),
    ];
    let entries = std::fs::read_dir(example(""))
        .expect("there are examples")
        .flatten();
    let count = entries
        .filter(|entry| entry.file_name().to_string_lossy().ends_with(".yaml"))
        .count();
    assert_eq!(count, examples.len(), "each example has its row here");

    let project = TestProject::new();
    for (number, (file, step, expected)) in examples.into_iter().enumerate() {
        let run = format!("example-{number}");
        let output = project.dagmar(&["run", &example(file), "--run-id", &run]);
        assert_eq!(output.code, Some(0), "{file}: {}", output.err);
        assert!(
            output.out.starts_with(&format!("✓ {run} done in ")),
            "{file}: {}",
            output.out
        );

        let logs = project.dagmar(&["logs", &format!("{run}/{step}")]);
        assert_eq!(
            (logs.out.as_str(), logs.code),
            (expected, Some(0)),
            "{file}"
        );
    }
    assert_eq!(project.live_runs(), [""; 0]);
    project.wait_until_idle();
}

#[test]
fn a_failure_is_reported_and_everything_is_cleaned_up() {
    let project = TestProject::with(
        r#"
steps:
  work: {command: "echo oh no; exit 3"}
  clean: {command: 'echo "clean: $DAGMAR_STATE"', when: always()}
  tell: {command: cat "$DAGMAR_FAILURES", when: failure()}
"#,
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(project.dagmar(&["logs", "r/clean"]).out, "clean: failed\n");

    let failures: Json =
        serde_json::from_str(&project.dagmar(&["logs", "r/tell"]).out).expect("is JSON");
    let expected = json!([{
        "step": "work", "item": null, "attempt": 1, "reason": "exit 3", "last_lines": "oh no"
    }]);
    assert_eq!(failures, expected);
}

#[test]
fn one_job_runs_one_step_at_a_time() {
    let exclusive_command = "mkdir here && sleep 0.1 && rmdir here";
    let steps: String = ["a", "b", "c"]
        .map(|name| format!("  {name}: {{command: {exclusive_command}}}\n"))
        .concat();
    let project = TestProject::with(&format!("steps:\n{steps}"));
    let output = project.dagmar(&["run", "-j", "1"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
}

#[test]
fn steps_read_and_write_values_as_in_magnus_and_runnable() {
    let project = TestProject::with(
        r#"
dag:
  start_at: make
  parameters: {chunks: [a.b, x/y, a.b, {"k": 2}], rows: 1}
  steps:
    make:
      type: task
      command_type: shell
      command: |
        trap 'rm -f scratch' EXIT
        export MAGNUS_PRM_rows=42 RUNNABLE_PRM_note="a b"
        exit 0
      next: each
    each:
      type: map
      iterate_on: chunks
      iterate_as: chunk
      next: tell
      branch:
        start_at: one
        steps:
          one:
            type: task
            command_type: shell
            command: |
              echo "$MAGNUS_MAP_VARIABLE $RUNNABLE_RUN_TAG $RUNNABLE_STEP_ATTEMPT"
              export MAGNUS_PRM_last="$chunk"
    tell:
      type: task
      command_type: shell
      command: echo "$rows, $note, $last"
"#,
    );
    let output = project.dagmar(&["run", "pipeline.yaml", "--run-id", "a", "--tag", "t"]);
    assert_eq!(output.code, Some(0), "{}", output.err);

    for (step, expected) in [
        ("each[0].one", "{\"chunk\": \"a.b\"} t 1\n"),
        ("each[1].one", "{\"chunk\": \"x/y\"} t 1\n"),
        ("each[3].one", "{\"chunk\": {\"k\": 2}} t 1\n"),
        ("tell", "42, a b, {\"k\": 2}\n"),
    ] {
        let logs = project.dagmar(&["logs", &format!("a/{step}")]);
        assert_eq!(
            (logs.out.as_str(), logs.code),
            (expected, Some(0)),
            "{step}"
        );
    }

    let record = project.run_log("a").expect("it has ended");
    assert_eq!(
        record["steps"]["make"]["outputs"],
        json!({"note": "a b", "rows": 42})
    );

    let branches = record["steps"]["each"]["branches"]
        .as_object()
        .expect("a map has items");
    let labels = branches
        .iter()
        .map(|(name, branch)| (name.as_str(), &branch["label"]));
    let labels: Vec<_> = labels
        .map(|(name, label)| format!("{name} {label}"))
        .collect();
    let expected = ["each.0 \"a.b\"", "each.1 \"x/y\"", "each.2 \"a.b\""];
    assert_eq!(labels[..3], expected, "labels of unusual items");
    assert!(labels[3].starts_with("each.3 "), "{labels:?}");
}

#[test]
fn a_short_run_reports_each_step_once() {
    let project = TestProject::new();
    let output = project.dagmar(&["run", &example("hello.yaml"), "--run-id", "h"]);
    let events = output.err.lines().filter(|line| !line.starts_with(' '));
    let reported = events.map(|line| {
        let words: Vec<&str> = line.split(' ').skip(2).collect();
        words
            .into_iter()
            .take(2)
            .filter(|word| !word.starts_with("dur"))
            .collect::<Vec<_>>()
    });
    let reported: Vec<String> = reported.map(|words| words.join(" ")).collect();
    let expected = [
        "STARTED",
        "prepare:1 SUCCEEDED",
        "greet SUCCEEDED",
        "report:1 SUCCEEDED",
        "SUCCEEDED",
    ];
    assert_eq!(reported, expected, "{}", output.err);
}

#[test]
fn a_run_log_has_the_inputs_and_outputs_of_each_attempt() {
    let project = TestProject::new();
    assert_eq!(
        project
            .dagmar(&["run", &example("hello.yaml"), "--run-id", "h"])
            .code,
        Some(0)
    );

    let record = project.run_log("h").expect("it has ended");
    let people = json!(["Ada", "Grace", "Edsger"]);
    let start = json!({"greeting": "Hello", "people": people});
    let opening = json!({"opening": "Hello and welcome"});
    assert_eq!(record["status"], "SUCCESS");
    assert_eq!(record["parameters_at_start"], start);
    assert_eq!(
        record["parameters"],
        json!({"greeting": "Hello", "people": people,
            "opening": "Hello and welcome", "letters": [3, 5, 6]})
    );

    let steps = &record["steps"];
    assert_eq!(*attempt_parameters(&steps["prepare"]), start);
    assert_eq!(steps["prepare"]["outputs"], opening);

    let greet = &steps["greet"];
    assert_eq!(greet["outputs"], json!({"letters": [3, 5, 6]}));
    for (item, (person, letters)) in [("Ada", 3), ("Grace", 5), ("Edsger", 6)].iter().enumerate() {
        let branch = &greet["branches"][format!("greet.{item}")];
        assert_eq!(branch["label"], *person);
        let say = &branch["steps"][format!("greet.{item}.say")];
        assert_eq!(say["outputs"], json!({"letters": letters}));
        assert_eq!(
            attempt_parameters(say)["opening"],
            "Hello and welcome",
            "{say:#}"
        );
    }

    assert_eq!(*attempt_parameters(&steps["report"]), record["parameters"]);
    for key in [
        "run_id",
        "dag_hash",
        "use_cached",
        "tag",
        "original_run_id",
        "run_config",
    ] {
        assert!(record.get(key).is_some(), "no {key}");
    }

    for key in [
        "name",
        "internal_name",
        "status",
        "step_type",
        "message",
        "mock",
    ] {
        assert!(steps["report"].get(key).is_some(), "no {key}");
    }
}

/// The parameters that the only attempt of a step saw.
fn attempt_parameters(step: &Json) -> &Json {
    assert_eq!(
        step["attempts"].as_array().map(Vec::len),
        Some(1),
        "{step:#}"
    );
    &step["attempts"][0]["parameters"]
}

#[test]
fn a_failed_step_is_shown_with_its_last_lines() {
    let project = TestProject::with(
        "
steps:
  before: {command: echo fine}
  work:
    needs: [before]
    command: |
      for i in $(seq 200); do echo line $i; done
      echo cannot parse row 2 >&2
      exit 7
  after: {needs: [work], command: echo never}
",
    );
    let output = project.dagmar(&["run", "--run-id", "f"]);
    assert_eq!(output.code, Some(1));

    let report = output
        .err
        .split_once("\n\n")
        .expect("events, then what failed")
        .1;
    assert!(report.lines().count() <= FAILURE_LINES_MAX, "{report}");

    for part in [
        "work  exit 7",
        "| line 200",
        "| cannot parse row 2",
        "dagmar logs f/work",
    ] {
        assert!(report.contains(part), "no {part:?} in {report}");
    }

    let record = project.run_log("f").expect("it has ended");
    assert_eq!(record["status"], "FAIL");
    assert_eq!(record["steps"]["after"]["status"], "SKIPPED");
    assert_eq!(record["steps"]["after"]["message"], "upstream failed: work");
    assert_eq!(project.live_runs(), [""; 0]);
}

#[test]
fn an_invalid_pipeline_reports_all_errors_and_leaves_no_files() {
    let project = TestProject::with("steps:\n  a: {comand: x}\n  b: {needs: [c], command: x}\n");
    let output = project.dagmar(&["run", "--run-id", "bad"]);
    assert_eq!((output.code, output.out.as_str()), (Some(2), ""));

    for part in [
        "pipeline.yaml:2:7",
        "did you mean `command`",
        "pipeline.yaml:3:",
    ] {
        assert!(output.err.contains(part), "no {part:?} in {}", output.err);
    }

    assert_eq!(project.live_runs(), [""; 0]);
    assert_eq!(project.list(".dagmar/runs"), [""; 0]);
    assert_eq!(project.dagmar(&["show", "bad"]).code, Some(7));
}

#[test]
fn a_reader_that_closes_stdout_causes_no_error() {
    let project = TestProject::new();
    project.dagmar(&["run", &example("hello.yaml"), "--run-id", "h"]);
    for arguments in [
        &["show", "h"][..],
        &["show", "h", "-o", "json"],
        &["ls"],
        &["logs", "h"],
    ] {
        let (reader, writer) = std::io::pipe().expect("there are pipes");
        drop(reader);
        let mut command = project.command(arguments);
        let output = command
            .stdout(Stdio::from(writer))
            .output()
            .expect("the program starts");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.status.code(), &*stderr),
            (Some(0), ""),
            "{arguments:?}"
        );
    }
}
