//! The rounds of steps in state machines.

use std::collections::BTreeMap;

use dagmar_common::ids::Digest;
use dagmar_compiler::{Configuration, Diagnostics, PipelineElement, compile, read_configuration};
use serde_json::Value as Json;

use crate::{ExportRequest, Unsupported, exporter};

/// The definition of the machine for a pipeline.
fn machine(steps: &str) -> Result<String, Vec<Unsupported>> {
    machine_with(steps, "", "s3://runs/x")
}

fn read(options: &str) -> (Configuration, Diagnostics) {
    let text =
        format!("executor: {{type: step-functions, cluster: c, task_definition: t, {options}}}");
    read_configuration(&[("aws.yaml".to_owned(), text)], &BTreeMap::new())
}

fn machine_with(steps: &str, options: &str, store: &str) -> Result<String, Vec<Unsupported>> {
    let (configuration, diagnostics) = read(options);
    assert!(!diagnostics.has_errors(), "{}", diagnostics.render(false));
    let graph = compile("p.yaml", steps).graph.expect("the pipeline is right");
    let engine = configuration.elsewhere().expect("it is selected");
    let plan = Digest([7; 32]);
    exporter(engine).export(ExportRequest { graph: &graph, schedule: None, name: "p", store, plan })
}

#[test]
fn all_unsupported_steps_are_reported_at_once() {
    let steps = "
steps:
  a: {command: x, mutex: db}
  b: {type: map, iterate_on: xs, iterate_as: x, branch: {steps: {c: {container: y, command: x}}}}
  d: {type: approval}
  e: {type: section, from: written}
  f: {command: x}
";
    let unsupported = machine(steps).expect_err("it cannot be said");
    let mut names: Vec<&str> = unsupported.iter().map(|one| one.subject.name()).collect();
    names.sort_unstable();
    assert_eq!(names, ["a", "c", "d", "e"]);
}

#[test]
fn steps_run_in_rounds_and_closing_steps_at_the_end() {
    let steps = "
steps:
  a: {command: x}
  b: {type: stub, needs: [a]}
  c: {command: x, needs: [b]}
  d: {command: x}
  e: {command: x, needs: [c, d]}
  clean: {command: x, when: always()}
";
    let text = machine(steps).expect("it can be said");
    let machine: Json = serde_json::from_str(&text).expect("it is JSON");
    let rounds = &machine["States"]["steps"]["Branches"][0]["States"];
    let names: Vec<&String> = rounds.as_object().expect("they have names").keys().collect();
    assert_eq!(names, ["round of a, d", "round of c", "round of e"]);
}

#[test]
fn a_lost_container_is_started_again_unless_its_step_must_not_run_twice() {
    let text = machine("steps: {a: {command: x}, b: {command: x, idempotent: false}}");
    let machine: Json = serde_json::from_str(&text.expect("it can be said")).expect("it is JSON");
    let round = &machine["States"]["steps"]["Branches"][0]["States"]["round of a, b"]["Branches"];
    let states = [&round[0]["States"]["a"], &round[1]["States"]["b"], &machine["States"]["end"]];
    let repeats =
        |it: &Json| (it["Retry"][0]["MaxAttempts"].as_u64(), it.to_string().contains("--repeated"));
    assert_eq!(states.map(repeats), [(Some(4), true), (None, false), (None, false)]);
}

#[test]
fn a_parameter_that_cannot_be_an_input_is_rejected_with_its_location() {
    let text = "steps: {a: {command: x}}\nparameters: {my-p: 1, größe: 3}";
    let unsupported = machine(text).expect_err("its value would be lost");
    let describe =
        |one: &Unsupported| Some((one.subject.clone(), one.subject.place("p.yaml", text)?.line));
    let expected = Some((PipelineElement::Parameter("größe".to_owned()), 2));
    assert_eq!(unsupported.iter().map(describe).collect::<Vec<_>>(), [expected]);
}

#[test]
fn settings_that_cannot_work_are_refused() {
    for wrong in ["subnets: subnet-1", "security_groups: [[a]]", "assign_public_ip: on-demand"] {
        assert!(read(wrong).1.has_errors(), "{wrong}");
    }
    let one = "steps: {a: {command: x}}";
    for (given, word) in [("true", "ENABLED"), ("false", "DISABLED"), ("ENABLED", "ENABLED")] {
        let options = format!("subnets: [s], assign_public_ip: {given}");
        let text = machine_with(one, &options, "file:///shared").expect("it reads no frames");
        assert!(text.contains(&format!("\"AssignPublicIp\": \"{word}\"")), "{text}");
    }
    let map =
        format!("steps: {{m: {{type: map, iterate_on: xs, iterate_as: x, branch: {{{one}}}}}}}");
    let unsupported = machine_with(&map, "", "file:///shared").expect_err("it has no bucket");
    assert_eq!(unsupported[0].subject.name(), "m");
}
