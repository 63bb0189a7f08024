//! The files that approval steps show.

use serde_json::{Value as Json, json};

use crate::cluster::stalled_clients::post;
use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::support::ui::start_ui;

/// `later` overwrites the plot beside the approval, which must not see that version.
const PIPELINE: &str = r#"
parameters: {cities: [Oslo, Rome]}
steps:
  train:
    command: model=model.bin; printf weights > model.bin
    returns: [{name: model, type: file}]
  each:
    type: map
    needs: [train]
    iterate_on: cities
    iterate_as: city
    branch:
      steps:
        plot: {command: 'mkdir -p out; printf $city > out/plot.txt', catalog: {put: [out]}}
        later:
          needs: [plot]
          command: mkdir -p out; printf later > out/plot.txt
          catalog: {put: [out/plot.txt]}
        review:
          type: approval
          needs: [plot]
          message: Publish ${city}?
          show: [out/*.txt, model, 'maps/${city}.png']
"#;

fn check(project: &TestProject, flags: &[&str], dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    wait_until("only the approvals are left", || {
        let why = dagmar(&["why", "r"]).out;
        (why.matches("dagmar approve").count() == 2 && !why.contains(".later")).then_some(())
    });
    let output = dagmar(&["why", "r"]).out;
    assert!(
        output.contains("dagmar catalog get 'r/each[1].review' out/plot.txt"),
        "{output}"
    );

    for (step, city) in [("r/each[0].review", "Oslo"), ("r/each[1].review", "Rome")] {
        assert_eq!(dagmar(&["catalog", "cat", step, "out/plot.txt"]).out, city);
    }
    assert_success(dagmar(&[
        "catalog",
        "get",
        "r/each[0].review",
        "--to",
        "review",
    ]));
    assert_eq!(project.read("review/model/model.bin"), "weights");

    let (_ui, link) = start_ui(project, flags);
    let link = link.trim_start_matches("http://");
    let (address, token) = link.split_once("/#token=").expect("the link has a token");
    let call = |method, request: Json| -> Json {
        let response = std::io::read_to_string(post(address, token, method, &request.to_string()));
        let response = response.expect("an answer");
        let body = response
            .lines()
            .find(|line| line.starts_with('{'))
            .expect(&response);
        serde_json::from_str(body).expect(&response)
    };

    for path in ["", "each[1].review"] {
        let response = call(
            "RunService/ExplainRun",
            json!({ "runId": "r", "path": path }),
        );
        let mut explanations = response["explanations"].as_array().expect("a list").iter();
        let step = explanations
            .find(|explanation| explanation["path"] == "each[1].review")
            .expect("it waits");
        let prompt = &step["approval"];
        let shown = &step["approval"]["artifacts"][0];
        assert_eq!(prompt["message"], "Publish Rome?");
        assert_eq!(prompt["missing"], json!(["maps/Rome.png"]));
        assert_eq!(
            prompt["artifacts"][1]["artifact"]["path"],
            "model/model.bin"
        );

        let selector = json!({ "runId": "r", "step": "each[1].review", "path": "out/plot.txt" });
        assert_eq!(shown["selector"], selector);
        let found = call("RunService/GetArtifact", json!({ "selector": selector }));
        assert_eq!(found["artifact"], shown["artifact"]);
    }
    assert_success(dagmar(&["cancel", "r"]));
}

#[test]
fn each_item_shows_its_own_files_in_a_directory() {
    let project = TestProject::with(PIPELINE);
    let run = project.start(&["run", "--run-id", "r", "--isolated"]);
    check(&project, &[], &|arguments| project.dagmar(arguments));
    run.wait();
}

#[test]
fn each_item_shows_its_own_files_on_a_cluster() {
    let cluster = Cluster::with(PIPELINE);
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "--detach"]));
    check(
        &cluster.project,
        &["--on", &cluster.address],
        &|arguments| cluster.dagmar(arguments),
    );
}
