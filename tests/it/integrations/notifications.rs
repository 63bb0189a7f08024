//! Notifications of ended runs, sent to a webhook or to a user's program.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::mpsc::{Receiver, channel};

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{TestProject, wait_until};

const FAILS: &str = "steps: {fine: {command: 'true'}, load: {command: 'exit 3'}}";

/// Starts a webhook that responds with these statuses in order, repeating the last. Returns its URL
/// and the request bodies.
fn webhook(statuses: &'static [&str]) -> (String, Receiver<Json>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let url = format!(
        "http://{}/hook",
        listener.local_addr().expect("it is bound")
    );
    let (sender, bodies) = channel();
    std::thread::spawn(move || {
        for (index, connection) in listener.incoming().flatten().enumerate() {
            let mut connection = BufReader::new(connection);
            let mut line = String::new();
            let mut length = 0;
            while connection
                .read_line(&mut line)
                .is_ok_and(|_| line != "\r\n")
            {
                let field = line.to_lowercase();
                let found = field
                    .strip_prefix("content-length:")
                    .map(|found| found.trim().parse());
                length = found.and_then(Result::ok).unwrap_or(length);
                line.clear();
            }

            let mut body = vec![0; length];
            connection.read_exact(&mut body).expect("the body comes");
            let _ = sender.send(serde_json::from_slice(&body).expect("it is JSON"));
            let status = statuses
                .get(index)
                .or(statuses.last())
                .expect("there is one");
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok");

            // The client may have been killed.
            let _ = connection.get_mut().write_all(response.as_bytes());
        }
    });
    (url, bodies)
}

#[test]
fn a_webhook_is_notified_of_a_failed_run() {
    let (url, bodies) = webhook(&["200 OK"]);
    let project = TestProject::with(FAILS);
    project.write(
        "hook.yaml",
        "notifier: {type: webhook, url_variable: HOOK, when: failure}",
    );
    let run = |name: &str, file: &[&str]| {
        let arguments = [&["run", "--run-id", name, "-c", "hook.yaml"], file].concat();
        project
            .command(&arguments)
            .env("HOOK", &url)
            .output()
            .expect("the program starts")
    };

    project.write("fine.yaml", "steps: {fine: {command: 'true'}}");
    assert!(run("well", &["fine.yaml"]).status.success());
    assert_eq!(run("r", &[]).status.code(), Some(1));

    let body = bodies
        .try_recv()
        .expect("delivered before the command exits");
    assert_eq!(
        (&body["event"], &body["run"]["run_id"]),
        (&"run.ended".into(), &"r".into())
    );
    assert_eq!(
        (&body["run"]["status"], &body["failed"][0]),
        (&"FAIL".into(), &"load".into())
    );

    let text = body["text"].as_str().expect("there is a text");
    assert!(
        text.starts_with("r failed after ") && text.ends_with(": load"),
        "{text}"
    );
    assert!(
        !project
            .run_log("r")
            .expect("it is archived")
            .to_string()
            .contains(&url)
    );
    assert!(bodies.try_recv().is_err(), "the other run has succeeded");
}

#[test]
fn a_webhook_is_notified_of_a_pending_approval() {
    let (url, bodies) = webhook(&["200 OK"]);
    let variables = vec![("DAGMAR_NOTIFY".to_owned(), url)];
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let project = TestProject::with("steps: {sure: {type: approval, message: 'Ship it?'}}");
    let mut cluster = Cluster::with_settings(project, settings);
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    let body = bodies.recv().expect("a notification arrives");
    assert_eq!(
        (&body["event"], &body["step"]),
        (&"approval.requested".into(), &"sure".into())
    );
    assert_eq!(
        body["text"],
        "r is waiting for approval: Ship it? (dagmar approve r/sure)"
    );

    // One queue delivers in order, and records a delivery before it starts the next.
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "s", "--detach"]).code,
        Some(0)
    );
    assert_eq!(
        bodies.recv().expect("a notification arrives")["run"]["run_id"],
        "s"
    );

    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    assert_eq!(cluster.dagmar(&["approve", "r"]).code, Some(0));

    // The restarted coordinator does not repeat the first notification.
    let next = bodies.iter().find(|body| body["run"]["run_id"] == "r");
    assert_eq!(next.expect("a notification arrives")["event"], "run.ended");
}

#[test]
fn a_collector_gets_the_trace_of_a_run() {
    let (url, bodies) = webhook(&["200 OK", "200 OK"]);
    let project = TestProject::with(
        "parameters: {xs: [1, 2]}\nsteps:\n  say: {command: 'echo $TRACEPARENT'}\n  each: {type: \
         map, iterate_on: xs, iterate_as: x, branch: {steps: {work: {command: 'test $x = 1'}}}}\n",
    );
    let mut command = project.command(&["run", "--run-id", "r"]);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", url.trim_end_matches("/hook"));
    command.env("OTEL_RESOURCE_ATTRIBUTES", "team=a%20b");
    assert_eq!(
        command.output().expect("the program starts").status.code(),
        Some(1)
    );

    let body = bodies
        .try_recv()
        .expect("delivered before the command exits");
    let body = &body["resourceSpans"][0];
    let team = body["resource"]["attributes"][1].to_string();
    assert!(team.contains("team") && team.contains("a b"), "{team}");

    let spans = body["scopeSpans"][0]["spans"]
        .as_array()
        .expect("there are spans");
    let named = |name: &str| {
        let found = spans.iter().find(|span| span["name"] == name);
        found.unwrap_or_else(|| panic!("no {name} in {spans:?}"))
    };
    let is_below =
        |inner: &str, outer: &str| named(inner)["parentSpanId"] == named(outer)["spanId"];
    assert!(is_below("each[1].work", "each[1]") && is_below("each[1]", "each"));
    assert!(is_below("each", "pipeline.yaml") && is_below("say", "pipeline.yaml"));
    assert_eq!(named("each[0].work")["status"]["code"], 1);
    assert_eq!(named("each[1].work")["status"]["message"], "exit 1");

    let say = named("say");
    let trace = say["traceId"].as_str();
    let span = say["spanId"].as_str();
    let expected = format!("00-{}-{}-01\n", trace.unwrap_or(""), span.unwrap_or(""));
    assert_eq!(project.dagmar(&["logs", "r/say"]).out, expected);
    assert_eq!(project.dagmar(&["rm", "r"]).code, Some(0));
    assert_eq!(
        command.output().expect("the program starts").status.code(),
        Some(1)
    );

    let other = bodies.try_recv().expect("the second trace is delivered");
    assert_ne!(
        other["resourceSpans"][0]["scopeSpans"][0]["spans"][0]["traceId"],
        say["traceId"]
    );
}

#[test]
fn each_attempt_on_a_cluster_has_one_span_within_its_run() {
    let (url, bodies) = webhook(&["200 OK"]);
    let variables = vec![("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT".to_owned(), url)];
    let project =
        TestProject::with("steps: {a: {command: 'echo $TRACEPARENT; test $DAGMAR_ATTEMPT = 2'}}");
    let cluster = Cluster::with_settings(
        project,
        ClusterSettings {
            variables,
            ..ClusterSettings::default()
        },
    );
    for (words, attempt) in [
        (&["run", "--run-id", "r"][..], "r/a:1"),
        (&["retry", "r"], "r/a:2"),
    ] {
        let output = cluster.dagmar(words);
        let spans = next_spans(&bodies);
        assert_eq!(spans.len(), 2, "{output:?} {spans:?}");
        let [trace, span] = ["traceId", "spanId"].map(|id| spans[0][id].as_str().unwrap_or(""));
        assert_eq!(
            cluster.dagmar(&["logs", attempt]).out,
            format!("00-{trace}-{span}-01\n")
        );
    }
}

#[test]
fn a_lost_attempt_and_its_rerun_have_separate_spans() {
    let (url, bodies) = webhook(&["200 OK"]);
    let project =
        TestProject::with("steps: {a: {command: '[ -e mark ] || { echo x >mark; sleep 600; }'}}");
    let owner = project.start_run("r");
    wait_until("the step runs", || project.read("mark").pop());
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    let mut resume = project.command(&["resume", "r"]);
    resume
        .env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url)
        .output()
        .expect("the program starts");
    let spans = next_spans(&bodies);
    assert_eq!(spans[0]["status"]["message"], "lost", "{spans:?}");
    assert_ne!(spans[0]["spanId"], spans[1]["spanId"]);
    assert_eq!(spans[0]["startTimeUnixNano"], spans[1]["startTimeUnixNano"]);
}

fn next_spans(bodies: &Receiver<Json>) -> Vec<Json> {
    let body = wait_until("a trace comes", || bodies.try_recv().ok());
    body["resourceSpans"][0]["scopeSpans"][0]["spans"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

#[test]
fn a_program_is_notified_of_every_run_even_if_the_tracker_is_down() {
    let project = TestProject::with(FAILS);
    let program = "#!/bin/sh\ncat > \"$DIR/notice\"\necho '{\"protocol\": 1, \"result\": {}}'";
    project.write("dagmar-mail", program);
    fs::set_permissions(project.path("dagmar-mail"), Permissions::from_mode(0o755))
        .expect("writable");
    let tracker = "experiment_tracker: {type: mlflow, server_url: 'http://127.0.0.1:1'}";
    project.write(
        "mail.yaml",
        &format!("notifier: {{type: 'exec:mail'}}\n{tracker}"),
    );
    let path = format!(
        "{}:{}",
        project.path("").display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let mut command = project.command(&["run", "--run-id", "r", "-c", "mail.yaml"]);
    let output = command
        .env("PATH", path)
        .env("DIR", project.path(""))
        .output();
    assert_eq!(output.expect("the program starts").status.code(), Some(1));

    let body: Json = serde_json::from_str(&project.read("notice")).expect("it is JSON");
    assert_eq!(body["params"]["run"]["run_id"], "r");
}

#[test]
fn a_coordinator_notifies_of_all_runs_and_retries_deliveries() {
    let (url, bodies) = webhook(&["503 Service Unavailable", "200 OK"]);
    let variables = vec![("DAGMAR_NOTIFY".to_owned(), url)];
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(TestProject::with(FAILS), settings);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let first = bodies.recv().expect("a notification arrives");
    let second = bodies.recv().expect("a notification arrives");
    assert_eq!((&first, &first["run"]["run_id"]), (&second, &"r".into()));
}
