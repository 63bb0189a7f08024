//! `with` on tasks and `${name}` placeholders, locally and on a cluster.

use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

type Dagmar<'a> = &'a dyn Fn(&[&str]) -> CommandOutput;

fn locally_and_on_a_cluster(pipeline: &str, check: impl Fn(Dagmar<'_>)) {
    let project = TestProject::with(pipeline);
    check(&|arguments| project.dagmar(arguments));
    let cluster = Cluster::with(pipeline);
    check(&|arguments| cluster.dagmar(arguments));
}

const WITH: &str = r#"
parameters: {cities: [Oslo, Lima], unused: 1}
steps:
  count: {command: rows=7, returns: [rows]}
  nothing:
    needs: [count]
    when: params.rows == 7
    with: {}
    command: cat "$DAGMAR_PARAMETERS"
  each:
    needs: [count]
    type: map
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        show:
          with: {town: $city, n: $rows, rate: 0.1}
          command: echo "${city-}${cities-}${rows-}${DAGMAR_LISTS-}$(cat "$DAGMAR_PARAMETERS")"
"#;
const LIMA: &str = "{\"n\": 7, \"rate\": 0.1, \"town\": \"Lima\"}\n";

#[test]
fn a_task_sees_exactly_the_values_in_with() {
    locally_and_on_a_cluster(WITH, |dagmar| {
        assert_success(dagmar(&["run", "--run-id", "r"]));
        assert_eq!(dagmar(&["logs", "r/nothing"]).out, "{}\n");
        assert_eq!(dagmar(&["logs", "r/each[1].show"]).out, LIMA);

        let log: serde_json::Value =
            serde_json::from_str(&dagmar(&["show", "r", "-o", "json"]).out).unwrap();
        let step = &log["steps"]["each"]["branches"]["each.1"]["steps"]["each.1.show"];
        assert_eq!(
            step["attempts"][0]["parameters"],
            json!({"n": 7, "rate": 0.1, "town": "Lima"})
        );

        assert_success(dagmar(&[
            "run",
            "--step",
            "each[1].show",
            "--from",
            "r",
            "--run-id",
            "s",
        ]));
        assert_eq!(dagmar(&["logs", "s/show"]).out, LIMA);
    });
}

#[test]
fn one_function_is_called_with_different_inputs() {
    let pipeline = "
parameters: {small: 2, large: 30}
steps:
  a: {command_type: python-lambda, command: 'lambda n: n * 2', with: {n: $small}, returns: [a]}
  b: {command_type: python-lambda, command: 'lambda n: n * 2', with: {n: $large}, returns: [b]}
  both: {needs: [a, b], command: echo $a $b}
";
    locally_and_on_a_cluster(pipeline, |dagmar| {
        assert_success(dagmar(&["run", "--run-id", "r"]));
        assert_eq!(dagmar(&["logs", "r/both"]).out, "4 60\n");
    });
}

#[test]
fn only_the_values_in_with_invalidate_a_result() {
    let project = TestProject::with(
        "
parameters: {used: 1, unused: 1}
steps:
  a: {with: {n: $used}, command: echo $n}
",
    );
    let run = |id: &str, more: &[&str]| {
        assert_success(project.dagmar(&[&["run", "--run-id", id], more].concat()));
        project.run_log(id).unwrap()["steps"]["a"]["attempts"]
            .as_array()
            .unwrap()
            .len()
    };

    assert_eq!(run("r", &[]), 1);
    assert_eq!(run("same", &["--use-cached", "r", "-p", "unused=2"]), 0);
    assert_eq!(run("other", &["--use-cached", "r", "-p", "used=2"]), 1);
}

const PLACEHOLDERS: &str = r#"
parameters:
  items: [{id: "a*"}, {id: ab}]
  pick: "a*"
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        write:
          with: {}
          env: {DIR: "out/${item.id}", TEXT: "$${item} ${item.id}"}
          command: mkdir -p "$DIR" && echo "$TEXT" > "$DIR/text"
          catalog: {put: ["out/${item.id}"]}
  read:
    needs: [each]
    catalog: {get: ["out/${pick}"]}
    command: cat out/*/text
"#;

#[test]
fn substituted_values_are_literal() {
    locally_and_on_a_cluster(PLACEHOLDERS, |dagmar| {
        assert_success(dagmar(&["run", "--run-id", "r", "--isolated"]));
        assert_eq!(dagmar(&["logs", "r/read"]).out, "${item} a*\n");
        let escaping = dagmar(&["run", "--isolated", "-p", "pick=../../x"]);
        assert_exit(escaping, 1, &["cannot substitute `out/${pick}`"]);
    });
}

#[test]
fn an_approval_shows_the_values_in_its_message() {
    let project = TestProject::with(
        "
steps:
  score: {command: accuracy=0.9, returns: [accuracy]}
  sure: {type: approval, needs: [score], message: 'Deploy at ${accuracy}?'}
",
    );
    let run = project.start(&["run", "--run-id", "r"]);
    wait_until("the run asks", || {
        project
            .dagmar(&["why", "r"])
            .out
            .contains("Deploy at 0.9?")
            .then_some(())
    });
    assert_success(project.dagmar(&["approve", "r"]));
    assert_success(run.wait());
}

#[test]
fn a_file_in_env_becomes_its_path() {
    let pipeline = r#"
steps:
  make: {command: 'echo text > a.txt; data=a.txt', returns: [{name: data, type: file}]}
  given: {needs: [make], env: {INPUT: "${data}"}, command: cat "$INPUT"}
  python:
    needs: [make]
    env: {INPUT: "${data}"}
    command_type: python-lambda
    command: "lambda data: open(__import__('os').environ['INPUT']).read() + data.read_text()"
    returns: [both]
  show: {needs: [python], command: echo $both}
"#;
    locally_and_on_a_cluster(pipeline, |dagmar| {
        assert_success(dagmar(&["run", "--run-id", "r"]));
        assert_eq!(dagmar(&["logs", "r/given"]).out, "text\n");
        assert_eq!(dagmar(&["logs", "r/show"]).out, "text text\n");
    });
}
