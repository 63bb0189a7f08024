//! The notifiers, trackers and databases that runs on a cluster may use.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};

use serde_json::{Value as Json, json};

use crate::support::cluster::{Cluster, cluster_with_config};
use crate::support::project::{CommandOutput, TestProject, wait_until};

pub const SUCCEEDS: &str = "steps: {a: {command: 'true'}}";

const TOKEN: (&str, &str) = ("MLFLOW_TRACKING_TOKEN", "daemon-secret");

/// Starts a run with these services, and returns at once.
pub fn submit(cluster: &Cluster, run: &str, services: &str) -> CommandOutput {
    cluster.project.write("services.yaml", services);
    cluster.dagmar(&["run", "--run-id", run, "-c", "services.yaml", "--detach"])
}

/// An HTTP server that records requests and answers like MLflow. `/moved` redirects to `/target`.
pub struct RecordingServer {
    pub url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl RecordingServer {
    pub fn start() -> RecordingServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let recorded = requests.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                // A client may be killed during its request.
                let _ = serve(connection, &recorded);
            }
        });
        RecordingServer { url, requests }
    }

    /// The requests that contain all of these texts.
    pub fn matching(&self, texts: &[&str]) -> Vec<String> {
        let mut all = self.requests.lock().expect("not poisoned").clone();
        all.retain(|request| texts.iter().all(|text| request.contains(text)));
        all
    }

    #[track_caller]
    pub fn wait_for(&self, texts: &[&str]) -> String {
        wait_until(&format!("a request has {texts:?}"), || {
            self.matching(texts).pop()
        })
    }
}

fn serve(connection: TcpStream, recorded: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let mut connection = BufReader::new(connection);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && connection.read_line(&mut head)? > 0 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    connection.read_exact(&mut body)?;
    let is_moved = head.starts_with("POST /moved ");
    let status = if is_moved {
        "307 Moved\r\nlocation: /target"
    } else {
        "200 OK"
    };

    recorded
        .lock()
        .expect("not poisoned")
        .push(head + &String::from_utf8_lossy(&body));
    let body = r#"{"experiment": {"experiment_id": "1"}, "run": {"info": {"run_id": "new"}}}"#;
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    write!(connection.get_mut(), "{head}\r\n\r\n{body}")
}

/// Calls a method as JSON, without the checks of our client, and returns the whole answer.
pub fn call(cluster: &Cluster, method: &str, request: &Json) -> String {
    let token = cluster.project.read("c/token");
    let body = request.to_string();
    let mut connection = TcpStream::connect(&cluster.address).expect("the coordinator listens");
    let request = format!(
        "POST /dagmar.v1.{method} HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\n\
         content-type: application/json\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        cluster.address,
        token.trim(),
        body.len()
    );
    connection
        .write_all(request.as_bytes())
        .expect("the coordinator reads");
    let mut response = String::new();
    connection
        .read_to_string(&mut response)
        .expect("the coordinator answers");
    response
}

fn raw_submission(context: &Json) -> Json {
    json!({
        "requestId": "AAECAwQFBgcICQoLDA0ODw==",
        "runId": "raw",
        "pipeline": "steps: {a: {type: approval}}",
        "context": context,
    })
}

/// Asserts that neither a run nor a deployed pipeline can have this context.
#[track_caller]
pub fn assert_refused(cluster: &Cluster, context: &Json, expected: &str) {
    let submission = raw_submission(context);
    let deploy = json!({"name": "s", "submission": submission});
    for (method, request) in [
        ("RunService/SubmitRun", &submission),
        ("PipelineService/DeployPipeline", &deploy),
    ] {
        let response = call(cluster, method, request);
        assert!(
            response.starts_with("HTTP/1.1 4") && response.contains(expected),
            "{context}: {response}"
        );
    }
}

#[test]
fn an_invalid_url_fails_lint() {
    let project = TestProject::with(SUCCEEDS);
    for services in [
        "notifier: {type: webhook, url: 'http://127.0.0.1:80800/hook'}",
        "notifier: {type: webhook, url: 'http://1.2.3.999/'}",
        "experiment_tracker: {type: mlflow, server_url: 'http://[::1'}",
        "catalog: {type: minio, bucket: b, endpoint_url: 'http://127.0.0.1:80800'}",
    ] {
        project.write("services.yaml", services);
        let output = project.dagmar(&["lint", "-c", "services.yaml"]);
        assert!(
            output.code != Some(0) && output.err.contains("error[E0152]: invalid "),
            "{output:?}"
        );
    }
}

#[test]
fn an_invalid_url_is_refused_at_submission() {
    let cluster = Cluster::with(SUCCEEDS);
    for url in [
        "http://127.0.0.1:80800/hook",
        "http://1.2.3.999/",
        "http://a{b/",
        "/hook",
        "",
    ] {
        assert_refused(
            &cluster,
            &json!({"notifier": {"target": {"url": url}}}),
            "invalid notifier URL",
        );
        assert_refused(
            &cluster,
            &json!({"tracker": {"target": {"url": url}}}),
            "invalid tracker URL",
        );
    }
    assert_refused(&cluster, &json!([]), "invalid type: sequence");
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
}

#[test]
fn invalid_urls_and_headers_in_variables_fail_only_their_delivery() {
    let project = TestProject::with(SUCCEEDS);
    let tracker = "experiment_tracker: {type: mlflow, server_url: 'http://127.0.0.1:1'}";
    let notifier = "notifier: {type: webhook, url_variable: HOOK}";
    project.write("services.yaml", &format!("{notifier}\n{tracker}"));
    let mut run = project.command(&["run", "-c", "services.yaml"]);
    run.envs(["HOOK", "OTEL_EXPORTER_OTLP_ENDPOINT"].map(|name| (name, "http://127.0.0.1:80800")));
    let output = run
        .env(TOKEN.0, "two\nlines")
        .output()
        .expect("the program starts");
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && err.contains("invalid port number"),
        "{output:?}"
    );

    let output = project.dagmar(&["coordinator", "--notify", "http://127.0.0.1:80800"]);
    assert!(
        output.code == Some(2) && output.err.contains("invalid port number"),
        "{output:?}"
    );
}

#[test]
fn by_default_a_run_cannot_use_the_rights_of_the_coordinator() {
    let cluster = Cluster::with(SUCCEEDS);
    let database = |key: &str, value: &str| json!({"runLogStore": {"kind": "database", "target": {key: value}}});
    for context in [
        database("url", "sqlite:stolen.db"),
        database("url", "postgres://me@127.0.0.1/runs"),
        database("url", "host=/run/postgresql"),
        database("url_variable", "HOME"),
        json!({"tracker": {"target": {"url": "http://127.0.0.1:1"}}}),
        json!({"notifier": {"target": {"url": "http://127.0.0.1:1"}}}),
        json!({"notifier": {"target": {"url_variable": "HOME"}}}),
        json!({"notifier": {"target": {"plugin": "exec:mail"}}}),
        json!({"runLogStore": {"target": {"plugin": "exec:gzip"}}}),
        json!({"catalog": {"target": {"plugin": "exec:zip"}}}),
        json!({"notifier": {"target": {"url": "exec:mail"}}}),
    ] {
        assert_refused(&cluster, &context, "does not allow");
    }

    assert_refused(
        &cluster,
        &json!({"notifier": {"target": {"name": "team"}}}),
        "unknown notifier `team`",
    );

    let output = submit(
        &cluster,
        "r",
        "run_log_store: {type: database, url: 'sqlite:stolen.db'}",
    );
    assert!(
        output.code == Some(4) && output.err.contains("--run-log-store NAME=TARGET"),
        "{output:?}"
    );
}

#[test]
fn a_local_run_that_is_sent_to_a_cluster_is_checked_too() {
    let cluster = Cluster::with("steps: {a: {command: 'false'}}");
    cluster.project.write(
        "services.yaml",
        "run_log_store: {type: database, url: 'sqlite:runs.db'}",
    );
    assert_eq!(
        cluster
            .project
            .dagmar(&["run", "--run-id", "r", "-c", "services.yaml"])
            .code,
        Some(1)
    );

    let output = cluster.project.dagmar(&["send", "r", &cluster.address]);
    assert!(
        output.code == Some(4) && output.err.contains("does not allow"),
        "{output:?}"
    );
}

#[test]
fn a_run_selects_what_the_operator_has_defined() {
    let server = RecordingServer::start();
    let project = TestProject::with(SUCCEEDS);
    project.write(
        "dagmar-mail",
        "#!/bin/sh\ncat > mail\necho '{\"protocol\": 1, \"result\": {}}'",
    );
    fs::set_permissions(project.path("dagmar-mail"), Permissions::from_mode(0o755))
        .expect("writable");
    let path = format!(
        "{}:{}",
        project.path("").display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let block = crate::support::docs::block("sink-definitions");
    let config = block.replace("https://", &format!("{}/", server.url));
    let config = config.replace("/var/lib/dagmar/", "");
    let cluster = cluster_with_config(project, &config, &[TOKEN, ("PATH", &path)]);
    let services = crate::support::docs::block("sink-selection");
    let output = submit(&cluster, "r", &services.replace(", when: failure", ""));
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        !server
            .wait_for(&["POST /chat.example.com/", "r done"])
            .contains(TOKEN.1)
    );

    server.wait_for(&[
        "/mlflow.example.com/api/2.0/mlflow/runs/update",
        "Bearer daemon-secret",
    ]);
    let rows = || cluster.project.read_bytes("", "runs.db");
    wait_until("the database has the run", || {
        rows().windows(7).position(|window| window == b"SUCCESS")
    });
    let record = cluster.dagmar(&["show", "r", "-o", "json"]).out;
    assert!(
        record.contains("team") && !record.contains(&server.url),
        "{record}"
    );
    assert_eq!(
        submit(&cluster, "s", "notifier: {name: mail}").code,
        Some(0)
    );

    wait_until("the program was notified", || {
        cluster.project.read("mail").find("s done")
    });
    let output = submit(&cluster, "t", "notifier: {name: tema}");
    assert!(
        output.code == Some(2) && output.err.contains("one of: mail, team"),
        "{output:?}"
    );
}

#[test]
fn an_allowed_url_gets_no_credentials_and_no_redirects() {
    let server = RecordingServer::start();
    let url = &server.url;
    let config = format!("allow-url = ['{url}/lab', '{url}/moved']\ntracker.lab = '{url}/lab'");
    let cluster = cluster_with_config(TestProject::with(SUCCEEDS), &config, &[TOKEN]);
    for path in [
        "/labs",
        "/lab/../admin",
        "/lab/..%2Fadmin",
        ".evil.example/lab",
        "@evil/lab",
    ] {
        let context = json!({"notifier": {"target": {"url": format!("{url}{path}")}}});
        assert_refused(&cluster, &context, "notifier");
    }

    let tracker = format!("experiment_tracker: {{type: mlflow, server_url: '{url}/lab'}}");
    let notifier = format!("notifier: {{type: webhook, url: '{url}/moved'}}");
    assert_eq!(
        submit(&cluster, "r", &format!("{tracker}\n{notifier}")).code,
        Some(0)
    );

    server.wait_for(&["runs/update"]);
    wait_until("the webhook is tried again", || {
        server.matching(&["POST /moved"]).get(1).cloned()
    });
    assert_eq!(
        [
            server.matching(&["authorization"]),
            server.matching(&["/target"])
        ]
        .concat(),
        [""; 0]
    );
}

#[test]
fn deliveries_and_retries_use_the_current_rules() {
    let server = RecordingServer::start();
    let url = &server.url;
    let notify = format!("notify = '{url}/operator'");
    let project = TestProject::with("steps: {a: {type: approval}}");
    let mut cluster = cluster_with_config(project, &format!("{notify}\nallow-any-url = true"), &[]);
    let database = "run_log_store: {type: database, url: 'sqlite:runs.db'}";
    let services = format!("{database}\nnotifier: {{type: webhook, url: '{url}/run'}}");
    assert_eq!(submit(&cluster, "r", &services).code, Some(0));

    server.wait_for(&["POST /run", "approval.requested"]);
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.write("coordinator.toml", &notify);
    cluster.start_coordinator();
    cluster.dagmar(&["cancel", "r"]);
    server.wait_for(&["POST /operator", "run.ended"]);

    // A retry waits for the archive, so the deliveries have been decided when it returns.
    let output = cluster.dagmar(&["retry", "r"]);
    assert!(
        output.code == Some(4) && output.err.contains("does not allow"),
        "{output:?}"
    );
    assert_eq!(server.matching(&["POST /run", "run.ended"]), [""; 0]);
    assert!(!cluster.project.path("runs.db").exists());
}
