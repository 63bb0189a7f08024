//! Single processes of exported runs, in an order that the test chooses.

use crate::integrations::plugins;
use crate::support::export::{argo_project, export};
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

/// Executes a step of the run `r` of the exported workflow, or finalizes the run if `arguments` is
/// empty.
fn execute(project: &TestProject, arguments: &[&str]) -> CommandOutput {
    let workflow = project.read("workflow.yaml");
    let is_hash = |word: &&str| word.len() == 64;
    let plan = workflow
        .split(|character: char| !character.is_ascii_hexdigit())
        .find(is_hash);
    let store = format!("file://{}", project.path(".store").display());
    let run = [
        "execute-step",
        "--run",
        "r",
        "--store",
        &store,
        "--plan",
        plan.expect("a hash"),
    ];
    let pod = TestProject::new();
    let mut command = pod.command(&[&run, arguments].concat());
    command.env("PATH", plugins::search_path(&pod));
    RunningCommand::start(command).wait()
}

#[test]
fn a_run_does_not_use_the_records_of_another_plan() {
    let project = argo_project("steps: {a: {command: 'true'}}");
    export(&project);
    assert_eq!(execute(&project, &["a"]).code, Some(0));

    let first = project.read("workflow.yaml");
    project.write("pipeline.yaml", "steps: {a: {command: 'exit 1'}}");
    export(&project);
    for output in [execute(&project, &["a"]), execute(&project, &[])] {
        assert!(
            output.code == Some(1) && output.err.contains("run r already exists"),
            "{output:?}"
        );
    }

    project.write("workflow.yaml", &first);
    assert_eq!(
        execute(&project, &[]).code,
        Some(0),
        "the first run continues"
    );
}

#[test]
fn a_loop_that_fail_fast_stops_is_cancelled_and_keeps_its_iterations() {
    for flags in ["", ", rare: {command: 'true', when: 'params.n == 9'}"] {
        let pipeline = "
fail_fast: true
parameters: {n: 0}
steps:
  check: {command: 'exit 1'}
  count: {type: loop, max_iterations: 5, branch: {steps: {add: {command: echo ran}MORE}}}
";
        let project = argo_project(&pipeline.replace("MORE", flags));
        export(&project);
        let steps: [&[&str]; 4] = [&["count[0].add"], &["count[1].add"], &["check"], &[]];
        assert_eq!(
            steps.map(|step| execute(&project, step).code),
            [0, 0, 1, 1].map(Some)
        );

        project.dagmar(&["import", "-c", "argo.yaml"]);
        assert_eq!(
            project.dagmar(&["logs", "r/count[1].add"]).out,
            "ran\n",
            "{flags}"
        );

        let record = project.run_log("r").expect("it exists");
        assert_eq!(record["steps"]["count"]["status"], "CANCELLED", "{flags}");
    }
}

#[test]
fn an_exported_attempt_gets_the_checkpoint_of_the_previous_one() {
    let project = argo_project(
        "
steps:
  a:
    command: cd $DAGMAR_CHECKPOINT; echo >> state; test $(wc -l < state) = 3
    retry: 3
",
    );
    export(&project);
    let output = execute(&project, &["a"]);
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn only_a_step_without_a_result_requests_another_container() {
    let project = argo_project(
        "
steps:
  fails: {command: 'exit 1'}
  stopped:
    command: kill $(cut -d' ' -f4 /proc/$PPID/stat); sleep 60
",
    );
    export(&project);
    let codes = ["fails", "stopped"].map(|step| execute(&project, &["--repeated", step]).code);
    assert_eq!(codes, [Some(0), Some(130)]);
}

#[test]
fn a_value_given_at_export_applies_even_if_it_is_not_an_input() {
    let project =
        argo_project("parameters: {day: mon}\nsteps: {a: {command: 'test $day$all = fri1'}}");
    let hidden = "expose_parameters_as_inputs: false, image";
    project.write(
        "argo.yaml",
        &project.read("argo.yaml").replace("image", hidden),
    );
    let output = project.dagmar(&["run", "-c", "argo.yaml", "-p", "day=fri", "-p", "all=1"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    project.write("workflow.yaml", &project.read("argo-pipeline.yaml"));
    let output = execute(&project, &["a"]);
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn a_function_with_reuse_gets_its_exact_arguments_after_a_notice() {
    let project = argo_project(
        "
steps:
  a:
    command_type: python
    command: 'flow:show'
    reuse: true
    convert_values: false
    with: {name: model.bin, options: {rates: [1e-05, {deep: null}]}}
",
    );
    let source =
        "from pathlib import Path\ndef show(name: Path, options): print(repr(name), options)";
    project.write("flow.py", source);
    let compiled = project.dagmar(&[
        "compile",
        "--to",
        "argo",
        "-c",
        "argo.yaml",
        "-o",
        "workflow.yaml",
    ]);
    assert!(
        compiled.err.contains("`reuse` has no effect on Argo"),
        "{compiled:?}"
    );

    let output = execute(&project, &["a"]);
    assert_eq!(
        output.out, "'model.bin' {'rates': [1e-05, {'deep': None}]}\n",
        "{output:?}"
    );
}

#[test]
fn a_step_that_the_plan_lacks_is_refused() {
    let project = argo_project("steps: {a: {command: 'true'}}");
    export(&project);
    let output = execute(&project, &["b"]);
    assert!(
        output.code == Some(7) && output.err.contains("the run has no step b"),
        "{output:?}"
    );
}

#[test]
fn plugins_run_in_the_containers_of_an_exported_run() {
    let project = argo_project(&plugins::example_file("pipeline.yaml"));
    project.write("example.ini", &plugins::example_file("example.ini"));
    let services = plugins::example_file("services.yaml");
    let services: Vec<_> = services
        .lines()
        .filter(|line| !line.starts_with("executor"))
        .collect();

    // The directory of a container is gone when it ends.
    let project_dir = project.path("").display().to_string();
    let absolute = |text: String, key| text.replace(key, &format!("{key}{project_dir}/"));
    let services = ["file: ", "folder: "]
        .into_iter()
        .fold(services.join("\n"), absolute);
    project.write(
        "argo.yaml",
        &format!("{}\n{services}", project.read("argo.yaml")),
    );
    export(&project);
    for output in [execute(&project, &["report"]), execute(&project, &[])] {
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    plugins::check_sinks(&project);
}

#[test]
fn a_step_that_is_not_idempotent_is_not_repeated_when_the_engine_restarts_it() {
    let project = argo_project(
        "
steps:
  a:
    idempotent: false
    command: echo began; kill $(cut -d' ' -f4 /proc/$PPID/stat); sleep 60
",
    );
    export(&project);
    assert_eq!(execute(&project, &["a"]).code, Some(130));
    let second = execute(&project, &["a"]);
    assert_eq!((second.code, second.out.as_str()), (Some(1), ""));
}
