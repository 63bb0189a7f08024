//! State machines for AWS Step Functions, whose containers run as processes.
//!
//! `tests/system/step_functions.rs` runs maps, loops and failures with the interpreter of moto.

use std::fs;

use serde_json::{Value as Json, json};

use crate::support::assertions::assert_success;
use crate::support::export::{VALUES_AND_FILES, compare_run_logs, run_locally};
use crate::support::project::{RunningCommand, TestProject};

/// An execution of a machine in which no state fails or makes a choice.
struct Execution<'a> {
    project: &'a TestProject,
    input: Json,
    containers: usize,
}

impl Execution<'_> {
    fn run_machine(&mut self, machine: &Json) {
        let mut next = machine["StartAt"].as_str();
        while let Some(name) = next {
            let state = &machine["States"][name];
            match state["Type"].as_str() {
                Some("Task") => {
                    self.run_container(&state["Parameters"]["Overrides"]["ContainerOverrides"][0]);
                }
                Some("Parallel") => {
                    // The last branch goes first, since AWS promises no order.
                    for branch in state["Branches"].as_array().unwrap().iter().rev() {
                        self.run_machine(branch);
                    }
                }
                Some("Pass" | "Succeed") => {}
                other => panic!("the state {name} has the type {other:?}"),
            }
            next = state["Next"].as_str();
        }
    }

    fn run_container(&mut self, container: &Json) {
        let directory = self.project.path(&format!("pod-{}", self.containers));
        self.containers += 1;
        fs::create_dir(&directory).unwrap();

        let mut command = self.project.command(&[]);
        command.current_dir(directory).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap());
        for variable in container["Environment"].as_array().unwrap() {
            let value = self.evaluate(variable["Value.$"].as_str().unwrap());
            command.env(variable["Name"].as_str().unwrap(), value);
        }

        let array = container["Command.$"].as_str().unwrap();
        let elements = array.strip_prefix("States.Array(").unwrap();
        for element in elements.trim_end_matches(')').split(", ") {
            command.arg(self.evaluate(element));
        }
        assert_success(RunningCommand::start(command).wait());
    }

    fn evaluate(&self, expression: &str) -> String {
        match expression {
            "$$.Execution.Name" => "there".to_owned(),
            "$$.Execution.StartTime" => "2026-01-01T00:00:00.000Z".to_owned(),
            "States.JsonToString($$.Execution.Input)" => self.input.to_string(),
            literal if literal.starts_with('\'') => literal.trim_matches('\'').to_owned(),
            other => panic!("unknown expression {other}"),
        }
    }
}

#[test]
fn a_state_machine_gives_the_run_log_of_a_local_run() {
    let project = TestProject::with(VALUES_AND_FILES);
    assert_success(run_locally(&project, &[("day", "friday")]));

    let store = project.path(".store");
    fs::create_dir(&store).unwrap();
    let executor = json!({
        "type": "step-functions",
        "cluster": "c",
        "task_definition": "t",
        "store": format!("file://{}", store.display()),
    });
    project.write("aws.yaml", &format!("executor: {executor}"));
    let compile = "compile --to step-functions -c aws.yaml -o machine.json";
    assert_success(project.dagmar(&Vec::from_iter(compile.split(' '))));

    let mut execution = Execution {
        project: &project,
        input: json!({"day": "friday"}),
        containers: 0,
    };
    let machine = project.read("machine.json");
    execution.run_machine(&serde_json::from_str(&machine).unwrap());

    assert_success(project.dagmar(&["import", "-c", "aws.yaml"]));
    compare_run_logs(&project, &machine);
}
