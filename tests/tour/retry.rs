//! Retrying, planning and reproducing runs.

use dagmar_api::{RetryRequest, new_request_id};
use dagmar_proto::v1::StepAction;
use dagmar_run_log::retry::RetrySelection;
use dagmar_types::error::Code;
use dagmar_types::ids::RunId;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};
use crate::support::service::{Target, on_each_backend};

const SCRIPTS: &str = "
parameters: {n: 1}
steps:
  a: {trace: true, command: sh a.sh}
  b: {needs: [a], command: sh b.sh}
  other: {command: echo $n}
";

#[track_caller]
fn dagmar(target: &Target<'_>, command: &str, code: i32) -> CommandOutput {
    let output = target.dagmar(&command.split_whitespace().collect::<Vec<_>>());
    assert_eq!(output.code, Some(code), "{command}: {output:?}");
    output
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts.iter() {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
}

/// Runs [`SCRIPTS`] as `r`, in which `b` fails.
fn fail(target: &Target<'_>, flags: &str) {
    target.project.write("a.sh", "echo a1");
    target.project.write("b.sh", "echo b1; exit 1");
    dagmar(target, &format!("run --run-id r {flags}"), 1);
}

fn output_of(target: &Target<'_>, step: &str) -> String {
    dagmar(target, &format!("logs r/{step}"), 0).out
}

#[test]
fn a_retry_runs_failed_and_changed_steps_and_says_why() {
    on_each_backend(SCRIPTS, |target| {
        fail(target, "-p n=7");
        target.project.write("a.sh", "echo a2");
        target.project.write("b.sh", "echo b2");
        let plan = dagmar(target, "retry r --dry-run", 0).out;
        let reasons = [
            "changed: a.sh",
            "a runs: file a.sh changed",
            "b runs: file b.sh changed",
        ];
        assert_contains(&plan, &[&reasons[..], &["other keeps its result"]].concat());
        assert_eq!(
            target.service.summary(&RunId::new("r")).unwrap().generation,
            0
        );

        let retried = dagmar(target, "retry r", 0).err;
        assert_contains(
            &retried,
            &[&reasons[..], &["r retry 1: 1 step keeps its result"]].concat(),
        );

        let outputs = ["a", "b", "other"].map(|step| output_of(target, step));
        assert_eq!(outputs, ["a1\na2\n", "b1\nb2\n", "7\n"]);
        assert_contains(&dagmar(target, "retry r", 1).err, &["has changed since"]);

        target
            .project
            .write("pipeline.yaml", &SCRIPTS.replace("echo $n", "echo n is $n"));
        let retried = dagmar(target, "retry r", 0).err;
        assert_contains(
            &retried,
            &["pipeline.yaml has changed", "other runs: command"],
        );
        assert_eq!(output_of(target, "other:2"), "n is 7\n");
    });
}

#[test]
fn results_that_were_kept_on_request_are_refreshed_by_the_next_retry() {
    on_each_backend(SCRIPTS, |target| {
        fail(target, "");
        target.project.write("a.sh", "echo a2");
        dagmar(target, "retry r --step b", 1);
        target.project.write("b.sh", "echo b2");
        dagmar(target, "retry r --keep-successful", 0);
        assert_eq!(output_of(target, "a"), "a1\n");
        dagmar(target, "retry r", 0);
        assert_eq!(output_of(target, "a"), "a1\na2\n");
    });
}

#[test]
fn the_original_code_runs_without_touching_the_working_tree() {
    on_each_backend(SCRIPTS, |target| {
        fail(target, "--isolated");
        target.project.write("b.sh", "echo b2");
        target.project.write("pipeline.yaml", "not a pipeline");
        assert_contains(
            &dagmar(target, "retry r", 2).err,
            &["dagmar retry r --original"],
        );
        dagmar(target, "retry r --original", 1);
        assert_eq!(output_of(target, "b"), "b1\nb1\n");
        assert_eq!(target.project.read("b.sh"), "echo b2");
    });
}

#[test]
fn another_project_with_the_same_file_name_is_not_used() {
    let cluster = Cluster::with("steps: {a: {command: 'cat f; exit 1'}}");
    cluster.project.write("f", "first\n");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    let other = TestProject::with("steps: {a: {command: 'cat f'}}");
    other.write("f", "second\n");
    let retried = other.dagmar(&["retry", "r", "--on", &cluster.address]);
    assert_contains(&retried.err, &["r is from another project"]);

    let named = other.dagmar(&["retry", "r", "pipeline.yaml", "--on", &cluster.address]);
    assert_eq!(named.code, Some(0), "{named:?}");
    assert_eq!(
        cluster.dagmar(&["logs", "r/a"]).out,
        "first\nfirst\nsecond\n"
    );
}

#[test]
fn a_step_that_is_not_idempotent_repeats_only_if_it_is_named() {
    let pipeline = "
steps:
  order: {command: 'echo 1'}
  pay: {needs: [order], command: 'echo paid', idempotent: false}
  notify: {needs: [pay], command: 'false'}
";
    on_each_backend(pipeline, |target| {
        dagmar(target, "run --run-id r", 1);
        let fixed = pipeline
            .replace("echo 1", "echo 2")
            .replace("'false'", "'true'");
        target.project.write("pipeline.yaml", &fixed);
        for command in ["retry r --dry-run", "retry r", "retry r --step order"] {
            let refused = dagmar(target, command, 1).err;
            assert_contains(
                &refused,
                &[
                    "would rerun pay",
                    "depends on order (order: command changed)",
                    "--step pay",
                ],
            );
        }

        let retried = dagmar(target, "retry r --keep-successful", 0).err;
        assert_contains(&retried, &["pay keeps its result: not idempotent"]);
        assert_eq!(output_of(target, "pay"), "paid\n");

        dagmar(target, "retry r --step pay", 0);
        assert_eq!(output_of(target, "pay"), "paid\npaid\n");
    });
}

#[test]
fn a_written_section_keeps_its_results() {
    let pipeline = r#"
steps:
  write: {command: sh write.sh}
  made: {type: section, from: section, needs: [write]}
  last: {needs: [made], command: sh last.sh}
"#;
    on_each_backend(pipeline, |target| {
        let section = r#"{"steps": {"pay": {"command": "echo paid", "idempotent": false}}}"#;
        target.project.write(
            "write.sh",
            &format!("echo 'section={section}' >> $DAGMAR_OUTPUT"),
        );
        target.project.write("last.sh", "exit 1");
        dagmar(target, "run --run-id r", 1);
        assert_contains(
            &dagmar(target, "retry r", 1).err,
            &["2 steps keep their results"],
        );

        target
            .project
            .write("pipeline.yaml", &pipeline.replace("sh last.sh", "'true'"));
        assert_contains(
            &dagmar(target, "retry r", 1).err,
            &["would rerun made.dag.pay"],
        );
        assert_eq!(output_of(target, "made.dag.pay"), "paid\n");
    });
}

#[test]
fn the_service_plans_a_retry_with_the_recorded_code() {
    on_each_backend(SCRIPTS, |target| {
        fail(target, "");
        let plan = |run: &str, steps: &[&str]| {
            let steps = steps.iter().map(|step| step.to_string()).collect();
            let selection = RetrySelection::new(steps, false);
            let request = RetryRequest::recorded(RunId::new(run), new_request_id()?, selection);
            let plan = target.service.plan_retry(request)?;
            Ok(plan
                .steps
                .iter()
                .map(|step| step.action())
                .collect::<Vec<_>>())
        };

        let plan =
            |run, steps| plan(run, steps).map_err(|error: dagmar_types::error::Error| error.code);
        let keep = StepAction::Reuse;
        let run = StepAction::Run;
        assert_eq!(plan("r", &[]), Ok(vec![keep, run, keep]));
        assert_eq!(plan("r", &["a"]), Ok(vec![run, run, keep]));
        assert_eq!(plan("r", &["none"]), Err(Code::NotFound));
        assert_eq!(plan("none", &[]), Err(Code::NotFound));
    });
}

#[test]
fn a_run_from_another_has_its_parameters_and_the_current_pipeline() {
    on_each_backend(
        "parameters: {n: 1, m: 1, k: 1}\nsteps: {a: {command: echo $n}}",
        |target| {
            dagmar(target, "run --run-id first -p n=7", 0);
            let changed = "parameters: {n: 2, m: 2, k: 2}\nsteps: {a: {command: echo $n $m $k}}";
            target.project.write("pipeline.yaml", changed);
            dagmar(target, "run --from first --run-id r -p k=3", 0);
            assert_eq!(output_of(target, "a"), "7 1 3\n");
            assert_contains(
                &dagmar(target, "reproduce r", 0).out,
                &["have the same results"],
            );
        },
    );
}
