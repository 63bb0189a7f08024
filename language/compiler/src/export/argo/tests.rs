//! The order of steps in workflows, as text.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Digest;
use serde_json::{Value as Json, json};

use crate::export::{ExportRequest, testing};
use crate::places::Unsupported;
use crate::read_configuration;
use crate::tests::compile_file;

/// Compiles the steps of a pipeline, and returns its workflow.
fn exported(steps: &str, options: &str) -> Json {
    serde_saphyr::from_str(&export_text(steps, options).expect("Argo supports the pipeline"))
        .expect("valid YAML")
}

fn export_text(steps: &str, options: &str) -> Result<String, Vec<Unsupported>> {
    let text = format!("executor: {{type: argo, image: tools, store: s3://runs, {options}}}");
    let files = [("argo.yaml".to_owned(), text)];
    let (configuration, diagnostics) = read_configuration(&files, &SortedMap::new());
    assert!(!diagnostics.has_errors(), "{}", diagnostics.render(false));

    let configuration = Arc::new(configuration);
    let compiled = compile_file("p.yaml", steps, None, configuration.clone());
    let graph = compiled.graph.expect("a valid pipeline");
    let encoded = dagmar_types::graph::encode(&graph);
    assert!(
        dagmar_types::graph::decode(&encoded).is_ok(),
        "the graph must decode in the pods"
    );

    let graph = &graph;
    let plan = Digest([7; 32]);
    testing::export(
        &configuration,
        ExportRequest {
            graph,
            name: "p.yaml",
            store: "s3://runs",
            plan,
        },
    )
}

/// The tasks of the first section, with what they wait for.
fn dependencies(steps: &str) -> String {
    let workflow = exported(steps, "");
    let templates = workflow["spec"]["templates"]
        .as_array()
        .expect("a list of templates");
    let steps = templates
        .iter()
        .find(|template| template["name"] == "steps")
        .expect("a `steps` template");
    let tasks = steps["dag"]["tasks"].as_array().expect("a list of tasks");
    let describe = |task: &Json| {
        let depends = task["depends"].as_str().unwrap_or("-");
        format!("{}: {depends}", task["name"].as_str().unwrap_or_default())
    };
    tasks.iter().map(describe).collect::<Vec<_>>().join("\n")
}

#[test]
fn tasks_depend_on_the_results_that_let_them_run() {
    let text = "
start_at: a
steps:
  a: {command: x, next: b, on_failure: c d}
  b: {command: x, next: success}
  c d: {command: x, next: b}
  tell: {command: x, when: always()}
";
    let expected = "a: -\nb: a.Succeeded || c-d.Succeeded\nc-d: (a.Failed || a.Errored)";
    assert_eq!(dependencies(text), expected);
}

#[test]
fn any_result_is_accepted_where_argo_cannot_decide() {
    let text = "
steps:
  a: {command: x}
  b: {type: stub, needs: [a]}
  c: {command: x, needs: [a, b]}
  d: {command: x, when: 'steps.c.state != \"failed\"'}
";
    let any = |name: &str| {
        let states = ["Succeeded", "Failed", "Errored", "Skipped", "Omitted"];
        format!(
            "({})",
            states.map(|state| format!("{name}.{state}")).join(" || ")
        )
    };
    let expected = format!("a: -\nc: a.Succeeded && {}\nd: {}", any("a"), any("c"));
    assert_eq!(dependencies(text), expected);
}

/// Argo sees a failed item as a failed map, so it must not decide whether the next step runs.
#[test]
fn the_step_after_a_map_with_allowed_failures_starts_after_any_result() {
    let text = "
steps:
  m: {type: map, matrix: {a: [1, 2]}, allow_failures: all, branch: {steps: {a: {command: x}}}}
  best: {command: x, needs: [m]}
";
    let expected = "m: -\nbest: (m.Succeeded || m.Failed || m.Errored || m.Skipped || m.Omitted)";
    assert_eq!(dependencies(text), expected);
}

#[test]
fn a_step_selects_an_override() {
    let options = "node_selector: {disk: slow}, overrides: {big: {image: cuda, node_selector: \
                   {disk: fast}, resources: {limits: {memory: 1Gi}}}}";
    let steps = "steps: {a: {command: x, overrides: {argo: big}}, b: {command: x}}";
    let workflow = exported(steps, options);
    let templates = workflow["spec"]["templates"]
        .as_array()
        .expect("a list of templates");
    let of = |name: &str| {
        templates
            .iter()
            .find(|template| template["name"] == name)
            .expect("the name exists")
    };

    let own = of("step-0");
    let other = of("step-1");
    assert_eq!(
        (&own["container"]["image"], &own["nodeSelector"]["disk"]),
        (&"cuda".into(), &"fast".into())
    );
    assert_eq!(own["container"]["resources"]["limits"]["memory"], "1Gi");
    assert_eq!(
        (&other["container"]["image"], &other["nodeSelector"]),
        (&"tools".into(), &Json::Null)
    );
}

#[test]
fn a_partition_comes_from_the_scheduled_time_or_from_an_input() {
    let daily = "partition: {day: {every: day, from: 2026-10-01}}\nsteps: {a: {command: x}}";
    let inputs = &exported(daily, "")["spec"]["arguments"]["parameters"];
    assert_eq!(
        (&inputs[0]["name"], &inputs[1]),
        (&json!("day"), &Json::Null)
    );

    let workflow = exported(
        &format!("on: {{schedule: '@daily'}}\nmax_runs: 1\n{daily}"),
        "",
    );
    let spec = &workflow["spec"]["workflowSpec"];
    assert_eq!(spec["arguments"]["parameters"], json!([]));
    assert_eq!(
        spec["synchronization"]["mutexes"][0]["name"],
        "dagmar-runs-p"
    );
    assert!(
        spec.to_string()
            .contains(r#""--scheduled-time","{{workflow.scheduledTime}}""#)
    );
}

#[test]
fn the_key_of_a_partition_is_an_input_and_cannot_be_scheduled() {
    let keyed = "partition: {day: {every: day, from: 2026-10-01}, customer: [a, b]}
steps: {a: {command: x}}";
    let inputs = &exported(keyed, "")["spec"]["arguments"]["parameters"];
    assert_eq!(inputs[1]["name"], "customer");

    for setting in [
        "on: {schedule: '@daily'}",
        "on: {catch_up: 1d}",
        "refresh: 1d",
    ] {
        let refused = export_text(&format!("{keyed}\n{setting}"), "").expect_err(setting);
        assert_eq!(refused.len(), 1, "{setting}");
    }
}

#[test]
fn settings_that_need_a_coordinator_are_refused_with_their_lines() {
    let text = "steps: {a: {command: x}}
on:
  schedule: {cron: '@daily', catch_up: 1d}
  success: b
  objects: s3://in/
max_runs: 2
deadline: 1h
notify: [{on: failure, to: team}]";
    let refused = export_text(text, "").expect_err("Argo has none of these");
    let lines = refused
        .iter()
        .filter_map(|refusal| Some(refusal.element.location("p.yaml", text)?.line));
    assert_eq!(Vec::from_iter(lines), [3, 4, 5, 6, 7, 8]);
}

#[test]
fn options_are_written_where_argo_reads_them() {
    let options = "namespace: team, service_account_name: runner, node_selector: {disk: fast}, \
                   persistent_volumes: [{name: mine, mount_path: /d}]";
    let schedule = "on: {schedule: {cron: '0 6 * * *', time_zone: Europe/Oslo}}";
    let workflow = exported(
        &format!("{schedule}\nsteps: {{a: {{command: x}}}}"),
        options,
    );
    assert_eq!(workflow["kind"], "CronWorkflow");
    assert_eq!(workflow["metadata"]["namespace"], "team");

    let spec = &workflow["spec"];
    assert_eq!(
        (&spec["schedules"][0], &spec["timezone"]),
        (&"0 6 * * *".into(), &"Europe/Oslo".into())
    );

    let spec = &spec["workflowSpec"];
    assert_eq!(spec["serviceAccountName"], "runner");
    assert_eq!(spec["nodeSelector"]["disk"], "fast");
    assert_eq!(
        spec["volumes"][1]["persistentVolumeClaim"]["claimName"],
        "mine"
    );
}

fn template(workflow: &Json, name: &str) -> Json {
    let templates = workflow["spec"]["templates"]
        .as_array()
        .expect("a list of templates");
    templates
        .iter()
        .find(|template| template["name"] == name)
        .expect("the name exists")
        .clone()
}

#[test]
fn resources_are_merged_key_by_key_and_no_limit_is_below_its_request() {
    #[track_caller]
    fn check(step: &str, requests: Json, limits: Json) {
        let options = "resources: {requests: {cpu: 250m}, limits: {cpu: 2, memory: 2Gi}}, \
                       overrides: {big: {resources: {limits: {memory: 64Gi}}}, \
                       small: {resources: {limits: {cpu: 0.1}}}}";
        let workflow = exported(&format!("steps: {{a: {{command: x, {step}}}}}"), options);
        let found = &template(&workflow, "step-0")["container"]["resources"];
        assert_eq!(*found, json!({ "requests": requests, "limits": limits }));
    }
    check(
        "resources: {memory: 1GiB}",
        json!({ "cpu": "250m", "memory": "1073741824" }),
        json!({ "cpu": 2, "memory": "2Gi" }),
    );
    check(
        "resources: {gpus: 1, cpus: 8}, overrides: {argo: big}",
        json!({ "cpu": "8000m" }),
        json!({ "cpu": "8000m", "memory": "64Gi", "nvidia.com/gpu": "1" }),
    );
    check(
        "overrides: {argo: small}",
        json!({ "cpu": 0.1 }),
        json!({ "cpu": 0.1, "memory": "2Gi" }),
    );
}

#[test]
fn sunday_is_zero_for_argo() {
    for (weekdays, expected) in [
        ("7", "0"),
        ("5-7", "0,5,6"),
        ("2,3-7/2", "0,2,3,5"),
        ("1-5", "1-5"),
    ] {
        let steps = format!("on:\n  schedule: 7 6 * * {weekdays}\nsteps: {{a: {{command: x}}}}");
        assert_eq!(
            exported(&steps, "")["spec"]["schedules"][0],
            format!("7 6 * * {expected}")
        );
    }
}

#[test]
fn no_two_templates_or_tasks_have_the_same_name() {
    let both = "{type: parallel, branches: {x: {steps: {b: {command: x}}}}}";
    let pipelines = [
        format!("steps: {{a: {{command: x}}, step: {both}}}"),
        format!("steps: {{a: {both}, a 0: {both}}}"),
        "steps: {'1': {command: x}, step-0-1: {command: x}}".to_owned(),
    ];
    for steps in pipelines {
        let workflow = exported(&steps, "");
        for all in [
            &workflow["spec"]["templates"],
            &template(&workflow, "steps")["dag"]["tasks"],
        ] {
            let all = all.as_array().expect("a list");
            let names: SortedSet<_> = all
                .iter()
                .map(|template| template["name"].as_str())
                .collect();
            assert_eq!(names.len(), all.len(), "{steps}");
        }
    }
}

#[test]
fn options_have_the_types_that_argo_reads() {
    let cases = [
        ("parallelism: '4'", "`parallelism` must be an integer"),
        ("max_workflow_duration_in_seconds: 1h", "must be an integer"),
        ("tolerations: {key: a}", "`tolerations` must be a list"),
        (
            "overrides: {o: {tolerations: [a]}}",
            "`tolerations` must be a mapping",
        ),
        ("node_selector: fast", "`node_selector` must be a mapping"),
        (
            "resources: {memory: 1Gi}",
            "Kubernetes has no key `memory` here",
        ),
        (
            "resources: {limits: {memory: 1GB}}",
            "`memory` must be a Kubernetes quantity",
        ),
    ];
    for (options, expected) in cases {
        let text = format!("executor: {{type: argo, image: tools, {options}}}");
        let (_, diagnostics) =
            read_configuration(&[("argo.yaml".to_owned(), text)], &SortedMap::new());
        let rendered = diagnostics.render(false);
        assert!(
            diagnostics.has_errors() && rendered.contains(expected),
            "{options}: {rendered}"
        );
    }

    let workflow = exported(
        "steps: {a: {command: x}}",
        "node_selector: {gpu: true, rack: 7}",
    );
    assert_eq!(
        workflow["spec"]["nodeSelector"],
        json!({ "gpu": "true", "rack": "7" })
    );

    let options = "node_selector: {role: }, expose_parameters_as_inputs: false";
    let workflow = exported("parameters: {größe: 3}\nsteps: {a: {command: x}}", options);
    assert_eq!(workflow["spec"]["nodeSelector"], json!({ "role": "" }));
}

#[test]
fn the_exit_handler_uses_the_image_of_nested_finalizers() {
    let steps = "
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: x
    branch: {steps: {a: {command: x}, destroy: {command: x, container: tf, when: always()}}}
";
    assert_eq!(
        template(&exported(steps, ""), "end")["container"]["image"],
        "tf"
    );

    let unsupported = export_text(
        &format!("{steps}  tell: {{command: x, when: always()}}"),
        "",
    );
    assert_eq!(
        unsupported.expect_err("conflicting images")[0]
            .element
            .name(),
        "destroy"
    );
}

#[test]
fn the_shorter_of_two_time_limits_applies() {
    for (limit, seconds) in [("10h", 600), ("1m", 60)] {
        let steps = format!("time_limit: {limit}\nsteps: {{a: {{command: x}}}}");
        let workflow = exported(&steps, "max_workflow_duration_in_seconds: 600");
        assert_eq!(workflow["spec"]["activeDeadlineSeconds"], seconds);
    }
}

#[test]
fn descriptions_become_annotations() {
    let steps = "
parameters: {xs: [1]}
steps:
  plain: {command: x}
  each:
    type: map
    description: All items
    iterate_on: xs
    iterate_as: x
    branch: {steps: {fit: {command: x, description: 'Fits {{{workflow.name}}'}}}
";
    let workflow = exported(steps, "");
    let templates = workflow["spec"]["templates"]
        .as_array()
        .expect("a list of templates");
    let descriptions = templates.iter().filter_map(|template| {
        template["metadata"]["annotations"]["workflows.argoproj.io/description"].as_str()
    });
    assert_eq!(
        descriptions.collect::<Vec<_>>(),
        ["Fits { { {workflow.name}}", "All items"]
    );
}

#[test]
fn a_duration_suspends_the_workflow_and_other_waits_are_refused() {
    let steps = "steps: {a: {type: wait, for: 2m}, b: {command: x, needs: [a]}}";
    assert!(dependencies(steps).starts_with("a: -\nb: (a.Succeeded"));
    assert!(
        exported(steps, "")
            .to_string()
            .contains(r#""suspend":{"duration":"120"}"#)
    );

    let steps = "
steps:
  a: {type: wait, at: '2026-12-01T06:00:00Z'}
  b: {type: wait, until: x}
  c: {type: wait, for: 1m, when: 1 > 2}
  d: {type: run, pipeline: report}
";
    assert_eq!(
        export_text(steps, "").expect_err("unsupported steps").len(),
        4
    );
}
