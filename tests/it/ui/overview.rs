//! What the home page, the list of runs and the page of a pipeline read.

use serde_json::{Value as Json, json};

use crate::cluster::stalled_clients::post;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::support::ui::start_ui;

const ETL: &str = "
parameters: {rows: 1}
steps: {load: {command: 'echo loading; test $rows -lt 5 || { echo too many rows; exit 1; }'}}
";
const RELEASE: &str = "
name: etl
deadline: 1s
steps: {sure: {type: approval, message: 'Ship it?'}}
";

struct Api {
    _ui: RunningCommand,
    link: String,
}

impl Api {
    fn start(project: &TestProject, flags: &[&str]) -> Api {
        let (ui, link) = start_ui(project, flags);
        Api { _ui: ui, link }
    }

    #[track_caller]
    fn call(&self, method: &str, request: Json) -> Json {
        let link = self.link.trim_start_matches("http://");
        let (address, token) = link.split_once("/#token=").unwrap();
        let stream = post(address, token, method, &request.to_string());
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let body = &response[response.find('{').unwrap()..=response.rfind('}').unwrap()];
        serde_json::from_str(body).unwrap()
    }
}

/// One text field of each element of a list.
fn column<'a>(list: &'a Json, field: &str) -> Vec<&'a str> {
    let elements = list.as_array().into_iter().flatten();
    elements
        .map(|element| element[field].as_str().unwrap_or_default())
        .collect()
}

#[test]
fn runs_are_grouped_filtered_and_brought_to_attention() {
    let cluster = Cluster::in_project(TestProject::new());
    let project = &cluster.project;
    project.write("etl.yaml", ETL);
    project.write("release.yaml", RELEASE);
    for flags in [&["--on", &cluster.address][..], &[]] {
        let dagmar = |line: &str| {
            project.dagmar(
                &line
                    .split(' ')
                    .chain(flags.iter().copied())
                    .collect::<Vec<_>>(),
            )
        };

        let api = Api::start(project, flags);
        assert_success(dagmar("run etl.yaml --run-id good"));
        assert_eq!(dagmar("run etl.yaml --run-id bad -p rows=7").code, Some(1));
        assert_success(dagmar("run release.yaml --run-id ask --detach"));

        let attention =
            || api.call("OverviewService/ListAttentionItems", json!({}))["items"].take();
        let kinds = [
            "ATTENTION_KIND_APPROVAL",
            "ATTENTION_KIND_FAILURE",
            "ATTENTION_KIND_LATE",
        ];
        let items = wait_until("the run is late", || {
            Some(attention()).filter(|items| column(items, "kind") == kinds)
        });
        assert_eq!(column(&items, "step"), ["sure", "load", ""]);
        assert_eq!(
            column(&items, "message")[..2],
            ["Ship it?", "too many rows"]
        );

        let mut token = json!("");
        for (name, runs) in [("etl", &["ask"][..]), ("etl.yaml", &["bad", "good"])] {
            let request = json!({"search": "ETL", "pageSize": 1, "pageToken": token});
            let page = api.call("OverviewService/ListPipelineOverviews", request);
            assert_eq!(column(&page["pipelines"], "name"), [name]);
            assert_eq!(column(&page["pipelines"][0]["runs"], "runId"), runs);
            let listed = api.call("RunService/ListRuns", json!({"pipeline": name}));
            assert_eq!(column(&listed["runs"], "runId"), runs);
            token = page["nextPageToken"].clone();
        }
        assert_eq!(token.as_str().unwrap_or_default(), "");

        let request = json!({"states": ["RUN_STATE_FAILED"], "includeParameters": true});
        let listed = api.call("RunService/ListRuns", request);
        assert_eq!(column(&listed["runs"], "runId"), ["bad"]);
        assert_eq!(
            column(&listed["parameters"]["bad"]["values"], "json"),
            ["7"]
        );
        assert_eq!(dagmar("ls -q -p rows=1").out, "good\n");
        assert_eq!(dagmar("ls -q --search BA --pipeline etl").out, "bad\n");
        assert_eq!(dagmar("ls -q --state running").out, "ask\n");

        assert_success(dagmar("cancel ask"));
        assert_success(dagmar("run etl.yaml --run-id fixed"));
        wait_until("nothing is left", || {
            column(&attention(), "kind").is_empty().then_some(())
        });
    }
}

#[test]
fn a_deployed_pipeline_has_parameters_pages_of_partitions_and_diffs() {
    let cluster = Cluster::in_project(TestProject::new());
    let checkout = TestProject::with(&format!(
        "partition: {{day: {{every: day, from: 2026-01-01}}}}{ETL}"
    ));
    for (code, password) in [("old\n", "hunter2"), ("new\n", "hunter3")] {
        checkout.write("code.txt", code);
        checkout.write("db.yaml", &format!("password: {password}\n"));
        assert_success(checkout.dagmar(&["deploy", "--name", "daily", "--on", &cluster.address]));
    }
    assert_success(cluster.dagmar(&["run", "daily", "-p", "day=2026-01-02"]));
    let api = Api::start(&cluster.project, &["--on", &cluster.address]);

    let all = api.call("OverviewService/ListPipelineOverviews", json!({}))["pipelines"].take();
    assert_eq!(column(&all, "name"), ["daily"]);
    assert_eq!(all[0]["deployment"]["version"]["number"], 2);
    assert_eq!(column(&all[0]["runs"], "partition"), ["2026-01-02"]);

    let request = json!({"name": "daily", "partitions": "2026-01-03..2026-01-05"});
    let pipeline = api.call("PipelineService/GetPipeline", request);
    assert_eq!(pipeline["olderPartitions"], "2026-01-01..2026-01-02");
    assert_eq!(pipeline["newerPartitions"], "2026-01-06..2026-01-08");

    let mut names = column(&pipeline["declaredParameters"], "name");
    names.sort_unstable();
    assert_eq!(names, ["day", "rows"]);

    let diff = cluster.dagmar(&["pipeline", "diff", "daily", "1"]).out;
    assert!(
        diff.contains("changed file code.txt") && diff.contains("+new"),
        "{diff}"
    );
    assert!(
        diff.contains("db.yaml") && !diff.contains("hunter"),
        "{diff}"
    );
}

#[test]
fn a_run_needs_attention_once_a_step_that_no_worker_can_take_is_ready() {
    let cluster = Cluster::with(
        "steps:
  ask: {type: approval}
  train: {needs: [ask], command: 'true', requires: {site: moon}}",
    );
    let api = Api::start(&cluster.project, &["--on", &cluster.address]);
    let wait_for = |kinds: &[&str]| {
        wait_until("the expected items need attention", || {
            let items = api.call("OverviewService/ListAttentionItems", json!({}))["items"].take();
            (column(&items, "kind") == kinds).then_some(items)
        })
    };
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "a"]));
    wait_for(&["ATTENTION_KIND_APPROVAL"]);

    assert_success(cluster.dagmar(&["approve", "a/ask"]));
    let items = wait_for(&["ATTENTION_KIND_NO_WORKER"]);
    assert!(column(&items, "message")[0].contains("moon"), "{items}");

    assert_success(cluster.dagmar(&["cancel", "a"]));
    wait_for(&[]);
}

#[test]
fn an_invalidated_result_needs_attention_until_it_is_replaced() {
    let project = TestProject::new();
    project.write("etl.yaml", &format!("{ETL}result: $rows"));
    let dagmar = |line: &str| assert_success(project.dagmar(&Vec::from_iter(line.split(' '))));
    dagmar("run etl.yaml --run-id bad");
    dagmar("catalog alias rows@prod bad");
    let api = Api::start(&project, &[]);

    for (command, count) in [
        ("catalog invalidate bad -m duplicates", 2),
        ("run etl.yaml --run-id good", 1),
        ("catalog alias rows@prod good", 0),
    ] {
        dagmar(command);
        wait_until("the expected items need attention", || {
            let items = api.call("OverviewService/ListAttentionItems", json!({}))["items"].take();
            (column(&items, "kind") == vec!["ATTENTION_KIND_NOT_CURRENT"; count]).then_some(())
        });
    }
}

#[test]
fn equal_failures_of_a_pipeline_share_an_item() {
    let project = TestProject::with(
        "partition: {day: {every: day, from: 2026-01-01}}
parameters: {code: 500}
steps: {load: {command: 'echo $day: status $code >&2; exit 1'}}",
    );
    for line in [
        "day=2026-01-01",
        "day=2026-01-02 -p code=404",
        "day=2026-01-03",
    ] {
        let arguments = Vec::from_iter(["run", "-p"].into_iter().chain(line.split(' ')));
        assert_eq!(project.dagmar(&arguments).code, Some(1));
    }

    let api = Api::start(&project, &[]);
    let items = api.call("OverviewService/ListAttentionItems", json!({}))["items"].take();
    let messages = ["2026-01-03: status 500", "2026-01-02: status 404"];
    assert_eq!(column(&items, "message"), messages);
    assert_eq!(items[0]["equalFailureCount"], 1);
}
