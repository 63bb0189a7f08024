//! The token of `dagmar ui`: who can see it, and what it is good for.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;

use crate::cluster::stalled_clients::{IDLE, post, succeeds};
use crate::support::browser::Browser;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, until};
use crate::ui::views::page;

#[test]
fn the_browser_gets_the_token_through_a_private_file() {
    let project = TestProject::with("steps: {a: {command: echo said by a}}");
    succeeds(project.dagmar(&["run", "--run-id", "r"]));
    project.write("xdg-open", "#!/bin/sh\necho \"$@\" > arguments\n");
    fs::set_permissions(project.path("xdg-open"), Permissions::from_mode(0o755))
        .expect("it is ours");
    let mut command = project.command(&["ui", "r"]);
    command.env("DISPLAY", ":0").env("PATH", project.path(""));
    command.stdout(File::create(project.path("address")).expect("the directory can be written"));
    let ui = RunningCommand::start(command);
    let arguments = until("a browser starts", || {
        Some(project.read("arguments")).filter(|it| it.ends_with('\n'))
    });
    let (link, file) = (project.read("address"), arguments.trim());
    let (_, token) = link.split_once("#token=").expect("the link has a token");
    assert!(!arguments.contains(&token[..32]), "{arguments}");
    assert!(fs::read_to_string(file).expect("it is a file").contains(link.trim()));
    assert_eq!(fs::metadata(file).expect("it is there").permissions().mode() & 0o077, 0);
    if let Some(browser) = Browser::open() {
        browser.go(&format!("file://{file}"));
        browser.until_text("said by a");
    }
    ui.signal(Signal::INT);
    succeeds(ui.end());
    assert!(fs::metadata(file).is_err(), "the file is removed");
}

#[test]
fn only_the_methods_of_the_web_ui_are_served() {
    let cluster = Cluster::with(IDLE);
    for place in [&["--on", &cluster.address][..], &[]] {
        let (_ui, link) = page(&cluster.project, place);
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
            ("RunService/Submit", "{}"),
            ("RunService/RemoveRuns", "{}"),
            ("ScheduleService/SetSchedule", "{}"),
            ("RunService/ListRuns/../Submit", "{}"),
        ] {
            let answer = call(method, body);
            assert!(answer.starts_with("HTTP/1.1 403"), "{method}: {answer}");
        }
    }
}
