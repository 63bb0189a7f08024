//! The token of `dagmar ui`: who can see it, and what it authorizes.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use rustix::process::Signal;

use crate::cluster::stalled_clients::post;
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::project::{RunningCommand, TestProject, wait_until};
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
            ("AccessService/Revoke", r#"{"name": "anna"}"#),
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

#[test]
fn the_browser_gets_the_token_through_a_private_file() {
    let project = TestProject::with("steps: {a: {command: echo said by a}}");
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    project.write("xdg-open", "#!/bin/sh\necho \"$@\" > arguments\n");
    fs::set_permissions(project.path("xdg-open"), Permissions::from_mode(0o755))
        .expect("it is ours");
    let mut command = project.command(&["ui", "r"]);
    command.env("DISPLAY", ":0").env("PATH", project.path(""));
    command.stdout(File::create(project.path("address")).expect("the directory can be written"));
    let ui = RunningCommand::start(command);
    let arguments = wait_until("a browser starts", || {
        Some(project.read("arguments")).filter(|arguments| arguments.ends_with('\n'))
    });
    let link = project.read("address");
    let file = arguments.trim();
    let (_, token) = link.split_once("#token=").expect("the link has a token");
    assert!(!arguments.contains(&token[..32]), "{arguments}");
    assert!(
        fs::read_to_string(file)
            .expect("it is a file")
            .contains(link.trim())
    );
    assert_eq!(
        fs::metadata(file).expect("it exists").permissions().mode() & 0o077,
        0
    );

    ui.signal(Signal::INT);
    assert_success(ui.wait());
    assert!(fs::metadata(file).is_err(), "the file is removed");
}
