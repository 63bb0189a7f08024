//! No request of one namespace stops a daemon with 1 GB, or fails a run of another (guarantee C25).

mod arena;
mod inputs;

use dagmar_proto::{REQUEST_MESSAGE_BYTES_MAX, v1};
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use prost::Message as _;
use prost_reflect::MethodDescriptor;
use tonic::Status;

use self::arena::{Arena, create_token};
use self::inputs::{field, methods};
use crate::support::assertions::assert_success;

const PLAN: &str = "/dagmar.v1.RunService/PlanRun";
const SUBMIT: &str = "/dagmar.v1.RunService/SubmitRun";
const GET_RUN: &str = "/dagmar.v1.RunService/GetRun";

/// Nearly the largest message.
const LARGE_BYTES: usize = REQUEST_MESSAGE_BYTES_MAX - 1_000;
/// For input that is admitted, and that a debug build takes long to process.
const SMALL_BYTES: usize = 50_000;
/// A large list of messages with this many fields exceeds the memory for one request.
const WIDE_FIELDS: usize = 8;
const OVER_BUDGET: &str = "but the limit is 200.0 MB";

/// Such a method responds before it has read a request.
fn is_bidirectional(method: &MethodDescriptor) -> bool {
    method.is_client_streaming() && method.is_server_streaming()
}

/// A submission of transferred steps that are all empty.
fn empty_steps(bytes: usize) -> Vec<u8> {
    field(10, &field(2, &[]).repeat(bytes / 2))
}

fn submission(run: &str, pipeline: &str, parameter: &str, json: String) -> v1::SubmitRunRequest {
    v1::SubmitRunRequest {
        request_id: Digest::of(run.as_bytes()).0[..16].to_vec(),
        run_id: run.to_owned(),
        pipeline: pipeline.to_owned(),
        parameters: vec![v1::NamedValue {
            name: parameter.to_owned(),
            json,
            ..<_>::default()
        }],
        ..<_>::default()
    }
}

#[track_caller]
fn assert_refused(status: Option<Status>, reason: &str) {
    assert!(
        status
            .as_ref()
            .is_some_and(|status| status.message().contains(reason)),
        "{status:?}"
    );
}

#[test]
fn every_method_refuses_oversized_requests() {
    Arena::start().withstand(|arena| {
        let message = inputs::padding(REQUEST_MESSAGE_BYTES_MAX);
        let json = " ".repeat(REQUEST_MESSAGE_BYTES_MAX + 1);
        for (method, rule) in methods() {
            let token = arena.token_for(rule);
            let reason = if token.is_some() {
                "the limit of 4 MiB"
            } else {
                "too large"
            };
            let status = arena.call(&arena.connect(token), rule.path, &message);

            match method.name() {
                // It refuses before it reads its stream.
                "PutChunkList" => assert_refused(status, "no shared store"),
                // A single coordinator has no service for peers.
                _ if is_bidirectional(&method)
                    || method.parent_service().name() == "PeerService" => {}
                _ => assert_refused(status, reason),
            }

            let response = arena.post(rule, &json);
            assert!(
                token.is_none() || response.contains(reason),
                "{}: {response}",
                rule.path
            );
        }
    });
}

#[test]
fn every_method_withstands_deep_and_multiplying_requests() {
    Arena::start().withstand(|arena| {
        let deep_json = inputs::deep_json();
        let wide_json = inputs::wide_json(SMALL_BYTES);
        for (method, rule) in methods() {
            let request = method.input();
            let connection = arena.connect(arena.token_for(rule));
            for message in inputs::empty_elements(&request, WIDE_FIELDS.., LARGE_BYTES) {
                let status = arena.call(&connection, rule.path, &message);
                if !is_bidirectional(&method) {
                    assert_refused(status, OVER_BUDGET);
                }
            }

            let messages = [
                inputs::empty_elements(&request, ..WIDE_FIELDS, SMALL_BYTES),
                inputs::deeply_nested(&request),
                inputs::with_text(&request, &deep_json),
                inputs::with_text(&request, &wide_json),
            ];
            for message in messages.concat() {
                arena.call(&connection, rule.path, &message);
            }

            for value in [&deep_json, &wide_json] {
                let name = request.fields().next().map(|field| field.name().to_owned());
                arena.post(
                    rule,
                    &format!(r#"{{"{}": {value}}}"#, name.unwrap_or_default()),
                );
            }
        }
    });
}

#[test]
fn a_request_that_would_take_too_much_memory_is_refused_in_every_form() {
    Arena::start().withstand(|arena| {
        let connection = arena.connect(Some(&arena.attacker));
        let plan = |submission: &[u8]| arena.call(&connection, PLAN, &field(1, submission));
        assert_refused(plan(&empty_steps(16_000_000)), "the limit of 4 MiB");

        let tasks = field(
            5,
            &[&[8, 2], &field(5, &[]).repeat(LARGE_BYTES / 2)[..]].concat(),
        );
        let value = submission("r", "steps: {}", "x", inputs::wide_json(LARGE_BYTES));
        for submission in [empty_steps(LARGE_BYTES), tasks, value.encode_to_vec()] {
            assert_refused(plan(&submission), OVER_BUDGET);

            let blob = arena.upload(&submission);
            assert_refused(plan(&field(11, &blob.0)), OVER_BUDGET);
        }
    });
}

#[test]
fn concurrent_requests_share_one_budget() {
    Arena::start().withstand(|arena| {
        // Each of these takes about 150 MB.
        let message = field(1, &empty_steps(1 << 20));
        arena.flood(&arena.connect(Some(&arena.attacker)), PLAN, &message, 12);

        // Together, 1.2 GB that never become a request. They stay until the end of the test.
        let message = inputs::padding(LARGE_BYTES);
        for name in ["slow1", "slow2"] {
            arena.stall(&create_token(&arena.cluster, name), PLAN, &message, 150, 30);
        }
        let parameter = format!("parameters: {{text: {}}}", "x".repeat(5_000_000));
        arena
            .cluster
            .project
            .write("large.yaml", &(parameter + "\nsteps: {a: {type: stub}}"));
        assert_success(
            arena
                .cluster
                .dagmar(&["run", "large.yaml", "--namespace", "blue"]),
        );
    });
}

#[test]
fn unread_responses_share_one_budget() {
    Arena::start().withstand(|arena| {
        let connection = arena.connect(Some(&arena.attacker));
        let pipeline = "parameters: {text: ''}\nsteps: {ask: {type: approval}}";
        let text = format!("\"{}\"", "x".repeat(LARGE_BYTES));
        let request = submission("large", pipeline, "text", text).encode_to_vec();
        assert!(arena.call(&connection, SUBMIT, &request).is_none());

        let unread = arena.flood(&connection, GET_RUN, &field(1, b"large"), 200);
        arena.run_bystander();
        drop(unread);
    });
}

#[test]
fn yaml_aliases_stop_no_daemon() {
    let aliases = |name: &str, count| vec![format!("*{name}"); count].join(",");
    let pipeline = format!(
        "parameters:\n  a: &a {}\n  b: &b [{}]\n  c: [{}]\nsteps: {{one: {{type: stub}}}}",
        "x".repeat(100_000),
        aliases("a", 500),
        aliases("b", 500)
    );
    Arena::start().withstand(|arena| {
        for (method, rule) in methods() {
            let connection = arena.connect(arena.token_for(rule));
            for message in inputs::with_text(&method.input(), &pipeline) {
                arena.call(&connection, rule.path, &message);
            }
        }
    });
}

/// Runs a pipeline whose parameter `many` has 500 references to one value of 20 MB.
fn withstand_references(step: &str) {
    Arena::start().withstand(|arena| {
        let text = format!("\"{}\"", "x".repeat(20_000_000));
        let reference = large_value::reference(arena.upload(text.as_bytes()), text.len());
        let list = format!("[{}]", [reference.raw_json(); 500].join(", "));
        let pipeline = format!("parameters: {{many: []}}\nsteps: {{one: {step}}}");
        let request = submission("many", &pipeline, "many", list).encode_to_vec();

        let refusal = arena.call(&arena.connect(Some(&arena.attacker)), SUBMIT, &request);
        match refusal {
            Some(refusal) => assert!(refusal.message().contains("limit"), "{refusal:?}"),
            None => assert_eq!(arena.dagmar(&["wait", "many"]).code, Some(1)),
        }
    });
}

#[test]
fn references_that_multiply_in_a_condition_stop_no_daemon() {
    withstand_references("{command: 'true', when: 'size(params.many) > 0'}");
}

#[test]
fn references_that_multiply_in_a_step_stop_no_daemon() {
    withstand_references("{command: 'true'}");
}

/// A submission of four nested maps, each over a thousand items.
fn nested_maps(leaf: &str) -> Vec<u8> {
    let mut steps = format!("{{leaf: {leaf}}}");
    for level in 0..4 {
        steps = format!(
            "{{map{level}: {{type: map, iterate_on: items, iterate_as: item{level}, \
             branch: {{steps: {steps}}}}}}}"
        );
    }
    let pipeline = format!("parameters: {{items: []}}\nsteps: {steps}");
    let items = format!("{:?}", Vec::from_iter(0..1_000));
    submission("nested", &pipeline, "items", items).encode_to_vec()
}

#[test]
fn four_nested_maps_stop_no_daemon() {
    let request = nested_maps("{command: 'true'}");
    Arena::start().withstand(|arena| {
        let refusal = arena.call(&arena.connect(Some(&arena.attacker)), SUBMIT, &request);
        assert!(refusal.is_none(), "{refusal:?}");
        // The run never ends, so the runs of the bystander measure how long it may grow.
        for _ in 0..50 {
            arena.run_bystander();
        }
    });
}

#[test]
fn a_full_state_large_requests_and_a_large_evaluation_together_stop_no_daemon() {
    Arena::start().withstand(|arena| {
        let connection = arena.connect(Some(&arena.attacker));
        let pipeline = "parameters: {text: ''}\nsteps: {ask: {type: approval}}";
        let refusal = (0..1_000).find_map(|number| {
            let text = format!("\"{number}{}\"", "x".repeat(LARGE_BYTES));
            let request = submission(&format!("large-{number}"), pipeline, "text", text);
            arena.call(&connection, SUBMIT, &request.encode_to_vec())
        });
        assert_refused(refusal, "limit");

        let stalled = inputs::padding(LARGE_BYTES);
        arena.stall(
            &create_token(&arena.cluster, "slow"),
            PLAN,
            &stalled,
            150,
            30,
        );

        let many_steps = field(1, &empty_steps(1 << 20));
        let long_list = format!("parameters: {{list: [{}]}}", "[], ".repeat(200_000));
        let long_list = submission("list", &long_list, "list", "[]".to_owned()).encode_to_vec();
        std::thread::scope(|scope| {
            scope.spawn(|| arena.flood(&connection, PLAN, &many_steps, 8));
            scope.spawn(|| arena.flood(&connection, PLAN, &field(1, &long_list), 2));
        });
    });
}

/// Each pattern selects the same listing of 15 MB.
#[test]
fn patterns_that_multiply_a_directory_listing_stop_no_daemon() {
    let directory = vec!["d".repeat(250); 12].join("/");
    let patterns: Vec<String> = (0..100)
        .map(|number| format!("'{{d*,{number}}}/**'"))
        .collect();
    let pipeline = format!(
        "steps:
  write:
    command: mkdir -p {directory} && cd {directory} && seq 5000 | xargs touch
    catalog: {{put: [{top}]}}
  read:
    needs: [write]
    command: 'true'
    catalog: {{get: [{patterns}]}}",
        top = "d".repeat(250),
        patterns = patterns.join(", "),
    );
    Arena::start().withstand(|arena| {
        arena.cluster.project.write("listings.yaml", &pipeline);
        let output = arena.dagmar(&["run", "listings.yaml"]);
        assert_eq!(output.code, Some(1), "{output:?}");
        assert!(
            format!("{output:?}").contains("exceed the limit of 400 MiB"),
            "{output:?}"
        );
    });
}

/// 5,000 steps that have one variable of 100 kB, and paths of 2 kB. The file has less than 1 MB.
fn multiplying_pipeline(word: &str) -> String {
    let mut steps = "s: &step {command: 'true'}".to_owned();
    for number in 0..5_000 {
        steps += &format!(", s{number}: *step");
    }
    for level in 0..7 {
        let name = format!("{level}{}", "n".repeat(250));
        let map = format!("type: map, iterate_on: none, iterate_as: item{level}");
        steps = format!("m{name}: {{{map}, branch: {{steps: {{{steps}}}}}}}");
    }
    let variables = format!("env: {{LONG: {}}}", word.repeat(100_000));
    format!("name: many\nparameters: {{none: []}}\n{variables}\nsteps: {{{steps}}}")
}

#[test]
fn diffs_of_multiplying_pipelines_stop_no_daemon() {
    Arena::start().withstand(|arena| {
        for word in ["a", "b"] {
            let pipeline = multiplying_pipeline(word);
            arena.cluster.project.write("many.yaml", &pipeline);
            assert_success(arena.dagmar(&["deploy", "many.yaml"]));
            assert_success(arena.dagmar(&["run", "many.yaml", "--run-id", word]));
        }

        let diffs: [&[&str]; 2] = [&["pipeline", "diff", "many", "1"], &["diff", "a", "b"]];
        std::thread::scope(|scope| {
            for diff in diffs.repeat(4) {
                scope.spawn(|| {
                    let output = arena.dagmar(diff);
                    assert!(output.err.is_empty(), "{output:?}");
                });
            }
        });
    });
}
