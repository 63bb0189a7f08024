//! The rounds of steps in state machines.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use serde_json::Value as Json;

use crate::export::{ExportRequest, testing};
use crate::places::Unsupported;
use crate::{Configuration, Diagnostics, PipelineElement, compile, read_configuration};

/// The definition of the machine for a pipeline.
fn machine(steps: &str) -> Result<String, Vec<Unsupported>> {
    machine_with(steps, "", "s3://runs/x")
}

fn read(options: &str) -> (Configuration, Diagnostics) {
    let text =
        format!("executor: {{type: step-functions, cluster: c, task_definition: t, {options}}}");
    read_configuration(&[("aws.yaml".to_owned(), text)], &SortedMap::new())
}

fn machine_with(steps: &str, options: &str, store: &str) -> Result<String, Vec<Unsupported>> {
    let (configuration, diagnostics) = read(&format!("store: '{store}', {options}"));
    assert!(!diagnostics.has_errors(), "{}", diagnostics.render(false));
    let graph = compile("p.yaml", steps).graph.expect("a valid pipeline");
    let plan = Digest([7; 32]);
    testing::export(
        &configuration,
        ExportRequest {
            graph: &graph,
            name: "p",
            store,
            plan,
        },
    )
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
    let unsupported = machine(steps).expect_err("unsupported steps");
    let mut names: Vec<&str> = unsupported.iter().map(|item| item.element.name()).collect();
    names.sort_unstable();
    assert_eq!(names, ["a", "c", "d", "e"]);
}

#[test]
fn steps_run_in_rounds_and_finalizers_last() {
    let steps = "
steps:
  a: {command: x}
  b: {type: stub, needs: [a]}
  c: {command: x, needs: [b]}
  d: {command: x}
  e: {command: x, needs: [c, d]}
  clean: {command: x, when: always()}
";
    let text = machine(steps).expect("Step Functions supports the pipeline");
    let machine: Json = serde_json::from_str(&text).expect("valid JSON");
    let rounds = &machine["States"]["steps"]["Branches"][0]["States"];
    let names: Vec<&String> = rounds
        .as_object()
        .expect("a map of states")
        .keys()
        .collect();
    assert_eq!(names, ["round of a, d", "round of c", "round of e"]);
}

#[test]
fn a_loop_asks_for_the_next_iteration_after_each_one() {
    let steps = "steps: {l: {type: loop, max_iterations: 3, branch: {steps: {a: {command: x}}}}}";
    let text = machine(steps).expect("Step Functions supports the pipeline");
    let machine: Json = serde_json::from_str(&text).expect("valid JSON");
    let round = &machine["States"]["steps"]["Branches"][0]["States"]["round of l"];
    let states = &round["Branches"][0]["States"]["l"]["Branches"][0]["States"];

    let first_query = states["l: path"]["Next"].as_str().expect("a state");
    assert_eq!(states["l: frame"]["Next"], first_query, "{states:#}");
}

#[test]
fn a_lost_container_is_restarted_only_if_its_step_is_idempotent() {
    let text = machine("steps: {a: {command: x}, b: {command: x, idempotent: false}}");
    let machine: Json = serde_json::from_str(&text.expect("Step Functions supports the pipeline"))
        .expect("valid JSON");
    let round = &machine["States"]["steps"]["Branches"][0]["States"]["round of a, b"]["Branches"];
    let states = [
        &round[0]["States"]["a"],
        &round[1]["States"]["b"],
        &machine["States"]["end"],
    ];
    let repeats = |state: &Json| {
        (
            state["Retry"][0]["MaxAttempts"].as_u64(),
            state.to_string().contains("--repeated"),
        )
    };

    assert_eq!(
        states.map(repeats),
        [(Some(4), true), (None, false), (None, false)]
    );
}

#[test]
fn a_parameter_that_cannot_be_an_input_is_rejected_with_its_location() {
    let text = "steps: {a: {command: x}}\nparameters: {my-p: 1, größe: 3}";
    let unsupported = machine(text).expect_err("an unsupported name");
    let describe = |item: &Unsupported| {
        Some((
            item.element.clone(),
            item.element.location("p.yaml", text)?.line,
        ))
    };

    let expected = Some((PipelineElement::Parameter("größe".to_owned()), 2));
    assert_eq!(
        unsupported.iter().map(describe).collect::<Vec<_>>(),
        [expected]
    );
}

#[test]
fn invalid_settings_are_rejected() {
    for invalid in [
        "subnets: subnet-1",
        "security_groups: [[a]]",
        "assign_public_ip: on-demand",
    ] {
        assert!(read(invalid).1.has_errors(), "{invalid}");
    }

    let single_step = "steps: {a: {command: x}}";
    for (input, expected) in [
        ("true", "ENABLED"),
        ("false", "DISABLED"),
        ("ENABLED", "ENABLED"),
    ] {
        let options = format!("subnets: [s], assign_public_ip: {input}");
        let text =
            machine_with(single_step, &options, "file:///shared").expect("no S3 store is needed");
        assert!(
            text.contains(&format!("\"AssignPublicIp\": \"{expected}\"")),
            "{text}"
        );
    }

    let map = format!(
        "steps: {{m: {{type: map, iterate_on: xs, iterate_as: x, branch: {{{single_step}}}}}}}"
    );
    let unsupported =
        machine_with(&map, "", "file:///shared").expect_err("a map needs an S3 store");
    assert_eq!(unsupported[0].element.name(), "m");
}

#[test]
fn descriptions_become_comments_and_items_are_in_brackets() {
    let steps = "
parameters: {xs: [1]}
steps:
  each:
    type: map
    description: All items
    iterate_on: xs
    iterate_as: x
    branch: {steps: {fit: {command: x, description: Fits}}}
";
    let text = machine(steps).expect("Step Functions supports the pipeline");
    let text = serde_json::from_str::<Json>(&text)
        .expect("valid JSON")
        .to_string();
    for part in [
        r#""Comment":"All items""#,
        r#""Comment":"Fits""#,
        "States.Format('{}[{}]'",
    ] {
        assert!(text.contains(part), "no {part} in {text}");
    }
}

#[test]
fn matrices_batches_and_allowed_failures_are_exported() {
    let map = |keys: &str| {
        let branch = "branch: {steps: {a: {command: x}}}";
        machine(&format!(
            "steps: {{m: {{type: map, matrix: {{a: [1, 2]}}, {keys}, {branch}}}}}"
        ))
    };
    // The containers compute the items, and decide how the map ends.
    let plain = map("iterate_as: x").expect("Step Functions supports the pipeline");
    for keys in ["batch: 2, iterate_as: x", "allow_failures: 1"] {
        assert_eq!(map(keys).as_ref(), Ok(&plain), "{keys}");
    }
}

#[test]
fn logical_time_and_run_limits_are_refused() {
    for (keys, name) in [
        (
            "partition: {day: {every: day, from: 2026-10-01}}",
            "partition",
        ),
        ("max_runs: 1", "max_runs"),
        (
            "on: {schedule: '@daily'}\nparameters: {scheduled_time: {type: text}}",
            "scheduled_time",
        ),
    ] {
        let refused = machine(&format!("{keys}\nsteps: {{a: {{command: x}}}}")).expect_err(keys);
        assert_eq!(
            Vec::from_iter(refused.iter().map(|refusal| refusal.element.name())),
            [name]
        );
    }
}

#[test]
fn a_duration_becomes_a_wait_state() {
    let text = machine("steps: {a: {type: wait, for: 1500ms}, b: {command: x, needs: [a]}}");
    let machine: Json = serde_json::from_str(&text.expect("a supported pipeline")).expect("JSON");
    let round = &machine["States"]["steps"]["Branches"][0]["States"]["round of a"];
    let expected = serde_json::json!({ "Type": "Wait", "Seconds": 2, "Next": "a has ended" });
    assert_eq!(round["Branches"][0]["States"]["a"], expected);
}
