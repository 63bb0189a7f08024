//! Values of Python steps: exact between functions, and as views everywhere else.

use dagmar_run_log::Submission;
use dagmar_types::error::Code;
use dagmar_types::ids::RunId;
use dagmar_types::value::Value;
use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::TestProject;
use crate::support::service::on_each_backend;

const STEPS: &str = r#"
import datetime, enum, os
import dagmar

class Score(float): pass
class Mode(enum.Enum): FAST = "fast"
class Answer(enum.Enum): YES = True
class Model:
    def __init__(self, name): self.name = name

def make():
    return {0: "cat"}, "model.bin", Score(0.95), Mode.FAST, (1, 2), [Model("a"), Model("b")]

def use(labels, model: Model, day: datetime.date, count: str):
    print(labels, repr(model), repr(day), repr(count))

def name(item): return item.name
def stop(): return Answer.YES
def read(inputs): print([path.read_text() for path in inputs["files"]], inputs["blob"])
def pick(data): return data / "b.txt"
def show(file): print(type(file).__name__, file.name, file.read_text())
def threads(): print(os.environ["OMP_NUM_THREADS"], os.environ["MKL_NUM_THREADS"])
"#;

fn logs(project: &TestProject, step: &str) -> String {
    project.dagmar(&["logs", &format!("r/{step}")]).out
}

#[test]
fn functions_get_values_and_everything_else_gets_views() {
    let pipeline = r#"
parameters: {day: "2024-01-02"}
steps:
  make:
    command_type: python
    command: steps.make
    returns: [labels, model, score, mode, pair, models]
  count: {needs: [make], command: count=3, returns: [count]}
  use: {needs: [count], command_type: python, command: steps.use}
  shell:
    needs: [make]
    when: params.score > 0.9
    env: {FIRST: "${pair.0}"}
    command: |
      echo "$score $mode $pair $FIRST"
      python3 -c "import dagmar; print(dagmar.get_parameter('labels'))"
  choose:
    needs: [make]
    type: conditional
    parameter: mode
    branches: {fast: {steps: {say: {command: echo chosen}}}}
  each:
    needs: [make]
    type: map
    iterate_on: models
    iterate_as: item
    branch: {steps: {name: {command_type: python, command: steps.name, returns: [names]}}}
  repeat:
    type: loop
    max_iterations: 3
    break_on: done
    index_as: i
    branch:
      steps:
        stop: {command_type: python, command: steps.stop, returns: [done], next: count}
        count: {command: last=$i, returns: [last]}
  after: {needs: [each, repeat], command: echo "$names $last"}
"#;
    on_each_backend(pipeline, |target| {
        target.project.write("steps.py", STEPS);
        assert_success(target.dagmar(&["run", "--run-id", "r"]));
        let logs = |step: &str| target.dagmar(&["logs", &format!("r/{step}")]).out;
        assert_eq!(
            logs("use"),
            "{0: 'cat'} 'model.bin' datetime.date(2024, 1, 2) '3'\n"
        );
        assert_eq!(logs("shell"), "0.95 fast [1, 2] 1\n{0: 'cat'}\n");
        assert_eq!(logs("after"), "[\"a\", \"b\"] 0\n");
    });
}

#[test]
fn markers_in_a_parameter_are_uploaded_only_for_their_author() {
    let pipeline = "steps: {read: {command_type: python, command: steps.read}}";
    on_each_backend(pipeline, |target| {
        target.project.write("steps.py", STEPS);
        target.project.write("a.txt", "one");
        // An object file with the pickle of 7, which has one part of four bytes.
        let object = [&b"K\x07.\0"[..], &0_u64.to_le_bytes(), &4_u64.to_le_bytes()].concat();
        let object = [&object[..], &1_u64.to_le_bytes()].concat();
        std::fs::write(target.project.path("blob"), object).unwrap();
        let file = json!({ "dagmar_path": "a.txt", "kind": "file" });
        let inputs = json!({ "files": [file], "blob": { "dagmar_pickle": "blob", "type": "int" } });
        assert_success(target.dagmar(&["run", "--run-id", "r", "-p", &format!("inputs={inputs}")]));

        target.project.write("a.txt", "two");
        assert_success(target.dagmar(&["run", "--run-id", "again", "--from", "r"]));
        for run in ["r", "again"] {
            assert_eq!(
                target.dagmar(&["logs", &format!("{run}/read")]).out,
                "['one'] 7\n"
            );
        }

        let run_log = target.service.run_log(&RunId::new("r")).unwrap();
        let graph = dagmar_types::graph::encode(&run_log.decode_graph().unwrap());
        let request = dagmar_api::new_request_id().unwrap();
        let mut submission = Submission::from_record(run_log.record, graph.into(), request);
        submission.run = RunId::new("forged");
        submission.parameters = vec![("inputs".into(), Value::from_json(&inputs))];
        assert_eq!(
            target
                .service
                .submit(submission.into())
                .err()
                .map(|error| error.code),
            Some(Code::Usage)
        );
    });
}

/// An earlier run passes on its parameters in the same way.
#[test]
fn a_marker_from_the_environment_is_refused() {
    let project = TestProject::with("steps: {a: {command: 'true'}}");
    project.write("secret", "x");
    let mut command = project.command(&["run"]);
    command.env(
        "DAGMAR_PRM_x",
        r#"[{"dagmar_path": "secret", "kind": "file"}]"#,
    );
    let output = command.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("names a local file to upload"));
    assert!(!output.status.success());
}

#[test]
fn a_file_in_an_input_directory_passes_on() {
    let pipeline = "
parameters: {data: {type: dir, default: raw}}
steps:
  pick: {command_type: python, command: steps.pick, returns: [file]}
  show: {needs: [pick], command_type: python, command: steps.show}
";
    on_each_backend(pipeline, |target| {
        target.project.write("steps.py", STEPS);
        std::fs::create_dir(target.project.path("raw")).unwrap();
        target.project.write("raw/a.txt", "one");
        target.project.write("raw/b.txt", "two");
        assert_success(target.dagmar(&["run", "--run-id", "r"]));
        assert_eq!(target.dagmar(&["logs", "r/show"]).out, "File b.txt two\n");
    });
}

#[test]
fn items_that_return_the_same_file_at_once_fail() {
    let project = TestProject::with(
        "
steps:
  each:
    type: map
    matrix: {i: [0, 1]}
    branch:
      steps:
        write:
          command_type: python
          command: steps.write
          resources: {cpus: 0.1}
          returns: [out]
",
    );
    let write = "
import os, time, dagmar
def wait_for_both(stage, i):
    open(f'{stage}{i}', 'w').close()
    while not os.path.exists(f'{stage}{1 - i}'): time.sleep(0.01)
def write(i):
    wait_for_both('started', i)
    # Until the clock of files has passed the start of both attempts.
    now = time.time_ns()
    while not os.path.exists('out') or os.stat('out').st_ctime_ns <= now:
        with open('out', 'w') as file: file.write(str(i))
    return dagmar.File('out')
";
    project.write("steps.py", write);
    assert_exit(project.dagmar(&["run", "--run-id", "r"]), 1, &[]);

    let log = project.run_log("r").expect("the run exists").to_string();
    assert!(log.contains("at the same time"), "{log}");
}

#[test]
fn thread_counts_follow_cpus_unless_they_are_set() {
    let project = TestProject::with(&format!(
        r#"
x-show: &show echo $OMP_NUM_THREADS $MKL_NUM_THREADS $RAYON_NUM_THREADS
steps:
  one: {{command: *show}}
  two: {{command: *show, resources: {{cpus: 1.5}}}}
  own: {{command: *show, env: {{MKL_NUM_THREADS: "7"}}, resources: {{cpus: 2}}}}
  openmp: {{command: *show, env: {{OMP_NUM_THREADS: "5"}}}}
  cold: {{command_type: python, command: steps.threads}}
  other: {{needs: [cold], command_type: python, command: steps.threads, resources: {{cpus: 2}}}}
  nested:
    env: {{MKL_NUM_THREADS: "1"}}
    command: cd inner && {} run --run-id i --jobs 2 && {0} logs i/a > ../seen
"#,
        env!("CARGO_BIN_EXE_test-dagmar")
    ));
    project.write("steps.py", STEPS);
    std::fs::create_dir(project.path("inner")).unwrap();
    let inner =
        "steps: {a: {command: echo $OMP_NUM_THREADS $MKL_NUM_THREADS, resources: {cpus: 2}}}";
    project.write("inner/pipeline.yaml", inner);
    let mut command = project.command(&["run", "--run-id", "r", "--jobs", "2"]);
    for name in ["OMP_NUM_THREADS", "MKL_NUM_THREADS", "RAYON_NUM_THREADS"] {
        command.env_remove(name);
    }

    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let seen = ["one", "two", "own", "openmp", "cold", "other"].map(|step| logs(&project, step));
    assert_eq!(
        seen,
        ["1 1 1\n", "2 2 2\n", "2 7 2\n", "5 5 5\n", "1 1\n", "2 2\n"]
    );
    assert_eq!(project.read("seen"), "2 1\n");
}
