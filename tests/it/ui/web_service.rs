//! `WebService`: sessions, and the signed URLs of artifacts.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;

use serde_json::{Value as Json, json};

use crate::cluster::stalled_clients::{address_of, create_viewer_token, post};
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{RunningCommand, TWO_STEPS, TestProject};
use crate::support::ui::start_ui;

const PIPELINE: &str = r#"
steps:
  make:
    command: |
      mkdir -p out; cd out
      printf '<p>report' > a.html; printf 'alert(1)' > a.js; printf odd > "$(printf 'caf\351')"
    catalog: {put: [out]}
"#;

const LARGE_FILE: &str = "
steps:
  make:
    command: (head -c 9000000 /dev/zero; printf end) > large
    catalog: {put: [large]}
";

struct Server {
    address: String,
    token: String,
    _ui: Option<RunningCommand>,
}

impl Server {
    fn ui(project: &TestProject, arguments: &[&str]) -> Server {
        let (ui, link) = start_ui(project, arguments);
        let link = link.trim_start_matches("http://");
        let (address, rest) = link.split_once("/#token=").expect("the link has a token");
        let token = rest.split('/').next().unwrap_or_default();
        Server {
            _ui: Some(ui),
            ..Server::at(address, token)
        }
    }

    fn at(address: &str, token: &str) -> Server {
        Server {
            address: address.to_owned(),
            token: token.trim().to_owned(),
            _ui: None,
        }
    }

    fn call(&self, method: &str, request: &Json) -> Json {
        let stream = post(&self.address, &self.token, method, &request.to_string());
        let response = std::io::read_to_string(stream).expect("a response");
        assert!(response.starts_with("HTTP/1.1 200"), "{method}: {response}");
        let (start, end) = response
            .find('{')
            .zip(response.rfind('}'))
            .expect("an object");
        serde_json::from_str(&response[start..=end]).expect("it is JSON")
    }

    fn session(&self) -> Json {
        self.call("WebService/GetSession", &json!({}))
    }

    fn url(&self, mut selector: Json, inline: bool) -> String {
        selector["runId"] = "r".into();
        let request = json!({ "selector": selector, "inline": inline });
        let response = self.call("WebService/CreateArtifactUrl", &request);
        response["url"].as_str().expect("a URL").to_owned()
    }

    /// Sends a request without a token, and checks that the response contains these texts.
    fn expect(&self, method: &str, url: &str, headers: &str, texts: &[&str]) {
        let mut stream = TcpStream::connect(&self.address).expect("the server listens");
        write!(
            stream,
            "{method} /{url} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{headers}\r\n"
        )
        .expect("the server reads");
        let response = std::io::read_to_string(stream).expect("a response");
        assert!(
            texts.iter().all(|text| response.contains(text)),
            "{url}: {response}"
        );
    }

    fn check_urls(&self) {
        let get = |url: &str, texts: &[&str]| self.expect("GET", url, "", texts);
        let url = self.url(json!({ "path": "out/a.html" }), true);
        assert!(
            url.ends_with("/a.html") && !url.contains(&self.token),
            "{url}"
        );

        let policy = "sandbox allow-scripts; default-src 'none'";
        get(
            &url,
            &[
                "1.1 200",
                "text/html",
                policy,
                "nosniff",
                "no-referrer",
                "<p>report",
            ],
        );
        self.expect(
            "GET",
            &url,
            "range: bytes=-3\r\n",
            &["1.1 206", "\r\n\r\nort"],
        );
        let saved = [
            "1.1 200",
            "application/octet-stream",
            "attachment;",
            "sandbox;",
        ];
        get(&self.url(json!({ "path": "out/a.html" }), false), &saved);
        get(&self.url(json!({ "path": "out/a.js" }), true), &saved);

        // `out/caf\xe9`
        get(
            &self.url(json!({ "rawPath": "b3V0L2NhZuk=" }), false),
            &["1.1 200", "\r\n\r\nodd"],
        );

        let escape = format!("{url}/../../../../artifacts/r/out/a.js");
        for changed in [
            url.replace("/a.html", "/a.js"),
            format!("{url}?step=make"),
            escape,
        ] {
            get(&changed, &["1.1 403"]);
        }

        let call = format!(
            "content-type: application/json\r\nauthorization: Bearer {}\r\n",
            self.token
        );
        let sandboxed = format!("{call}origin: null\r\nsec-fetch-site: cross-site\r\n");
        self.expect(
            "POST",
            "dagmar.v1.RunService/ListRuns",
            &sandboxed,
            &["1.1 403", "sandboxed"],
        );
    }
}

fn offers(session: &Json, method: &str) -> bool {
    session["methods"]
        .as_array()
        .expect("a list")
        .contains(&method.into())
}

#[test]
fn a_directory_and_a_bundle_serve_signed_urls() {
    let project = TestProject::with(PIPELINE);
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    let directory = Server::ui(&project, &[]);
    let session = directory.session();
    assert_eq!(session["source"], "RUN_SOURCE_DIRECTORY");
    assert!(offers(&session, "RunService/RetryRun") && offers(&session, "PoolService/ListPools"));

    directory.call("PoolService/ListPools", &json!({}));
    directory.check_urls();

    assert_success(project.dagmar(&["export", "r", "-o", "r.tar"]));
    let bundle = Server::ui(&project, &["r.tar"]);
    let session = bundle.session();
    assert_eq!(session["location"], "r.tar");
    assert!(offers(&session, "RunService/GetRun") && !offers(&session, "RunService/RetryRun"));

    bundle.check_urls();
    let url = directory.url(json!({ "path": "out/a.html" }), true);
    bundle.expect("GET", &url, "", &["1.1 403"]);

    // The same path in a new run of the same name.
    assert_success(project.dagmar(&["rm", "r"]));
    let changed = "steps: {make: {command: 'echo new > out/a.html', catalog: {put: [out]}}}";
    project.write("changed.yaml", changed);
    assert_success(project.dagmar(&["run", "changed.yaml", "--run-id", "r"]));
    directory.expect("GET", &url, "", &["1.1 404", "has changed"]);
}

#[test]
fn every_coordinator_and_the_proxy_serve_signed_urls() {
    let cluster = DevCluster::with(PIPELINE);
    let address = address_of(&cluster, "follower");
    let dagmar = |line: &[&str]| cluster.dagmar(line, &address);
    assert_success(dagmar(&["run", "--run-id", "r"]));

    let follower = Server::at(&address, &create_viewer_token(dagmar, "anna"));
    let session = follower.session();
    assert!(
        session["name"] == "anna" && session["isCoordinator"] == true,
        "{session}"
    );
    assert!(offers(&session, "RunService/GetRun") && !offers(&session, "RunService/RetryRun"));

    follower.check_urls();
    let url = follower.url(json!({ "path": "out/a.html" }), true);
    Server::at(&address_of(&cluster, "leader"), "").expect("GET", &url, "", &["1.1 200"]);

    let proxy = Server::ui(&cluster.project, &DevCluster::arguments(&[], &address));
    let session = proxy.session();
    assert!(session["source"] == "RUN_SOURCE_CLUSTER" && session["isCoordinator"] != true);
    assert!(
        offers(&session, "WorkerAdminService/DrainWorker"),
        "{session}"
    );
    proxy.check_urls();
}

#[test]
fn a_range_of_a_large_file_is_read_on_its_own() {
    let project = TestProject::with(LARGE_FILE);
    fs::create_dir(project.path(".store")).expect("the directory is writable");
    project.write(".store/.gitignore", "*");
    let store = Some(format!("file://{}", project.path(".store").display()));
    let cluster = Cluster::with_settings(
        project,
        ClusterSettings {
            store,
            ..Default::default()
        },
    );
    let project = &cluster.project;
    let read_end = |server: Server| {
        let url = server.url(json!({ "path": "large" }), false);
        server.expect(
            "GET",
            &url,
            "range: bytes=-3\r\n",
            &["1.1 206", "\r\n\r\nend"],
        );
        let length = "content-length: 3000003";
        server.expect("GET", &url, "range: bytes=6000000-\r\n", &[length, "\0end"]);
    };

    assert_success(cluster.dagmar(&["run", "--run-id", "r"]));
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    let path = project.dagmar(&["catalog", "path", "r:large"]).out;
    let path = path.trim();

    read_end(Server::at(&cluster.address, &project.read("c/token")));
    let cached = project.list("c/blobs");
    assert!(
        !cached.iter().any(|blob| path.ends_with(blob)),
        "the whole file was fetched"
    );

    // A read of the whole file would notice this.
    let mut content = fs::read(path).expect("the blob exists");
    content[0] = 1;
    fs::remove_file(path)
        .and_then(|()| fs::write(path, content))
        .expect("it is writable");
    read_end(Server::ui(project, &[]));
}

#[test]
fn an_interrupted_run_is_resumed() {
    let project = TestProject::interrupted(TWO_STEPS);
    let ui = Server::ui(&project, &[]);
    let request = json!({ "runId": "r", "requestId": "AQIDBAUGBwgJCgsMDQ4PEA==" });
    ui.call("RunService/ResumeRun", &request);
    assert_success(project.dagmar(&["wait", "r"]));
    assert_eq!(project.read("ran"), "two\ntwo\n");
}
