//! The token of `dagmar ui`: who can see it, and what it authorizes.

use crate::cluster::stalled_clients::post;
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::ui::start_ui;

#[test]
fn only_the_methods_of_the_web_ui_are_served() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    for flags in [&["--on", &cluster.address][..], &[]] {
        let (_ui, link) = start_ui(&cluster.project, flags);
        let link = link.trim_start_matches("http://");
        let (address, token) = link.split_once("/#token=").expect("the link has a token");
        let call = |method, body| {
            std::io::read_to_string(post(address, token, method, body)).expect("an answer")
        };
        assert!(call("RunService/ListRuns", "{}").starts_with("HTTP/1.1 200"));
        for (method, body) in [
            ("AccessService/CreateToken", r#"{"role": "ROLE_ADMIN"}"#),
            ("AccessService/RemoveMember", r#"{"name": "anna"}"#),
            ("ClusterService/GetBackup", "{}"),
            ("RunService/SubmitRun", "{}"),
            ("RunService/RemoveRuns", "{}"),
            ("PipelineService/DeployPipeline", "{}"),
            ("PipelineService/RemovePipeline", "{}"),
            ("RunService/ListRuns/../SubmitRun", "{}"),
        ] {
            let response = call(method, body);
            assert!(response.starts_with("HTTP/1.1 403"), "{method}: {response}");
        }
    }
}
