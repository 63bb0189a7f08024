//! Workflows for Argo: each step in a process of its own, with the same results as a local run.

mod controller;
mod limits;
mod steps;
mod tutorial;

use std::path::Path;

use serde_json::Value as Json;

use crate::cluster::api_clients::{has, python};
use crate::support::project::{CommandOutput, TestProject};
use crate::support::strace::skip;
use controller::{Controller, Phase};

/// A room with a pipeline, and a configuration for Argo whose store is a directory.
fn project(pipeline: &str) -> TestProject {
    let project = TestProject::with(pipeline);
    std::fs::create_dir(project.path(".store")).expect("the room can be written");
    let store = project.path(".store").display().to_string();
    project.write(
        "argo.yaml",
        &format!("executor: {{type: argo, image: x, store: 'file://{store}'}}"),
    );
    project
}

fn export(project: &TestProject) {
    let said =
        project.dagmar(&["compile", "--to", "argo", "-c", "argo.yaml", "-o", "workflow.yaml"]);
    assert_eq!(said.code, Some(0), "{}", said.err);
}

/// A run log without names, times and places, which differ from run to run.
fn run_log(mut record: Json) -> Json {
    const CHANGING: [&str; 12] = [
        "run_id",
        "run_config",
        "submitted",
        "ended",
        "log_indices",
        "ended_index",
        "start_time",
        "end_time",
        "duration",
        "log",
        "granted_index",
        "recorded_index",
    ];
    fn strip(json: &mut Json) {
        match json {
            Json::Object(map) => {
                map.retain(|key, _| !CHANGING.contains(&key.as_str()));
                map.values_mut().for_each(strip);
            }
            Json::Array(list) => list.iter_mut().for_each(strip),
            _ => {}
        }
    }
    strip(&mut record);
    record
}

/// Runs a pipeline here, as a workflow of Argo and as a state machine of AWS, and compares the run
/// logs.
fn check_same(pipeline: &str, given: &[(&str, &str)]) -> Phase {
    if let Some((project, last, pods)) = run_on_aws(pipeline, given) {
        check_logs(&project, last, &pods);
    }
    let project = project(pipeline);
    export(&project);
    let local = run_here(&project, given);
    let mut controller = Controller::submit(&project, "workflow.yaml", "there", given);
    let phase = controller.run();
    let pods = &controller.pods;
    assert_eq!(phase == Phase::Succeeded, local.code == Some(0), "{pods:#?}\n{}", local.err);
    check_logs(&project, pods.len() - 1, &format!("{pods:#?}"));
    phase
}

/// Compares the run log of the last pod with that of the local run.
fn check_logs(project: &TestProject, last: usize, pods: &str) {
    let there = log_of_pod(project, last, pods);
    let here = project.record("here").expect("the local run has a log");
    let (there, here) = (format!("{:#}", run_log(there)), format!("{:#}", run_log(here)));
    assert!(there == here, "{pods}\n{}", differences(&there, &here));
}

fn log_of_pod(project: &TestProject, last: usize, pods: &str) -> Json {
    let mut show = project.command(&["show", "there", "-o", "json"]);
    let shown = show.current_dir(project.path(&format!("pod-{last}"))).output();
    let shown = shown.expect("the program starts").stdout;
    serde_json::from_slice(&shown).unwrap_or_else(|_| panic!("{pods}"))
}

/// Runs a pipeline here and as a state machine, if this machine has an interpreter for these.
/// Returns the room, the number of the last container, and what all containers said.
fn run_on_aws(pipeline: &str, given: &[(&str, &str)]) -> Option<(TestProject, usize, String)> {
    let project = TestProject::with(pipeline);
    if !has(&project, "moto.stepfunctions.parser.api", "moto[server]") {
        return None;
    }
    let executor = "executor: {type: step-functions, cluster: c, task_definition: t}";
    let store = "run_log_store: {type: s3, bucket: runs, prefix: team}";
    project.write("aws.yaml", &format!("{executor}\n{store}\n"));
    let local = run_here(&project, given);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("it/export/argo/aws.py");
    let program = project.command(&[]).get_program().to_string_lossy().into_owned();
    let given: Json = given.iter().map(|(name, value)| (*name, *value)).collect();
    let script = script.display().to_string();
    let ran = python(&project, &[&script, &program, "there", &given.to_string()]).output();
    let ran = ran.expect("python runs");
    let said = String::from_utf8_lossy(&ran.stdout).into_owned();
    let ended: Json = serde_json::from_str(&said)
        .unwrap_or_else(|_| panic!("{said}\n{}", String::from_utf8_lossy(&ran.stderr)));
    let pods = format!("{ended:#}");
    assert_eq!(ended["status"] == "SUCCEEDED", local.code == Some(0), "{pods}");
    Some((project, ended["pods"].as_array().map_or(0, Vec::len) - 1, pods))
}

fn run_here(project: &TestProject, given: &[(&str, &str)]) -> CommandOutput {
    let mut words = vec!["run".to_owned(), "--run-id".to_owned(), "here".to_owned()];
    words.extend(
        given.iter().flat_map(|(name, value)| ["-p".to_owned(), format!("{name}={value}")]),
    );
    project.dagmar(&words.iter().map(String::as_str).collect::<Vec<_>>())
}

/// The lines that only one of two texts has.
fn differences(there: &str, here: &str) -> String {
    let only = |sign: char, text: &str, other: &str| {
        let lines = text.lines().filter(|line| !other.lines().any(|it| it == *line));
        lines.map(|line| format!("{sign} {line}\n")).collect::<String>()
    };
    only('-', here, there) + &only('+', there, here)
}

#[test]
fn steps_hand_on_values_and_files() {
    let pipeline = "
parameters: {day: monday}
steps:
  load: {command: 'echo rows=3 >> $DAGMAR_OUTPUT; echo $day > day.txt', catalog: {put: [day.txt]}}
  total:
    needs: [load]
    command: 'test \"$rows of $(cat day.txt)\" = \"3 of friday\"; echo sum=$rows >> $DAGMAR_OUTPUT'
    catalog: {get: [day.txt]}
";
    assert_eq!(check_same(pipeline, &[("day", "friday")]), Phase::Succeeded);
}

/// Each kind of step that holds others.
const COMPOSITES: &str = "
parameters: {cities: [oslo, rome, lima], size: small}
steps:
  each:
    type: map
    iterate_on: cities
    iterate_as: city
    reducer: 'lambda *lengths: max(lengths)'
    branch:
      steps:
        measure: {command: 'echo length=${#city} >> $DAGMAR_OUTPUT', returns: [length]}
        check: {needs: [measure], command: 'test $length = 4'}
  both:
    type: parallel
    branches:
      left: {steps: {a: {command: 'echo left=1 >> $DAGMAR_OUTPUT'}}}
      right: {steps: {a: {command: 'echo right=2 >> $DAGMAR_OUTPUT'}}}
  neither:
    type: parallel
    when: 'params.size == \"large\"'
    branches: {x: {steps: {a: {command: 'echo never'}}}}
  choose:
    type: conditional
    needs: [each, both]
    parameter: size
    branches:
      small: {steps: {a: {command: 'test $left$right$length = 124'}}}
      large: {steps: {a: {command: 'exit 1'}}}
  again:
    type: loop
    needs: [choose]
    max_iterations: 5
    break_on: enough
    index_as: n
    branch: {steps: {a: {command: 'test $n = 2 && echo enough=true >> $DAGMAR_OUTPUT || true'}}}
";

#[test]
fn composites_run_the_frames_that_a_local_run_has() {
    assert_eq!(check_same(COMPOSITES, &[]), Phase::Succeeded);
}

#[test]
fn failures_lead_to_handlers_and_closing_steps() {
    let handled = "
start_at: a
steps:
  a: {command: 'exit 3', retry: {max_attempts: 2}, next: b, on_failure: mend}
  b: {command: 'echo never'}
  mend: {command: 'test $DAGMAR_STATE = failed', next: success}
  clean: {command: 'echo $DAGMAR_STATE', when: always()}
  tell: {command: 'echo never', when: failure()}
";
    assert_eq!(check_same(handled, &[]), Phase::Succeeded);
    let unhandled = "
steps:
  a: {command: 'echo oh no >&2; exit 3'}
  b: {needs: [a], command: 'echo never'}
  tell: {command: 'grep -q \"oh no\" $DAGMAR_FAILURES', when: failure()}
  both: {type: parallel, needs: [a], branches: {x: {steps: {c: {command: 'echo never'}}}}}
  each:
    type: map
    needs: [a]
    iterate_on: nothing
    iterate_as: item
    branch: {steps: {c: {command: 'echo never'}}}
";
    assert_eq!(check_same(unhandled, &[]), Phase::Failed);
}

#[test]
fn a_pod_that_is_killed_is_started_again() {
    let project = project(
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
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[("mark", &mark)]);
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);
    let names: Vec<&str> = controller.pods.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names[..3], ["a", "a", "b"]);
}

#[test]
fn steps_whose_pods_never_began_are_cancelled() {
    let project = project(
        "
steps:
  a: {command: 'true'}
  b: {needs: [a], command: 'true'}
  clean: {command: 'echo $DAGMAR_STATE', when: always()}
",
    );
    export(&project);
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    controller.unlucky.push("b".to_owned());
    assert_eq!(controller.run(), Phase::Failed);
    let (_, end) = controller.pods.last().expect("the end has run");
    assert_eq!(end.code, Some(3), "{end:?}");
    let mut show = project.command(&["show", "r"]);
    let show = show.current_dir(project.path("pod-1")).output().expect("the program starts");
    let shown = String::from_utf8_lossy(&show.stdout).into_owned();
    assert!(shown.contains("its workflow was stopped, or a pod could not start"), "{shown}");
    let state = |step: &str| {
        shown.lines().find(|line| line.starts_with(step)).unwrap_or_default().to_owned()
    };
    assert!(state("b ").contains("cancelled") && state("clean ").contains("done"), "{shown}");
}

#[test]
fn runs_of_argo_are_fetched_and_retried_here() {
    let project = project(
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
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);
    let fetched = project.dagmar(&["fetch", "-c", "argo.yaml"]);
    assert_eq!((fetched.code, fetched.out.as_str()), (Some(0), "r\n"), "{}", fetched.err);
    assert_eq!(project.dagmar(&["fetch", "-c", "argo.yaml"]).out, "");
    project.remove("broken");
    let retried = project.dagmar(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{}", retried.err);
    assert!(retried.err.contains("1 step keeps its result"), "{}", retried.err);
}

#[test]
fn secrets_of_kubernetes_are_masked_and_braces_in_values_stay() {
    let project = project(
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
        &project.read("argo.yaml").replace("image: x", &format!("image: x, {secret}")),
    );
    export(&project);
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [("s/k".to_owned(), "canary-12345".to_owned())].into();
    assert_eq!(controller.run(), Phase::Succeeded);
    assert_eq!(project.dagmar(&["fetch", "-c", "argo.yaml"]).out, "r\n");
    let told = "dagmar: `x` holds a secret; later steps get *** in its place\n";
    let greeting = "Hello {{workflow.name}} with ***\n";
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, [greeting, told].concat());
    assert_eq!(project.record("r").expect("it is there")["parameters"]["x"], "***");
}

#[test]
fn a_fetched_run_is_retried_on_a_machine_without_its_project() {
    let project = project(
        "
steps:
  a: {command: 'echo value=1 >> $DAGMAR_OUTPUT'}
  b: {needs: [a], command: sh work/check.sh}
",
    );
    std::fs::create_dir(project.path("work")).expect("the room can be written");
    project.write("work/check.sh", "echo \"$value on $PLACE\"\ntest \"$PLACE\" = laptop\n");
    export(&project);
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);
    let (laptop, store) =
        (TestProject::new(), format!("file://{}", project.path(".store").display()));
    assert_eq!(laptop.dagmar(&["fetch", &store]).out, "r\n");
    drop(project);
    let mut retry = laptop.command(&["retry", "r"]);
    let retried = retry.env("PLACE", "laptop").output().expect("the program starts");
    let said = String::from_utf8_lossy(&retried.stderr);
    assert!(retried.status.success(), "{said}");
    assert!(said.contains("its project is not here: steps get the files that r had"), "{said}");
    assert_eq!(laptop.dagmar(&["logs", "r/b:2"]).out, "1 on laptop\n");
}

#[test]
fn argo_itself_accepts_the_workflows() {
    let Some(program) = std::env::var_os("DAGMAR_ARGO_VALIDATE") else {
        skip(
            "the rules of Argo: no DAGMAR_ARGO_VALIDATE; it names a program that \
             `go build` makes in tests/it/export/argo/validate",
        );
        return;
    };
    let night = "
schedule: {cron: '0 6 * * *', time_zone: Europe/Oslo}
time_limit: 2h
parameters: {prompt: 'Hello {{name}}, {{=2+2}}'}
steps:
  none: {type: conditional, parameter: prompt, branches: {a: {steps: {x: {type: stub}}}}}
  a: {command: x, mutex: db, secrets: [TOKEN], on_failure: h}
  h: {command: x}
  b: {command: x, needs: [a], resources: {cpus: 2, memory: 1G, gpus: 1}}
  clean: {command: x, when: always()}
";
    for pipeline in [COMPOSITES, night] {
        let project = project(pipeline);
        let options = "
  namespace: team
  parallelism: 5
  secrets_from_k8s: [{environment_variable: TOKEN, secret_name: tokens, secret_key: token}]
  persistent_volumes: [{name: data, mount_path: /data}]
  resources: {requests: {memory: 1Gi}}
  tolerations: [{key: spot, operator: Exists}]
";
        let store = project.path(".store").display().to_string();
        let executor = format!("executor:\n  type: argo\n  image: x\n  store: 'file://{store}'");
        project.write("argo.yaml", &(executor + options));
        export(&project);
        let mut command = std::process::Command::new(&program);
        let checked = command.arg(project.path("workflow.yaml")).output().expect("it starts");
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
    }
}

#[test]
fn parameters_and_names_arrive_as_they_were_written() {
    let pipeline = r#"
parameters: {my-p: 1, quoted: '"a"', typed: {type: text, default: '"b"'}, digits: '7'}
steps:
  cost $$: {command: 'true'}
  it's: {type: parallel, branches: {"{{a}}'": {steps: {'load {} \': {command: 'true'}}}}}
"#;
    assert_eq!(check_same(pipeline, &[("my-p", "2")]), Phase::Succeeded);
}

#[test]
fn a_pod_that_is_stopped_leaves_its_output_and_closing_steps_get_their_secrets() {
    // Argo signals the first process of a pod, or all of them.
    ["", "$PPID 0"].into_iter().for_each(check_stop);
}

fn check_stop(others: &str) {
    let pipeline = "
steps:
  a:
    idempotent: false
    command: echo began; kill $(cut -d' ' -f4 /proc/$PPID/stat) OTHERS; sleep 60
  tell: {command: 'echo ${#KEY}', secrets: [KEY], container: mail, when: always()}
";
    let project = project(&pipeline.replace("OTHERS", others));
    let secret = "secrets_from_k8s: [{environment_variable: KEY, secret_name: s, secret_key: k}]";
    project.write(
        "argo.yaml",
        &project.read("argo.yaml").replace("image", &format!("{secret}, image")),
    );
    export(&project);
    assert!(project.read("workflow.yaml").contains("image: mail"));
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [("s/k".to_owned(), "canary".to_owned())].into();
    assert_eq!(controller.run(), Phase::Failed);
    project.dagmar(&["fetch", "-c", "argo.yaml"]);
    let output = ["r/a", "r/tell"].map(|step| project.dagmar(&["logs", step]).out);
    assert_eq!(output, ["began\n", "6\n"], "{:#?}", controller.pods);
    assert_eq!(project.record("r").expect("it is there")["status"], "CANCELLED");
}

#[test]
fn an_iteration_whose_pod_is_lost_is_not_repeated() {
    let project = project(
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
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Failed);
    assert_eq!(controller.pods.iter().filter(|(step, _)| step == "rounds.0.a").count(), 1);
}

#[test]
fn a_state_machine_ends_its_run_at_the_time_limit() {
    let pipeline = "
time_limit: 2s
steps:
  a: {command: sleep 100}
  b: {needs: [a], type: loop, max_iterations: 2, branch: {steps: {c: {command: 'true'}}}}
  tell: {command: 'true', when: failure()}
";
    let Some((project, last, pods)) = run_on_aws(pipeline, &[]) else { return };
    let (there, here) =
        (log_of_pod(&project, last, &pods), project.record("here").expect("it ran"));
    // On a busy machine, the time is over before the first attempt.
    for field in ["/status", "/reason", "/dag_hash", "/steps/b/status", "/steps/tell/status"] {
        let expected = here.pointer(field).expect("run logs have the field");
        assert_eq!(there.pointer(field), Some(expected), "{field}: {pods}");
    }
}

#[test]
fn a_secret_of_one_step_is_masked_in_the_others_which_share_its_trace() {
    let project = project(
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
        format!("{{environment_variable: {name}, secret_name: s, secret_key: {}}}", &name[..1])
    });
    let options = format!("secrets_from_k8s: [{}], image", secrets.join(", "));
    project.write("argo.yaml", &project.read("argo.yaml").replace("image", &options));
    export(&project);
    let mut controller = Controller::submit(&project, "workflow.yaml", "r", &[]);
    controller.secrets = [("s/K".into(), "canary-12345".into()), ("s/O".into(), "".into())].into();
    assert_eq!(controller.run(), Phase::Failed);
    project.dagmar(&["fetch", "-c", "argo.yaml"]);
    let [trace, other] = ["r/a", "r/b"].map(|step| project.dagmar(&["logs", step]).out);
    assert!(trace.starts_with("00-"), "{trace}");
    assert_eq!(other, format!("*** unset {trace}"));
    assert_eq!(project.read("pod-1/message.txt"), "b failed: exit 3");
}
