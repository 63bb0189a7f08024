//! Workflows for Argo: each step in a process of its own, with the same results as a local run.

mod delivery;
mod inputs;
mod limits;
mod steps;

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::export::{
    STREAM_WITH_FILL, UNUSUAL_NAMES, argo_project, assert_same_as_local, export, run_locally,
};
use crate::support::project::TestProject;

#[test]
fn maps_over_files_and_a_matrix_with_allowed_failures_give_the_same_results() {
    let pipeline = r#"
parameters: {rates: [1, 2]}
steps:
  make:
    command: data=$DAGMAR_SCRATCH/data; mkdir $data; echo 1 > $data/a.txt; echo 2 > $data/b.csv
    returns: [{name: data, type: dir}]
  files:
    type: map
    needs: [make]
    iterate_on: data
    iterate_as: file
    glob: '*.txt'
    branch: {steps: {read: {command: 'text=$(cat "$file")', returns: [text]}}}
  sweep:
    type: map
    matrix: {rate: $rates, depth: [3]}
    allow_failures: all
    branch:
      steps:
        fit: {command: 'test $rate = 2; score=$rate$depth', returns: [score]}
        keep: {command: 'true', needs: [fit]}
  best:
    needs: [files, sweep]
    with: {text: $text, score: $score, failed: $failed_items}
    command: test "$text $score" = '[1] [23]'
"#;
    assert_eq!(assert_same_as_local(pipeline, &[]), Phase::Succeeded);
}

#[test]
fn a_stream_runs_as_a_list() {
    // The run logs differ, because only the items of a real stream have keys.
    let project = argo_project(STREAM_WITH_FILL);
    export(&project);
    assert_eq!(run_locally(&project, &[]).code, Some(0));
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "there", &[]);
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);
}

#[test]
fn a_pod_that_is_killed_is_started_again() {
    let project = argo_project(
        "
parameters: {mark: ''}
steps:
  # The parent of the supervisor, which started this shell, is the process of the pod.
  a:
    command: |
      [ -e $mark ] || { touch $mark; kill -9 $(cut -d' ' -f4 /proc/$PPID/stat); sleep 60; }
      echo a=1 >> $DAGMAR_OUTPUT
  b: {needs: [a], command: 'test $a = 1'}
",
    );
    export(&project);
    let mark = project.path("mark").display().to_string();
    let mut controller =
        FakeArgoController::submit(&project, "workflow.yaml", "r", &[("mark", &mark)]);
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);

    let names: Vec<&str> = controller
        .pods
        .iter()
        .map(|(name, _)| name.as_str())
        .collect();
    assert_eq!(names[1..4], ["a", "a", "b"]);
}

#[test]
fn steps_whose_pods_never_started_are_cancelled() {
    let project = argo_project(
        "
steps:
  a: {command: 'true'}
  b: {needs: [a], command: 'true'}
  clean: {command: 'echo $DAGMAR_STATE', when: always()}
",
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    controller.failing_pods.push("b".to_owned());
    assert_eq!(controller.run(), Phase::Failed);

    let (_, end) = controller.pods.last().expect("the end has run");
    assert_eq!(end.code, Some(3), "{end:?}");
    let mut show = project.command(&["show", "r"]);
    let show = show
        .current_dir(project.path("pod-2"))
        .output()
        .expect("the program starts");
    let shown = String::from_utf8_lossy(&show.stdout).into_owned();
    assert!(
        shown.contains("the workflow was stopped, or a pod could not start"),
        "{shown}"
    );

    let state = |step: &str| {
        shown
            .lines()
            .find(|line| line.starts_with(step))
            .unwrap_or_default()
            .to_owned()
    };

    assert!(
        state("b ").contains("cancelled") && state("clean ").contains("done"),
        "{shown}"
    );
}

#[test]
fn argo_runs_are_imported_and_retried_locally() {
    let project = argo_project(
        "
steps:
  a: {command: 'echo one > file; echo value=1 >> $DAGMAR_OUTPUT', catalog: {put: [file]}}
  b:
    needs: [a]
    command: 'test ! -e broken; test \"$value$(cat file)\" = 1one'
    catalog: {get: [file]}
",
    );
    project.write("broken", "");
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);

    let fetched = project.dagmar(&["import", "-c", "argo.yaml"]);
    assert_eq!(
        (fetched.code, fetched.out.as_str()),
        (Some(0), "r\n"),
        "{}",
        fetched.err
    );
    assert_eq!(project.dagmar(&["import", "-c", "argo.yaml"]).out, "");

    project.remove("broken");
    let retried = project.dagmar(&["retry", "r", "pipeline.yaml", "-c", "argo.yaml"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert!(
        retried.err.contains("1 step keeps its result"),
        "{}",
        retried.err
    );
}

#[test]
fn secrets_of_kubernetes_are_masked_and_braces_in_values_stay() {
    let project = argo_project(
        "
parameters: {prompt: 'Hello {{workflow.name}}'}
steps:
  a: {command: 'echo \"$prompt with $KEY\"; echo x=$KEY >> $DAGMAR_OUTPUT'}
  none: {type: parallel, branches: {b: {steps: {c: {type: stub}}}}}
",
    );
    let secret = "secrets_from_k8s: [{environment_variable: KEY, secret_name: s, secret_key: k}]";
    project.write(
        "argo.yaml",
        &project
            .read("argo.yaml")
            .replace("image: x", &format!("image: x, {secret}")),
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [("s/k".to_owned(), "canary-12345".to_owned())].into();
    assert_eq!(controller.run(), Phase::Succeeded);
    assert_eq!(project.dagmar(&["import", "-c", "argo.yaml"]).out, "r\n");

    let warning = "dagmar: `x` contains a secret, which later steps will see as ***\n";
    let greeting = "Hello {{workflow.name}} with ***\n";
    assert_eq!(
        project.dagmar(&["logs", "r/a"]).out,
        [greeting, warning].concat()
    );
    assert_eq!(
        project.run_log("r").expect("it exists")["parameters"]["x"],
        "***"
    );
}

#[test]
fn an_imported_run_is_retried_on_a_machine_without_its_project() {
    let project = argo_project(
        "
steps:
  a: {command: 'echo value=1 >> $DAGMAR_OUTPUT'}
  b: {needs: [a], command: sh work/check.sh}
",
    );
    std::fs::create_dir(project.path("work")).expect("the directory is writable");
    project.write(
        "work/check.sh",
        "echo \"$value on $PLACE\"\ntest \"$PLACE\" = laptop\n",
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);

    let laptop = TestProject::new();
    let store = format!("file://{}", project.path(".store").display());
    assert_eq!(laptop.dagmar(&["import", &store]).out, "r\n");

    drop(project);
    let mut retry = laptop.command(&["retry", "r"]);
    let retried = retry
        .env("PLACE", "laptop")
        .output()
        .expect("the program starts");
    let stderr = String::from_utf8_lossy(&retried.stderr);
    assert!(retried.status.success(), "{stderr}");
    assert!(
        stderr.contains("r was not submitted in this directory"),
        "{stderr}"
    );
    assert_eq!(laptop.dagmar(&["logs", "r/b:2"]).out, "1 on laptop\n");
}

#[test]
fn parameters_and_names_arrive_as_they_were_written() {
    assert_eq!(
        assert_same_as_local(UNUSUAL_NAMES, &[("my-p", "2")]),
        Phase::Succeeded
    );
}

#[test]
fn a_pod_that_is_stopped_leaves_its_output_and_closing_steps_get_their_secrets() {
    // Argo signals the first process of a pod, or all of them.
    check_stop("");
    check_stop("$PPID 0");
}

fn check_stop(others: &str) {
    let pipeline = "
steps:
  a:
    idempotent: false
    command: echo began; kill $(cut -d' ' -f4 /proc/$PPID/stat) OTHERS; sleep 60
  tell: {command: 'echo ${#KEY}', secrets: [KEY], container: mail, when: always()}
";
    let project = argo_project(&pipeline.replace("OTHERS", others));
    let secret = "secrets_from_k8s: [{environment_variable: KEY, secret_name: s, secret_key: k}]";
    project.write(
        "argo.yaml",
        &project
            .read("argo.yaml")
            .replace("image", &format!("{secret}, image")),
    );
    export(&project);
    assert!(project.read("workflow.yaml").contains("image: mail"));

    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [("s/k".to_owned(), "canary".to_owned())].into();
    assert_eq!(controller.run(), Phase::Failed);

    project.dagmar(&["import", "-c", "argo.yaml"]);
    let output = ["r/a", "r/tell"].map(|step| project.dagmar(&["logs", step]).out);
    assert_eq!(output, ["began\n", "6\n"], "{:#?}", controller.pods);
    assert_eq!(
        project.run_log("r").expect("it exists")["status"],
        "CANCELLED"
    );
}

#[test]
fn an_iteration_whose_pod_is_lost_is_not_repeated() {
    let project = argo_project(
        "
parameters: {done: false}
steps:
  rounds:
    type: loop
    max_iterations: 1
    break_on: done
    branch:
      steps:
        a: {idempotent: false, command: \"kill -9 $(cut -d' ' -f4 /proc/$PPID/stat); sleep 60\"}
",
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);
    assert_eq!(
        controller
            .pods
            .iter()
            .filter(|(step, _)| step == "rounds[0].a")
            .count(),
        1
    );
}

#[test]
fn a_secret_of_one_step_is_masked_in_the_others_which_share_its_trace() {
    let project = argo_project(
        "
steps:
  a: {command: 'echo $KEY >f; echo ${TRACEPARENT%-*-*}', secrets: [KEY], catalog: {put: [f]}}
  b:
    needs: [a]
    command: 'echo $(cat f) ${KEY-unset} ${TRACEPARENT%-*-*}; exit 3'
    catalog: {get: [f]}
",
    );
    let secrets = ["KEY", "OTEL_EXPORTER_OTLP_ENDPOINT"].map(|name| {
        format!(
            "{{environment_variable: {name}, secret_name: s, secret_key: {}}}",
            &name[..1]
        )
    });
    let options = format!("secrets_from_k8s: [{}], image", secrets.join(", "));
    project.write(
        "argo.yaml",
        &project.read("argo.yaml").replace("image", &options),
    );
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [
        ("s/K".into(), "canary-12345".into()),
        ("s/O".into(), "".into()),
    ]
    .into();
    assert_eq!(controller.run(), Phase::Failed);

    project.dagmar(&["import", "-c", "argo.yaml"]);
    let [trace, other] = ["r/a", "r/b"].map(|step| project.dagmar(&["logs", step]).out);
    assert!(trace.starts_with("00-"), "{trace}");
    assert_eq!(other, format!("*** unset {trace}"));
    assert_eq!(project.read("pod-2/message.txt"), "b failed: exit 3");
}
